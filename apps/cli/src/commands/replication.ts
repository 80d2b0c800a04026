/** The commands that show, limit, check and repair replication. */
import type { SyncJob } from '#core/replication/index.pg.ts';
import type { Report } from '#core/replication/index.ts';
import type { Cli } from '#host/cli/cli.ts';
import { command } from '#host/cli/command.ts';
import { exitCodes, usageError } from '#host/cli/exit.ts';
import { flag, option } from '#host/cli/options.ts';
import {
  agoText,
  bytesText,
  counted,
  countText,
  durationText,
  fieldsText,
  green,
  red,
  stateText,
} from '#host/cli/text.ts';

const differencesShown = 15;

function reportText({ keys, shards, differences, byOutcome, listed }: Report, cli: Cli): string {
  const compared = `${counted(keys, 'key')} in ${counted(shards, 'shard')}`;
  if (differences === 0) return `${green('no differences')}: compared ${compared}`;
  const table = cli.table(listed.slice(0, differencesShown), {
    COLLECTION: (difference) => difference.collection,
    KEY: (difference) => difference.key,
    KIND: (difference) => difference.kind,
    OUTCOME: (difference) =>
      difference.reason === undefined ? difference.outcome : `${difference.outcome}: ${difference.reason}`,
    VERSIONS: (difference) =>
      Object.entries(difference.nodes).map(([node, { version }]) => `${node} ${version ?? 'none'}`),
  });
  const more = differences > differencesShown ? ['--json lists more of them.'] : [];
  const sum = `${counted(differences, 'difference')}, ${countText(byOutcome.repaired)} repaired`;
  return [
    `${(byOutcome.repaired < differences ? red : green)(sum)}: compared ${compared}`,
    table,
    ...more,
  ].join('\n');
}

export const verify = command({
  use: 'verify [collection]',
  about: 'Compare the rows of all nodes, and repair them if asked to',
  details:
    'The exit code is 1 if differences remain, and 3 if a node or its changes were not reached in time.',
  options: {
    deep: flag('Compare the values of the rows too, not only their versions'),
    repair: option(
      'merge|prefer:node',
      'Merge what differs, or overwrite it with the rows of one node',
      (mode) => {
        if (/^(none|merge|prefer:.+)$/.test(mode)) return mode;
        throw new Error('write merge, or prefer:<node>');
      },
    ),
  },
  destroys: true,
  startsJob: true,
  examples: ['pgquorum verify', 'pgquorum verify docs --deep --repair merge'],
  run: async ({ collection, deep, repair }, cli) => {
    const [, preferred] = /^prefer:(.*)$/.exec(repair ?? '') ?? [];
    if (preferred !== undefined)
      await cli.confirm(`This overwrites each row that differs with that of ${preferred}.`);
    const started = await cli.client.replication.verify({ collection, repair, deep: deep || undefined });
    const report = await cli.follow<Report>(started);
    const { differences, byOutcome, unreachable, behind, inFlight } = report;
    cli.print(report, reportText(report, cli));
    if (unreachable.length > 0)
      cli.warn(`these nodes were not reached, and not compared: ${unreachable.join(', ')}`);
    if (behind.length > 0) cli.warn(`changes did not arrive in time: ${behind.join(', ')}`);
    if (inFlight > 0) {
      const orLate = unreachable.length > 0 ? ', or had writes of a node that was not reached' : '';
      cli.warn(`${counted(inFlight, 'key')} kept changing${orLate}, and could not be compared`);
    }
    if (byOutcome.repaired === differences)
      return unreachable.length + behind.length > 0 ? exitCodes.notInTime : exitCodes.done;
    const again = ['pgquorum verify', collection ?? [], deep ? '--deep' : []].flat().join(' ');
    if (byOutcome.found > 0) cli.note(`To repair them: ${again} --repair merge`);
    if (byOutcome.left > 0)
      cli.note(`Versions cannot decide these. Name the node that is right: ${again} --repair prefer:<node>`);
    return exitCodes.failed;
  },
});

export const sync = command({
  use: 'sync <node>',
  about: 'Copy the rows of all other nodes into a node',
  startsJob: true,
  examples: ['pgquorum sync n2'],
  run: async ({ node }, cli) => {
    const done = await cli.follow<SyncJob['result']>(await cli.client.replication.syncReplica(node));
    cli.print(done, `${node} has all rows of ${done.from.join(', ')}`);
  },
});

export const replicas = command({
  use: 'replicas',
  about: 'Show how far each node is behind each other one',
  examples: ['pgquorum replicas'],
  run: async (_, cli) => {
    const [items, lag] = await Promise.all([cli.client.replication.replicas(), cli.client.replication.lag()]);
    const msText = (ms: number | null): string | null => (ms === null ? null : durationText(ms));
    const nodes = cli.table(items, {
      NODE: (node) => node.id,
      STATUS: (node) => stateText(node.status),
      LAG: (node) => msText(node.lagMs),
      'LAST SYNC': (node) => node.lastSync && agoText(node.lastSync),
    });
    const edges = cli.table(
      lag.edges,
      {
        FROM: (edge) => edge.from,
        TO: (edge) => edge.to,
        STATE: (edge) => stateText(edge.state),
        LAG: (edge) => msText(edge.ms),
        CHANGES: (edge) => edge.changes,
        PARKED: (edge) => edge.parked,
        'WAL KEPT': (edge) => (edge.kept === null ? null : bytesText(edge.kept)),
        PROBLEM: (edge) => edge.problem,
      },
      'A single node has no edges.',
    );
    cli.print({ items, ...lag }, `${nodes}\n\n${edges}`);
  },
});

function readRate(input: string): number {
  const [, number, prefix = ''] = /^(\d+(?:\.\d+)?) ?([kmg]?)B?(?:\/s)?$/i.exec(input) ?? [];
  if (number === undefined || input.includes('b'))
    throw usageError(`${input}: write bytes per second, such as 500kB or 10MB`);
  return Math.round(Number(number) * 1000 ** ['', 'k', 'm', 'g'].indexOf(prefix.toLowerCase()));
}

export const throttle = command({
  use: 'throttle [rate]',
  about: 'Show or set how many bytes per second each edge may read',
  options: {
    total: option('rate', 'The limit for all edges into one node together', readRate),
    off: flag('End both limits'),
  },
  examples: ['pgquorum throttle 10MB', 'pgquorum throttle --off'],
  run: async ({ rate, total, off }, cli) => {
    const isSetting = (rate ?? total) !== undefined;
    if (off && isSetting) throw usageError('--off takes no rate');
    const limits = off
      ? { bytesPerSecond: null, totalBytesPerSecond: null }
      : { bytesPerSecond: rate === undefined ? undefined : readRate(rate), totalBytesPerSecond: total };
    const { client } = cli;
    const now = await (off || isSetting
      ? client.replication.setThrottle(limits)
      : client.replication.throttle());
    const rateText = (bytes: number | null): string =>
      bytes === null ? 'no limit' : `${bytesText(bytes)}/s`;
    cli.print(
      now,
      fieldsText({
        'each edge': rateText(now.bytesPerSecond),
        'into one node': rateText(now.totalBytesPerSecond),
      }),
    );
  },
});
