/**
 * Gateways, replicators and servers are killed in the middle of transactions. Each shard of `parts` is on one of three
 * nodes, and each shard of `pairs` is on n2 and n3. The tests build on each other.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { randomUUID } from 'node:crypto';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { TopologyStore } from '#core/topology/control/store.pg.ts';
import { pruneMarkers } from '#core/two-phase/markers.pg.ts';
import { settleTransactions } from '#core/two-phase/settle.pg.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import type { Failpoint } from '#core/platform/faults/failpoint.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { createCollection } from '#core/ddl/create/change.pg.ts';
import { loadSettings } from '#testing/settings.ts';
import { testDefinition } from '#testing/definition.ts';
import { eventually } from '#testing/wait.ts';
import { openOperations, type Operations } from '../../../apps/library/src/transactions.ts';
import { withUserSession } from '../../harness/checkers/states.ts';
import { failpointsOf } from '../../guarantees/failpoints/places.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import type { Program } from '../../harness/program.ts';
import { baseBackup, copyFolder, identityOf, promote } from '../../identity/copies.ts';

const places = [0, 1, 2];
let cluster: Cluster;
/** One replicator for all nodes. It is a child process only when it must die at a failpoint. */
let replicator: Program;
/** Acts as another gateway, in the process of the test. */
let other: Operations;

beforeAll(async () => {
  cluster = await startCluster({
    servers: true,
    children: 'gateways',
    started: 'nodes',
    collections: { parts: { replicationFactor: 1 } },
    // A commit is repeated while one of the two replicas of `pairs` is down.
    env: { PGQUORUM_CONSISTENCY_LEVEL: 'one' },
  });
  await createCollection({
    nodes: cluster.addresses(),
    name: 'pairs',
    definition: { ...testDefinition, replicationFactor: 2 },
    place: () => Array.from({ length: testDefinition.shards }, () => ['n2', 'n3']),
  });
  ({ replicator } = cluster);
  await replicator.start();
  other = await openOperations(loadSettings(cluster.env()), createLogger({ app: 'test', level: 'error' }));
});

afterAll(async () => {
  await other?.close();
  await cluster?.[Symbol.asyncDispose]();
});

let keys = 0;
type Row = readonly [collection: 'parts' | 'pairs', key: string];
function rowOn(place: number): Row {
  while (shardOf(`k${++keys}`, testDefinition) % 3 !== place);
  return ['parts', `k${keys}`];
}
const pair = (): Row => ['pairs', `k${++keys}`];
const has = async (place: number, [table, key]: Row): Promise<boolean> =>
  (await cluster.query(place, `select from ${table} where id = $1`, [key])).length === 1;
const uuidOf = (id: string): string => id.split('.')[0]!;

/** Commits the rows in a new gateway, which dies at the failpoint. Returns the id of the transaction. */
async function dieCommitting(name: Failpoint, rows: readonly Row[]): Promise<string> {
  const gateway = cluster.program('gateway');
  let id = '';
  const post = (path: string, body: object = {}) =>
    fetch(`${gateway.url}/v1/transactions${path}`, {
      method: 'POST',
      headers: { 'content-type': 'application/json' },
      body: JSON.stringify(body),
    });
  // Retries, because transactions are aborted while the cluster elects its leader or confirms a node's identity.
  const during = () =>
    eventually(`the gateway reaches ${name}`, async () => {
      const begun = (await (await post('')).json()) as { id: string };
      for (const [collection, key] of rows) {
        const vectors = [{ id: key, embedding: [1, 2, 3] }];
        const answer = await post(`/${begun.id}/execute`, { op: 'upsert', collection, vectors });
        if (!answer.ok) throw new Error(await answer.text());
      }
      const answer = await post(`/${begun.id}/commit`).catch(() => null); // the gateway has died
      if (answer !== null) throw new Error(await answer.text());
      return (id = begun.id);
    });
  await gateway.dies(name, { during });
  return id;
}

/** Repeats the commit through another gateway, until that gateway knows the outcome. */
const outcomeOf = (id: string): Promise<string> =>
  eventually('the outcome is known', () =>
    other.transactions.commit(id, { principal: 'anonymous' }).then(
      () => 'committed',
      (cause: unknown) => {
        if (isPgquorumError(cause) && cause.code === 'transaction_aborted') return 'aborted';
        if (isPgquorumError(cause) && cause.code === 'transaction_not_found') return 'not known';
        throw cause;
      },
    ),
  );

const nothingInDoubt = () =>
  eventually('nothing is in doubt', async () => {
    const left = await cluster.everywhere(`select id::text from pgquorum.transaction_in_doubt
      union all select gid from pg_prepared_xacts
      union all select id::text from pgquorum.transaction_decision where not is_finished`);
    return left.flat().length === 0;
  });

const proposeAbort = (id: string) =>
  cluster.query(0, `insert into pgquorum.proposal values (gen_random_uuid(), $1, now() + interval '2 s')`, [
    { kind: 'abort-transaction', id, reason: 'a test' },
  ]);

/** Waits for a Raft leader. Otherwise an election could delay a commit until a replicator aborts the transaction. */
async function hasLeader(): Promise<void> {
  const id = randomUUID();
  await eventually('all nodes have a new decision', async () => {
    await proposeAbort(id);
    return (
      (await cluster.everywhere('select from pgquorum.transaction_decision where id = $1', [id])).flat()
        .length === 3
    );
  });
}

/** The gateway dies after the decision, and the replicator after it has committed the first part. Returns the id. */
async function commitFirstPart(rows: readonly Row[]): Promise<string> {
  let id = '';
  await replicator.dies('recovery-part-ended', {
    during: async () => {
      await hasLeader();
      id = await dieCommitting('transaction-decided', rows);
    },
  });
  return id;
}

const commitsAgain = () =>
  eventually('a transaction on all nodes commits', async () => {
    const rows = [rowOn(0), rowOn(1), rowOn(2)];
    const vectors = rows.map(([, id]) => ({ id, embedding: [1, 2, 3] }));
    const operation = { op: 'upsert', collection: 'parts', vectors };
    return uuidOf((await other.transactions.run([operation], { principal: 'me' })).id);
  });

/** The log never reaches this index, so a decision that is finished at it is kept. */
const never = Number.MAX_SAFE_INTEGER;

const setFinishedIndex = (index: number) =>
  cluster.everywhere('update pgquorum.transaction_decision set finished_index = $1 where is_finished', [
    index,
  ]);

async function prepareByHand(place: number, id: string, [table, key]: Row): Promise<void> {
  await withUserSession(cluster.servers[place]!, (client) =>
    client.query(`begin; insert into ${table} (id, embedding) values ('${key}', '[1,2,3]');
      prepare transaction 'pgquorum:${id}:n${place + 1}'`),
  );
}

test('wherever the coordinator dies, all parts end alike, and a repeated commit says how', async () => {
  await commitsAgain();
  const expected = {
    'transaction-marked': 'aborted',
    'transaction-part-prepared': 'aborted',
    'transaction-prepared': 'aborted',
    'transaction-decided': 'committed',
    'transaction-part-committed': 'committed',
    'transaction-finished': 'committed',
    'transaction-committed': 'committed',
  } as const;
  const begun = [];
  for (const [name, outcome] of Object.entries(expected) as [Failpoint, string][]) {
    const rows = name === 'transaction-committed' ? [rowOn(0)] : places.map(rowOn);
    begun.push({ name, outcome, rows, id: await dieCommitting(name, rows) });
  }
  await nothingInDoubt();
  for (const { name, outcome, rows, id } of begun)
    expect([name, await outcomeOf(id), await Promise.all(rows.map((row, at) => has(at, row)))]).toEqual([
      name,
      outcome,
      rows.map(() => outcome === 'committed'),
    ]);
});

test('a replicator dies after it has had a transaction aborted, and any process can finish that', async () => {
  const id = randomUUID();
  const row = rowOn(1);
  await replicator.dies('recovery-decided', { during: () => prepareByHand(1, id, row) });
  const undecided = randomUUID();
  await prepareByHand(2, undecided, pair());
  expect(
    await cluster.query(2, 'select id, node, state, collections from pgquorum.transaction_in_doubt'),
  ).toEqual([{ id: undecided, node: 'n3', state: 'undecided', collections: ['pairs'] }]);
  await settleTransactions(cluster.numbered.slice(0, 1), { collection: 'parts' });
  expect(await cluster.query(1, 'select from pg_prepared_xacts')).toEqual([]);
  expect(await has(1, row)).toBe(false);
  // No replicator runs, so nothing can be decided.
  await expect(settleTransactions(cluster.numbered, { withinMs: 0 })).rejects.toMatchObject({
    code: 'timeout',
    detail: expect.stringContaining(`${undecided} is still prepared on node n3`),
  });
  await cluster.query(2, `rollback prepared 'pgquorum:${undecided}:n3'`);
});

test('a committed marker on another node wins over an abort, and over the lack of a decision', async () => {
  const [aborted] = (
    await cluster.everywhere('select id from pgquorum.transaction_decision where not is_committed')
  )
    .flat()
    .map((decision) => (decision as { id: string }).id);
  for (const id of [aborted!, randomUUID()]) {
    const row = rowOn(2);
    await prepareByHand(2, id, row);
    await cluster.query(
      0,
      `insert into pgquorum.transaction_marker values ($1, 'n0', true, '{}', now() + '15 min')`,
      [id],
    );
    await settleTransactions(cluster.numbered, { withinMs: 30_000 });
    expect(await has(2, row)).toBe(true);
  }
});

test('a node that is down gets its part redone on the other replica, and commits it after its restart', async () => {
  const first = rowOn(0);
  const second = pair();
  const id = await commitFirstPart([first, second]);
  expect([await has(0, first), await has(1, second), await has(2, second)]).toEqual([true, false, false]);
  await cluster.servers[1]!.kill9();
  try {
    await replicator.start();
    await eventually('the part is redone', () => has(2, second));
    expect(await outcomeOf(id)).toBe('committed');
    const decision = 'select is_finished from pgquorum.transaction_decision where id = $1';
    expect(await cluster.query(0, decision, [uuidOf(id)])).toEqual([{ is_finished: false }]);
  } finally {
    await cluster.servers[1]!.start();
  }
  await nothingInDoubt();
  expect(await has(1, second)).toBe(true);
});

test('a promoted standby gets the parts that it lacks, and its old prepared part is ended', async () => {
  const third = cluster.servers[2]!;
  const standby = `${third.dataDir}-standby`;
  const { spare } = await identityOf(third);
  await replicator.stop();
  const orphan = rowOn(2);
  await prepareByHand(2, randomUUID(), orphan);
  await baseBackup(third, standby, []);
  await replicator.start();
  await commitsAgain();
  await nothingInDoubt();
  const finished = rowOn(2);
  const decided = rowOn(2);
  const operations = [rowOn(0), finished].map(([collection, id]) => ({
    op: 'upsert',
    collection,
    vectors: [{ id, embedding: [1, 2, 3] }],
  }));
  const run = () => other.transactions.run(operations, { principal: 'anonymous' });
  const ids = [(await eventually('the transaction commits', run)).id];
  const [collection, key] = rowOn(2);
  const alone = [{ op: 'upsert', collection, vectors: [{ id: key, embedding: [1, 2, 3] }] }];
  const onePhase = await eventually('it commits', () =>
    other.transactions.run(alone, { principal: 'anonymous' }),
  );
  await nothingInDoubt();
  await setFinishedIndex(never);

  ids.push(await commitFirstPart([rowOn(0), decided]));
  await third.kill9();
  await copyFolder(standby, third.dataDir);
  writeFileSync(join(third.dataDir, 'standby.signal'), '');
  await third.start();
  await promote(third);
  expect([await has(2, finished), await has(2, decided)]).toEqual([false, false]);
  expect(await cluster.query(2, 'select from pg_prepared_xacts')).toHaveLength(1);

  await replicator.dies('recovery-part-redone');
  await replicator.start();
  await eventually('both parts are redone', async () => (await has(2, finished)) && has(2, decided));
  await nothingInDoubt();
  expect(await identityOf(third)).toMatchObject({ number: spare, confirmed: true });
  expect(await has(2, orphan)).toBe(false);
  for (const id of ids) expect(await outcomeOf(id)).toBe('committed');
  // The standby lacks this commit and its marker. Other nodes could have the rows, so it must not count as aborted.
  expect(await outcomeOf(onePhase.id)).toBe('not known');
  await commitsAgain();
});

test('a new Raft group keeps the decisions', async () => {
  await nothingInDoubt();
  await setFinishedIndex(never);
  await replicator.stop();
  const kept = `select d.id, d.is_committed, p.node, md5(p.states::text) from pgquorum.transaction_decision d
    left join pgquorum.transaction_part p using (id) where d.finished_index = ${never} order by 1, 3, 4`;
  const before = await cluster.everywhere(kept);
  expect(before[0]).not.toEqual([]);
  await using store = new TopologyStore(cluster.addresses());
  await store.decideWithoutMajority({ kind: 'set', name: 'anything', revision: 0, value: 1 });
  const snapshots = await cluster.everywhere(
    `select t.transaction_index = t.index as is_new from pgquorum.topology t`,
  );
  expect(snapshots.flat()).toEqual(Array(3).fill({ is_new: true }));
  await replicator.start();
  await commitsAgain();
  // Proposes to abort a committed transaction. The commit stands only if the new Raft group still knows it.
  const { id } = (before[0] as { id: string; is_committed: boolean }[]).find(
    (decision) => decision.is_committed,
  )!;
  await proposeAbort(id);
  await hasLeader();
  expect(await cluster.everywhere(kept)).toEqual(before);
});

test('when the leader is killed too, the other replicators settle all nodes', async () => {
  await replicator.stop();
  const own = places.map((beside) => cluster.program('replicator', { beside, isChild: true }));
  await Promise.all(own.map((program) => program.start()));
  await commitsAgain();
  const undecided = places.map(rowOn);
  const decided = places.map(rowOn);
  const ids = await Promise.all([
    dieCommitting('transaction-prepared', undecided),
    dieCommitting('transaction-decided', decided),
  ]);
  const { leader } = await eventually('a node knows the leader', async () =>
    (
      await cluster.query<{ leader: number }>(
        0,
        'select leader from pgquorum.topology where leader is not null',
      )
    ).at(0),
  );
  const [node] = await cluster.query<{ name: string }>(
    0,
    'select name from pgquorum.topology_node where member = $1',
    [leader],
  );
  const leading = own[cluster.servers.findIndex(({ name }) => name === node!.name)]!;
  await leading.kill();
  const prepared = 'select from pg_prepared_xacts';
  await eventually(
    'nothing is prepared',
    async () => (await cluster.everywhere(prepared)).flat().length === 0,
  );
  expect(await Promise.all(ids.map(outcomeOf))).toEqual(['aborted', 'committed']);
  for (const place of places)
    expect([await has(place, undecided[place]!), await has(place, decided[place]!)]).toEqual([false, true]);
  await leading.start();
});

test('a decision is forgotten early while the write sets are large', async () => {
  const id = await commitsAgain();
  await nothingInDoubt();
  await setFinishedIndex(never);
  await cluster.everywhere(
    `update pgquorum.transaction_part set states = array[repeat('x', 11 << 20)] where id = $1`,
    [id],
  );
  const age = 'update pgquorum.transaction_decision set finished_index = index where id = $1 returning 1';
  const beganMs = performance.now();
  await eventually('it is forgotten', async () => (await cluster.everywhere(age, [id])).flat().length === 0);
  // Otherwise a decision is kept for a minute.
  expect(performance.now() - beganMs).toBeLessThan(45_000);
});

test('nothing is left behind, and markers outlive their decisions', async () => {
  await nothingInDoubt();
  await setFinishedIndex(never);
  const prune = () => Promise.all(cluster.servers.map((server) => withUserSession(server, pruneMarkers)));
  const needed = `select m.id from pgquorum.transaction_marker m join pgquorum.transaction_decision d using (id)
    where d.finished_index = ${never} order by 1`;
  const before = await cluster.everywhere(needed);
  expect(before[0]).not.toEqual([]);
  await cluster.everywhere(`update pgquorum.transaction_marker set expires_at = now() - interval '1 s'`);
  await prune();
  expect(await cluster.everywhere(needed)).toEqual(before);
  await eventually('all is forgotten', async () => {
    await setFinishedIndex(0);
    await prune();
    const left = await cluster.everywhere(`select id::text from pgquorum.transaction_decision
      union all select id::text from pgquorum.transaction_part
      union all select id::text from pgquorum.transaction_marker
      union all select key from pgquorum.key_lock
      union all select mode from pg_locks where pid is null
      union all select query from pg_stat_activity where application_name in ('pgquorum redo', 'pgquorum recovery')`);
    return left.flat().length === 0;
  });
  expect(cluster.reached).toEqual(failpointsOf('transactions').toSorted());
});
