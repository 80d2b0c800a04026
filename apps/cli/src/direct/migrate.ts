import { actions } from '#core/platform/errors/actions.ts';
import { connect } from '#core/postgres/connect.pg.ts';
import { migrate } from '#core/postgres/migrate.pg.ts';
import { whileQuiesced, type QuiesceOptions } from '#core/ddl/index.pg.ts';
import type { Cli } from '#host/cli/cli.ts';
import { environmentWith, runGuarded } from '#host/cli/guarded-command.ts';
import { jsonLine } from '#host/cli/text.ts';
import { writableNodesOf } from '#host/cli/databases.ts';

export async function migrateNodes(cli: Cli): Promise<void> {
  using wait = cli.waiting('the databases');
  for (const node of await writableNodesOf(cli.settings)) {
    wait.begin(`node ${node.name} to update its schema pgquorum`);
    const client = await connect(node, { application: 'pgquorum migrate' });
    try {
      const applied = await migrate(client);
      const text = applied.length === 0 ? 'up to date' : `applied ${applied.join(', ')}`;
      cli.print({ node: node.name, applied }, `${node.name}: ${text}`);
    } finally {
      await client.end();
    }
  }
}

/** Runs the user's migration command. Our messages go to standard error; standard output is the command's. */
export async function runMigration(
  command: readonly string[],
  options: QuiesceOptions,
  cli: Cli,
): Promise<number> {
  const print = (text: string, outcome: object): void =>
    void process.stderr.write(cli.options.json ? jsonLine(outcome) : `pgquorum: ${text}\n`);
  using wait = cli.waiting('the databases');
  const { result, stillClosed, keyless } = await whileQuiesced(
    await writableNodesOf(cli.settings),
    { ...options, onWait: (what) => wait.begin(what) },
    (quiesced) => {
      wait.end();
      const { schemaNode, closed } = quiesced;
      print(`the schema node is ${schemaNode}; writers wait on: ${closed.join(', ')}`, {
        schemaNode,
        closed,
      });
      return runGuarded(command, { env: environmentWith({ SCHEMA_NODE: schemaNode }), limit: quiesced });
    },
  );
  for (const { schema, table } of keyless) {
    const repair = actions.replicateTable(schema, table).command;
    print(
      `the new table ${table} has no primary key, so its rows stay on the node where they are written. To replicate ` +
        `it, run: ${repair}`,
      { kind: 'no_key', table, command: repair },
    );
  }
  if (result === null) print('ended the command, because its permit could not be renewed', { kind: 'lost' });
  if (stillClosed.length === 0) return result ?? 1;
  print(`writers on ${stillClosed.join(', ')} wait until it has caught up: see pgquorum status`, {
    stillClosed,
  });
  return result === 0 || result === null ? 1 : result;
}
