import { parseArgs } from 'node:util';
import { cancelUninstall, uninstall, type UninstallReport } from '#core/membership/uninstall/uninstall.pg.ts';
import { topicName } from '#core/model/names.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { armFaults } from '#core/platform/faults/arm.ts';
import { nodesOf } from '../cluster.ts';
import { readArguments, type RunCommand } from '../command.ts';
import { environmentWith, readSettings } from '../settings.ts';

function parse(args: readonly string[]) {
  const flag = { type: 'boolean', default: false } as const;
  const { values } = parseArgs({
    args: [...args],
    options: {
      'dry-run': flag,
      yes: flag,
      cancel: flag,
      force: flag,
      json: flag,
      'wait-ms': { type: 'string' },
    },
  });
  const { 'dry-run': dryRun, 'wait-ms': wait, yes, cancel, force, json } = values;
  if ([dryRun, yes, cancel].filter(Boolean).length !== 1)
    throw new Error(
      'this ends replication for good: see what would happen with --dry-run, or confirm with --yes',
    );
  if (cancel && force) throw new Error('--cancel cannot be forced');
  if (wait !== undefined && !/^\d+$/.test(wait))
    throw new Error('--wait-ms must be a number of milliseconds');
  return { dryRun, cancel, force, json, ...(wait === undefined ? {} : { waitMs: Number(wait) }) };
}

/** Uses the databases and no gateway, because a gateway cannot serve a cluster that is half uninstalled. */
export const uninstallCluster: RunCommand = async (args) => {
  const given = readArguments('uninstall', () => parse(args));
  if (given === null) return 2;
  armFaults(environmentWith({}));
  const settings = readSettings();
  const options = {
    ...given,
    nodes: await nodesOf(settings),
    cluster: settings.cluster,
    onStep: (step: string) => void process.stderr.write(`${step}\n`),
  };
  const print = (result: object, lines: readonly string[]): void =>
    void process.stdout.write(`${given.json ? JSON.stringify(result) : lines.join('\n')}\n`);
  if (given.cancel) {
    const { opened, skipped } = await cancelUninstall(options);
    print({ opened, skipped }, [
      opened.length === 0 ? 'no node was closed' : `open to writes again: ${opened.join(', ')}`,
      ...skipped.map(describeSkipped),
    ]);
    return 0;
  }
  const report = await uninstall(options);
  print(report, [...describe(report, given.dryRun), ...advice(report, given, settings)]);
  return 0;
};

const contents = { losers: 'the losing rows of open conflicts', fields: 'the CRDT fields and models' };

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

function advice(
  { written }: UninstallReport,
  { dryRun, force }: ReturnType<typeof parse>,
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
