import { cancelPgUpgrade, prepareForPgUpgrade } from '#core/membership/index.pg.ts';
import type { Cli } from '#host/cli/cli.ts';
import { writableNodesOf } from '#host/cli/databases.ts';

interface Given {
  readonly node: string;
  readonly cancel: boolean;
  readonly waitMs: number;
}

/** Returns the exit code. */
export async function prepareNode({ node, cancel, waitMs }: Given, cli: Cli): Promise<number> {
  const { settings } = cli;
  using wait = cli.waiting(cancel ? `the replicator of ${node} to open it` : 'the databases');
  const onStep = (step: string): void => {
    wait.end();
    cli.note(step);
  };
  const options = { node, waitMs, onStep, nodes: await writableNodesOf(settings), cluster: settings.cluster };
  if (cancel) {
    const wasPrepared = await cancelPgUpgrade(options);
    cli.print({ node, wasPrepared }, `${node} ${wasPrepared ? 'accepts writes again' : 'was not prepared'}`);
    return 0;
  }
  const prepared = await prepareForPgUpgrade(options);
  const { obstacles } = prepared;
  const lines = [
    `${node} accepts no writes, the other nodes have all its changes, and its slots are dropped`,
    ...(obstacles.length === 0 ? [] : ['pg_upgrade would still refuse or lose:']),
    ...obstacles.map((obstacle) => `  ${obstacle}`),
    'next: stop the server, run pg_upgrade, and start the new server; its replicator then opens the node',
  ];
  cli.print(prepared, lines.join('\n'));
  return obstacles.length === 0 ? 0 : 1;
}
