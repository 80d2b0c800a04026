import { cancelUninstall, uninstall, type UninstallReport } from '../uninstall/uninstall.pg.ts';
import { topicName } from '#core/model/names.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { armFaults } from '#core/platform/faults/arm.ts';
import type { Cli } from '#host/cli/cli.ts';
import { environmentWith } from '#host/cli/guarded-command.ts';
import { nodesOf, withEmbeddedBroker } from '#host/cli/databases.ts';

interface Given {
  readonly dryRun: boolean;
  readonly cancel: boolean;
  readonly force: boolean;
  readonly waitMs: number | undefined;
}

/** Uses the databases and no gateway, because a gateway cannot serve a cluster that is half uninstalled. */
export async function uninstallCluster(args: Given, cli: Cli): Promise<void> {
  armFaults(environmentWith({}));
  const settings = withEmbeddedBroker(cli.settings);
  const options = {
    ...args,
    nodes: await nodesOf(settings),
    cluster: settings.cluster,
    onStep: (step: string) => cli.note(step),
  };
  const print = (result: object, lines: readonly string[]): void => cli.print(result, lines.join('\n'));
  if (args.cancel) {
    const { opened, skipped } = await cancelUninstall(options);
    print({ opened, skipped }, [
      opened.length === 0 ? 'no node was closed' : `open to writes again: ${opened.join(', ')}`,
      ...skipped.map(describeSkipped),
    ]);
    return;
  }
  const report = await uninstall(options);
  print(report, [
    ...describe(report, args.dryRun),
    ...describeIndexes(report, args.dryRun),
    ...advice(report, args, settings),
  ]);
}

const contents = { losers: 'the losing rows of open conflicts', fields: 'the CRDT fields' };

const describeSkipped = ({ name, why }: UninstallReport['skipped'][number]): string =>
  `${name}: stays as it is (${why})`;

function describe({ tables, databases, skipped }: UninstallReport, dryRun: boolean): string[] {
  const [removed, are] = dryRun ? ['would be removed', 'would be'] : ['is removed', 'are'];
  return [
    ...databases.flatMap(({ name, wasInstalled, kept, originsLeft }) => [
      `${name}: pgquorum ${wasInstalled ? removed : 'was removed before'}`,
      ...kept.map(({ collection, what, table }) => `  ${contents[what]} of ${collection} ${are} in ${table}`),
      ...originsLeft.map(
        (origin) => `  as a superuser, run: select pg_replication_origin_drop('${origin}');`,
      ),
    ]),
    ...skipped.map(describeSkipped),
    ...(tables.length === 0 ? [] : [`these ${are} plain tables: ${tables.join(', ')}`]),
  ];
}

const describeIndexes = ({ losingIndex }: UninstallReport, dryRun: boolean): string[] =>
  losingIndex.map(({ collection, isAttached }) => {
    if (!dryRun)
      return `the vector index async of ${collection} is gone: create an index of pgvector with SQL`;
    const remedy = isAttached
      ? 'create index … using hnsw (…), as a migration or on each node'
      : `pgquorum collections change ${collection} --index hnsw`;
    return `${collection} would lose its vector index async; to have that of pgvector, first run: ${remedy}`;
  });

function advice(
  { written }: UninstallReport,
  { dryRun, force }: Given,
  { kafkaBrokers, cluster }: Settings,
): string[] {
  const lines = force ? ['the nodes were not compared: each keeps the rows that it has'] : [];
  if (written.length > 0) lines.push(`applications are writing on ${written.join(' and ')}`);
  if (dryRun) return [...lines, 'nothing was changed; --yes uninstalls'];
  return [
    ...lines,
    'from now on, each write stays on its node: let all applications use one node',
    'stop all gateways and replicators',
    ...(kafkaBrokers === undefined
      ? []
      : [`delete the Kafka topics ${topicName(cluster, '*')} when nobody reads them`]),
  ];
}
