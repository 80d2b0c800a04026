/** The commands that show and move shards, and their writers. */
import type { RebalancePlan, Shard } from '../../../../libs/client/index.ts';
import type { Cli } from '#host/cli/cli.ts';
import { command } from '#host/cli/command.ts';
import { usageError } from '#host/cli/exit.ts';
import { choice, flag, integer, repeated, required, text } from '#host/cli/options.ts';
import { bytesText, counted, stateText, type Columns } from '#host/cli/text.ts';

const shardColumns: Columns<Shard> = {
  SHARD: (shard) => shard.id,
  STATUS: (shard) => stateText(shard.status),
  PRIMARY: (shard) => shard.primary,
  REPLICAS: (shard) =>
    `${shard.replicas.join(', ')}${shard.next === undefined ? '' : ` (moving to ${shard.next.join(', ')})`}`,
  ROWS: (shard) => shard.rows,
  SIZE: (shard) => (shard.bytes === null ? null : bytesText(shard.bytes)),
  'WRITES/S': (shard) => shard.writesPerSecond,
  'READS/S': (shard) => shard.readsPerSecond,
};

/**
 * Prints how many shards of each collection each node holds. One request is enough, because the topology contains all
 * shard maps. An empty map means that all nodes hold all shards.
 */
async function printShardsByNode(cli: Cli): Promise<void> {
  const topology = await cli.client.cluster.topology();
  const names = topology.nodes
    .filter(({ role, state }) => role === 'voter' && state !== 'lost')
    .map(({ name }) => name);
  const items = topology.collections.map(({ name, shards, map }) => {
    const held = (node: string): number =>
      map.length === 0 ? shards : map.filter(({ replicas }) => replicas.includes(node)).length;
    const moving = map.filter(({ next }) => next !== null).length;
    return {
      collection: name,
      shards,
      moving,
      byNode: Object.fromEntries(names.map((node) => [node, held(node)])),
    };
  });
  cli.list(
    { items },
    {
      COLLECTION: (summary) => summary.collection,
      SHARDS: (summary) => summary.shards,
      MOVING: (summary) => summary.moving,
      ...Object.fromEntries(
        names.map((node) => [node, (summary: (typeof items)[number]) => summary.byNode[node]]),
      ),
    },
    'no collection',
  );
}

export const shards = command({
  use: 'shards [collection]',
  about: 'List the shards of a collection, or count those of each node',
  options: {
    of: text('id', 'Show the shard of this row'),
    hot: flag('Only shards that get far more requests than others'),
  },
  examples: ['pgquorum shards', 'pgquorum shards docs --of a', 'pgquorum shards --hot'],
  run: async ({ collection, of, hot }, cli) => {
    const { client } = cli;
    if (of !== undefined) {
      if (collection === undefined || hot) throw usageError('--of needs a collection, and takes no --hot');
      const found = await client.cluster.shardOf(collection, of);
      return cli.print(
        found,
        `shard ${found.shard}, on ${found.replicas.join(', ')}; its primary is ${found.primary ?? 'missing'}`,
      );
    }
    if (hot) {
      const items = (await client.cluster.hotShards()).filter(
        (shard) => shard.collection === (collection ?? shard.collection),
      );
      return cli.list(
        { items },
        { COLLECTION: (shard) => shard.collection, ...shardColumns },
        'no shard is hot',
      );
    }
    if (collection === undefined) return printShardsByNode(cli);
    cli.list({ items: await client.cluster.shards(collection) }, shardColumns, 'no shard');
  },
});

export const move = command({
  use: 'move <collection> <shard>',
  about: 'Move the replica of a shard to another node',
  options: {
    from: required(text('node', 'The node that gives it up')),
    to: required(text('node', 'The node that gets it')),
  },
  startsJob: true,
  examples: ['pgquorum move docs 3 --from n1 --to n4'],
  run: async ({ collection, shard, from, to }, cli) => {
    if (!/^\d+$/.test(shard)) throw usageError(`the shard must be a number, not ${shard}`);
    const started = await cli.client.cluster.moveShard(collection, Number(shard), { from, to });
    cli.print(await cli.follow(started), `shard ${shard} of ${collection} has moved from ${from} to ${to}`);
  },
});

const stepsShown = 10;

function planText({ summary, steps, nodes, notes }: RebalancePlan, cli: Cli): string {
  if (steps.length === 0) return [summary, ...notes].join('\n');
  const before = cli.table(nodes, {
    NODE: (node) => node.name,
    ZONE: (node) => node.zone,
    STATE: (node) => stateText(node.state),
    SHARDS: (node) => `${node.before.shards} to ${node.after.shards}`,
    SIZE: (node) => `${bytesText(node.before.bytes)} to ${bytesText(node.after.bytes)}`,
  });
  const first = cli.table(steps.slice(0, stepsShown), {
    STEP: (step) => step.kind,
    COLLECTION: (step) => step.collection,
    SHARD: (step) => step.shard,
    FROM: (step) => step.from,
    TO: (step) => step.to,
    REASON: (step) => step.reason,
  });
  const more =
    steps.length > stepsShown
      ? [`and ${counted(steps.length - stepsShown, 'more step')}; --json lists all`]
      : [];
  return [summary, '', before, '', first, ...more, ...notes].join('\n');
}

export const rebalance = command({
  use: 'rebalance',
  about: 'Even out the shards between the nodes',
  options: {
    dryRun: flag('Show the plan, and change nothing'),
    by: choice('The measure to even out (default: count)', ['count', 'bytes', 'load']),
    mode: choice('Only set or show whether the cluster rebalances by itself', [
      'on',
      'load',
      'suggest',
      'off',
      'default',
      'show',
    ]),
  },
  startsJob: true,
  examples: [
    'pgquorum rebalance --dry-run --by bytes',
    'pgquorum rebalance',
    'pgquorum rebalance --mode suggest',
    'pgquorum rebalance --mode load',
  ],
  run: async ({ dryRun, by, mode }, cli) => {
    const { client } = cli;
    if (mode !== undefined) {
      if (dryRun || by !== undefined) throw usageError('--mode takes no other options');
      const now = await (mode === 'show'
        ? client.cluster.rebalanceMode()
        : client.cluster.setRebalanceMode(mode === 'default' ? null : mode));
      return cli.print(now, `the mode is ${now.mode}${now.overridden ? '' : ', as PGQUORUM_REBALANCE says'}`);
    }
    if (dryRun) {
      const plan = await client.cluster.planRebalance({ by });
      return cli.print(plan, planText(plan, cli));
    }
    type Done = Record<'moved' | 'bytes' | 'preferred' | 'skipped', number> | null;
    const done = await cli.follow<Done>(await client.cluster.rebalance({ by }));
    const { moved = 0, bytes = 0, preferred = 0, skipped = 0 } = done ?? {};
    cli.print(
      done,
      `moved ${counted(moved, 'shard')} (${bytesText(bytes)}); new primaries: ${preferred}; skipped: ${skipped}`,
    );
  },
});

export const writers = command({
  use: 'writers <collection> [transfer]',
  about: 'List the node that writes each shard of a leased collection, or transfer shards to another',
  options: {
    to: text('node', 'With transfer: the new writer'),
    shard: repeated(integer('With transfer: only this shard')),
    automatic: flag('With transfer: let the order of placement decide again'),
  },
  examples: ['pgquorum writers orders', 'pgquorum writers orders transfer --to n1'],
  run: async ({ collection, transfer, to, shard, automatic }, cli) => {
    if (
      transfer === undefined
        ? (to ?? shard) !== undefined || automatic
        : transfer !== 'transfer' || automatic === (to !== undefined)
    )
      throw usageError('write transfer after the collection, and either --to or --automatic');
    const { client } = cli;
    const items = await (transfer === undefined
      ? client.cluster.writers(collection)
      : client.cluster.transferWriters(collection, { to: to ?? null, shards: shard }));
    cli.list(
      { items },
      {
        SHARD: (assignment) => assignment.shard,
        WRITER: (assignment) => assignment.writer,
        OPEN: (assignment) => assignment.open,
        EPOCH: (assignment) => assignment.epoch,
        SINCE: (assignment) => assignment.since,
        DESIRED: (assignment) => assignment.desired,
      },
      'no writer',
    );
  },
});
