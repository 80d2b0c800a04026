/**
 * Shards move between nodes: while clients write all the time, while the move is interrupted, while two processes
 * change the same shard, and on request through the API.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { afterAll, afterEach, beforeAll, expect, test } from '@jest/globals';
import { Limiters } from '#core/platform/bandwidth/limiter.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { changeEntry } from '#core/rebalancing/moves/change.ts';
import type { ShardEntry } from '#core/model/shards/entry.ts';
import type { JobView } from '#core/jobs/job.ts';
import type { MoveArguments } from '#core/rebalancing/moves/jobs.ts';
import { cancelMove, type MovePhase } from '#core/rebalancing/moves/move.ts';
import { Mover, type MoverOptions } from '#core/rebalancing/moves/mover.pg.ts';
import { newestEntry, shardsOn } from '#core/rebalancing/moves/shards.pg.ts';
import { testDefinition } from '#testing/definition.ts';
import { isLong } from '#testing/variables.ts';
import { eventually } from '#testing/wait.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { allProblemsText } from '../../apps/cli/src/status-text.ts';
import { healthOf } from '../health/health-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import {
  createSharded,
  dropCollections,
  assignedTo,
  shardedCluster,
  untilPlaced,
  type ShardedCluster,
} from './sharded.ts';
import { moveShard, movingOptions } from './moving.ts';
import { TopologyStore } from '#core/topology/control/store.pg.ts';
import { entryOf } from '#core/topology/collection-commands.ts';
import { insertOnPrimaries, isAccepted } from '../support/sharded-sql.ts';

let cluster: ShardedCluster;
beforeAll(async () => {
  cluster = await shardedCluster();
});
afterEach(() => dropCollections(cluster));
afterAll(async () => cluster?.[Symbol.asyncDispose]());

interface Moved {
  readonly phases: MovePhase[];
}

/**
 * Repeats the move after a temporary error, like its job does. On a busy machine, connecting may take longer than the
 * timeout.
 */
async function move(
  args: MoveArguments,
  options: { readonly signal?: AbortSignal; readonly onPhase?: (phase: MovePhase) => void } = {},
): Promise<Moved> {
  const phases: MovePhase[] = [];
  let tries = 1;
  const baseOptions = movingOptions(cluster, args);
  const onPhase = async (phase: MovePhase): Promise<void> => {
    // The first attempt must report the phases in order. Only a retry may report an earlier phase again.
    if (tries === 1 ? phases.at(-1) !== phase : !phases.includes(phase)) phases.push(phase);
    options.onPhase?.(phase);
  };
  for (; ; tries += 1) {
    try {
      await moveShard({ ...baseOptions, signal: options.signal ?? baseOptions.signal, onPhase });
      return { phases };
    } catch (cause) {
      const isLate =
        isPgquorumError(cause) && ['node_unreachable', 'replicas_unavailable'].includes(cause.code);
      if (!isLate || tries === 5) throw cause;
    }
  }
}

const elsewhere = (entry: ShardEntry): string =>
  cluster.nodes.find(({ name }) => !entry.replicas.includes(name))!.name;

test('nothing that was acknowledged is lost while shards move, and each row ends on its replicas alone', async () => {
  await createSharded(cluster, 'busy', { shards: 2 });
  const { gateway, clients } = cluster;
  const acknowledged = new Map<string, number>();
  const stop = new AbortController();
  const throughGateway = async (): Promise<void> => {
    for (let at = 0; !stop.signal.aborted; at += 1) {
      const ids = Array.from({ length: 5 }, (_, offset) => `g${(at * 5 + offset) % 100}`);
      const vectors = ids.map((id) => ({ id, embedding: [at + 1, 1, 1], metadata: { at } }));
      const { status, body } = await gateway.send('POST', '/v1/collections/busy/vectors?consistency=one', {
        body: { vectors },
      });
      // On a very slow machine, a request may time out or a node may not answer a probe. The request is then refused
      // and nothing is acknowledged.
      if (status === 503 || status === 504) continue;
      expect({ status, body }).toMatchObject({ status: 200 });
      for (const { id, error } of (body as { results: { id: string; error?: { status: number } }[] }).results)
        if (error === undefined) acknowledged.set(id, at);
        else expect([503, 504]).toContain(error.status);
      await sleep(80);
    }
  };
  const bySql = async (place: number): Promise<void> => {
    for (let at = 0; !stop.signal.aborted; at += 1) {
      const id = `s${place}-${at % 40}`;
      const write = clients[place]!.query(
        `insert into busy values ($1, '[1,2,3]', $2) on conflict (id) do update set metadata = excluded.metadata`,
        [id, JSON.stringify({ at })],
      );
      if (await isAccepted(write)) acknowledged.set(id, at);
      await sleep(80);
    }
  };
  const searching = async (): Promise<void> => {
    while (!stop.signal.aborted) {
      const { status, body } = await gateway.send('POST', '/v1/collections/busy/search', {
        body: { embedding: [1, 1, 1], k: 500 },
      });
      if (status === 503 || status === 504) continue;
      expect({ status, body }).toMatchObject({ status: 200, body: { shardsSearched: 2, partial: false } });
      const ids = (body as { matches: { id: string }[] }).matches.map(({ id }) => id);
      expect(new Set(ids).size).toBe(ids.length);
      await sleep(150);
    }
  };
  const writing = Promise.all([throughGateway(), ...clients.map((_, place) => bySql(place)), searching()]);
  writing.catch(() => stop.abort());
  try {
    await eventually('there is something to move', () => acknowledged.size > 100);
    const map = await cluster.map('busy');
    const moves = map.map((entry) =>
      move({
        collection: 'busy',
        shard: entry.shard,
        from: entry.replicas[entry.shard]!,
        to: elsewhere(entry),
      }),
    );
    for (const { phases } of await Promise.all(moves))
      expect(phases).toEqual(['planned', 'copying', 'verifying', 'switching', 'cleaning', 'done']);
  } finally {
    stop.abort();
    await writing;
  }
  await untilPlaced(cluster, 'busy');
  // For each key, only its last write may remain, or one that was concurrent to it.
  const map = await cluster.map('busy');
  const places = await assignedTo(cluster, 'busy');
  for (const id of acknowledged.keys()) {
    expect([id, places.get(id)?.rows.length]).toEqual([id, 2]);
    const { replicas } = map[shardOf(id, { ...testDefinition, shards: 2 })]!;
    const states = await Promise.all(
      replicas.map(async (name) => {
        const at = cluster.nodes.findIndex((node) => node.name === name);
        const { rows } = await clients[at]!.query<{ state: string }>(
          `select jsonb_build_object('row', t.metadata, 'hlc', v.hlc, 'dot',
            v.origin || '.' || v.counter)::text as state from busy t join pgquorum.version_busy v
            using (id) where id = $1`,
          [id],
        );
        return rows[0]!.state;
      }),
    );
    expect(states[0]).toBe(states[1]);
    // The gateway writes a key on one node at a time, so its last write dominates.
    if (id.startsWith('g'))
      expect((JSON.parse(states[0]!) as { row: { at: number } }).row.at).toBeGreaterThanOrEqual(
        acknowledged.get(id)!,
      );
  }
});

// For moves that are killed with SIGKILL at each step, see failpoints.test.ts.
const cutAt: readonly MovePhase[] = isLong
  ? ['planned', 'copying', 'verifying', 'switching', 'cleaning']
  : ['switching'];

test.each(cutAt)('a move that ends while it is %s goes on from there', async (at) => {
  const name = `again_${at}`;
  await createSharded(cluster, name, { shards: 1 });
  await cluster.clients[0]!.query(
    `insert into ${name} select 'k' || i, '[1,2,3]' from generate_series(1, 50) i`,
  );
  await untilPlaced(cluster, name);
  const [entry] = await cluster.map(name);
  const args = { collection: name, shard: 0, from: entry!.replicas[0]!, to: elsewhere(entry!) };
  const patchPath = `/v1/collections/${name}/vectors/k1?consistency=all`;
  expect(await cluster.gateway.send('PATCH', patchPath, { body: { metadata: {} } })).toMatchObject({
    status: 200,
  });
  const killed = new Error('killed');
  await expect(
    move(args, {
      onPhase: (phase) => {
        if (phase === at) throw killed;
      },
    }),
  ).rejects.toBe(killed);
  await cluster.clients[1]!.query(`update ${name} set embedding = '[3,2,1]'`);
  await move(args);
  await untilPlaced(cluster, name);
  const places = [...(await assignedTo(cluster, name)).values()];
  expect(places).toHaveLength(50);
  const target = cluster.clients[cluster.nodes.findIndex((node) => node.name === args.to)]!;
  const reservedSql = 'select distinct key from pgquorum.patch_reservation where collection = $1';
  expect((await target.query(reservedSql, [name])).rows).toEqual([{ key: 'k1' }]);
  for (const { rows } of places) expect(rows.toSorted()).toEqual([args.to, entry!.replicas[1]!].toSorted());
  const [{ replicas }] = (await cluster.map(name)) as [ShardEntry];
  for (const client of cluster.clients) {
    const reported = await client.query(
      `select body from pgquorum.event where type = 'shard-moved' and body ->> 'collection' = $1`,
      [name],
    );
    expect(reported.rows).toEqual([
      { body: { collection: name, shard: 0, before: entry!.replicas, replicas } },
    ]);
  }
});

test('a move that is cancelled leaves the map as it was, and nothing on the node that it was for', async () => {
  await createSharded(cluster, 'cancelled', { shards: 1 });
  await cluster.clients[0]!.query(
    `insert into cancelled select 'k' || i, '[1,2,3]' from generate_series(1, 50) i`,
  );
  await untilPlaced(cluster, 'cancelled');
  const [entry] = await cluster.map('cancelled');
  const args = { collection: 'cancelled', shard: 0, from: entry!.replicas[0]!, to: elsewhere(entry!) };
  const killed = new Error('killed');
  const ending = move(args, {
    onPhase: (phase) => {
      if (phase === 'verifying') throw killed;
    },
  });
  await expect(ending).rejects.toBe(killed);
  const isShown = async (): Promise<boolean> =>
    allProblemsText({ health: await healthOf(cluster.gateway), nodes: [], lagMs: null }).includes(
      'unfinished moves: 1 shard of cancelled',
    );
  await eventually('status shows the move', isShown);
  await cancelMove({ shards: shardsOn(cluster.numbered), move: args });
  await eventually('status no longer shows it', async () => !(await isShown()));
  await untilPlaced(cluster, 'cancelled');
  const [after] = await cluster.map('cancelled');
  expect(after).toMatchObject({ replicas: entry!.replicas, next: null });
  expect(after!.epoch).toBeGreaterThan(entry!.epoch);
});

test('of two changes of one entry one is done, and a node that was left out takes the newest', async () => {
  await createSharded(cluster, 'raced', { shards: 1 });
  const place = { collection: 'raced', shard: 0 as ShardNumber };
  const from = await newestEntry(cluster.numbered, place);
  const change = () =>
    changeEntry(shardsOn(cluster.numbered), {
      from,
      to: { replicas: from.replicas, next: null },
    });
  const done = await Promise.allSettled([change(), change()]);
  expect(done.map(({ status }) => status).toSorted()).toEqual(['fulfilled', 'rejected']);
  expect(done.find(({ status }) => status === 'rejected')).toMatchObject({
    reason: { code: 'stale_shard_map' },
  });
  const newest = await newestEntry(cluster.numbered, place);
  // Simulates a proposer that commits an even newer entry, and dies before it has sent that entry to any node.
  await using store = new TopologyStore(cluster.numbered);
  const alone = entryOf(await store.propose({ ...newest, kind: 'change-shard' }), place);
  await eventually('all nodes have it', async () => {
    const epochs = await Promise.all(
      cluster.clients.map(
        async (client) =>
          (
            await client.query<{ epoch: string }>(
              `select epoch::text as epoch from pgquorum.shard_map where collection = 'raced'`,
            )
          ).rows[0]!.epoch,
      ),
    );
    return epochs.every((epoch) => Number(epoch) === alone.epoch);
  });
});

test('a gateway makes such collections and moves their shards, and refuses what makes no sense', async () => {
  const { gateway } = cluster;
  const body = {
    dimension: 3,
    shards: 2,
    replicationFactor: 2,
  };
  expect(await gateway.send('PUT', '/v1/collections/asked', { body })).toMatchObject({
    status: 201,
    body: { definition: { replicationFactor: 2 } },
  });
  expect((await gateway.send('PUT', '/v1/collections/asked', { body })).status).toBe(200);
  await insertOnPrimaries(cluster, 'asked', 2);
  const [entry] = await cluster.map('asked');
  expect(entry!.replicas).toHaveLength(2);
  const args = { from: entry!.replicas[0]!, to: elsewhere(entry!) };
  const move = (path: string, request: object) =>
    gateway.send('POST', `/v1/cluster/shards/${path}/move`, { body: request });
  const asked = await move('asked/0', args);
  expect(asked.status).toBe(202);
  expect(await cluster.finished((asked.body as { job: { id: string } }).job.id)).toMatchObject({
    state: 'done',
    result: { collection: 'asked', shard: 0, ...args },
  });
  await untilPlaced(cluster, 'asked');
  const shards = (await gateway.send('GET', '/v1/cluster/shards/asked')).body as {
    items: { rows: number; writesPerSecond: number }[];
  };
  expect(shards).toMatchObject({
    items: [{ replicas: [args.to, entry!.replicas[1]], status: 'active' }, { status: 'active' }],
  });
  expect(shards.items.reduce((sum, { rows }) => sum + rows, 0)).toBe(2);
  using client = new GrpcClient(gateway.gateway.grpcPort);
  const again = await client.call('Cluster', 'MoveShard', { collection: 'asked', shard: 0, ...args });
  expect(again).toMatchObject({ kind: 'move-shard', home: expect.stringMatching(/^n\d$/) });
  expect(await cluster.finished(again['id'] as string)).toMatchObject({
    state: 'done',
    arguments: { collection: 'asked', shard: 0, ...args },
  });
  const wrong = await move('asked/0', { from: args.to, to: entry!.replicas[1] });
  expect(await cluster.finished((wrong.body as { job: { id: string } }).job.id)).toMatchObject({
    state: 'failed',
    error: { code: 'invalid_request' },
  });
  expect(await move('asked/2', args)).toMatchObject({ status: 400, body: { code: 'invalid_request' } });
  expect(await move('asked/0', { ...args, to: 'n9' })).toMatchObject({
    status: 404,
    body: { code: 'node_not_found' },
  });
  await gateway.send('PUT', '/v1/collections/whole', { body: { dimension: 3 } });
  expect(await move('whole/0', args)).toMatchObject({ status: 400, body: { code: 'invalid_request' } });
  expect(
    await gateway.send('PATCH', '/v1/collections/asked', {
      body: { conflicts: { strategy: 'crdt', crdt: { seen: 'g-counter' } } },
    }),
  ).toMatchObject({ status: 400, body: { code: 'not_supported' } });
});

test('a move waits for a more urgent task, and takes the lease away from a less urgent one', async () => {
  const { gateway } = cluster;
  const [entry] = await createSharded(cluster, 'ranked', { shards: 1 });
  const move = { collection: 'ranked', shard: 0, from: 'n1', to: 'n3' };
  const moverFor = (task: MoverOptions['task']) =>
    new Mover({
      cluster: cluster.name,
      nodes: cluster.numbered,
      logger: createLogger({ app: 'test', level: 'silent' }),
      signal: new AbortController().signal,
      task,
      owner: 'test',
      placement: { placement: 'rendezvous' },
      keysPerSecond: 0,
      limiters: new Limiters({ bytesPerSecond: null, totalBytesPerSecond: null }, () => performance.now()),
    });
  const start = async (from: string, to: string) => {
    const { body } = await gateway.send('POST', '/v1/cluster/shards/ranked/0/move', { body: { from, to } });
    const { id } = (body as { job: JobView }).job;
    return (holds: (job: JobView) => boolean) =>
      eventually('the job is that far', async () => {
        const job = (await gateway.send('GET', `/v1/jobs/${id}`)).body as JobView;
        return holds(job) || ['done', 'failed'].includes(job.state) ? job : null;
      });
  };

  await using urgent = moverFor('leaving-node');
  await urgent.acquire();
  const waiting = await start('n1', 'n3');
  expect(await waiting(({ error }) => error?.detail.includes('leaving-node test') === true)).toMatchObject({
    error: { code: 'not_ready' },
  });
  expect(await cluster.map('ranked')).toEqual([entry]);
  await urgent.release();
  expect(await waiting(() => false)).toMatchObject({ state: 'done' });

  await using rebalance = moverFor('rebalance');
  await rebalance.acquire();
  expect(await (await start('n3', 'n1'))(() => false)).toMatchObject({ state: 'done' });
  const moved = await cluster.map('ranked');
  await expect(rebalance.run({ kind: 'move', move })).rejects.toMatchObject({ extra: { waits: true } });
  expect(await cluster.map('ranked')).toEqual(moved);
});
