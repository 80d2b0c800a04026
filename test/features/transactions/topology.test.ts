/** Transactions while shards move, writers change and a node leaves. Shard n of `bank` begins on the node n % 3. */
import { randomUUID } from 'node:crypto';
import { afterAll, afterEach, beforeAll, describe, expect, test } from '@jest/globals';
import { uninstall } from '#features/attach/uninstall/uninstall.pg.ts';
import { hasRetryCode, isPgquorumError } from '#core/platform/errors/error.ts';
import { readCommittedCounter } from '#core/replication/purging/horizon.pg.ts';
import { cancelMove, switchShard, type MoveOptions } from '#core/rebalancing/moves/move.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { movingOptions } from '../../shards/moving.ts';
import { moveTo } from '../../writer/writer.ts';
import { keyIn, lock, me, put, Steps } from './steps.ts';

let cluster: Cluster;
let steps: Steps;
beforeAll(async () => {
  cluster = await startCluster();
  steps = await Steps.on(cluster);
  await cluster.create('bank', { replicationFactor: 1 });
});
afterEach(() => steps.release());
afterAll(() => cluster?.[Symbol.asyncDispose]());

const send: Cluster['gateway']['send'] = (...args) => cluster.gateway.send(...args);
const entryOf = async (shard: number) => (await cluster.map('bank'))[shard]!;
const placeOf = (name: string): number => Number(name.slice(1)) - 1;

/** A move of the shard to the next node. */
async function moveOf(shard: number) {
  const from = (await entryOf(shard)).replicas[0]!;
  const to = `n${((placeOf(from) + 1) % 3) + 1}`;
  const options = movingOptions(cluster, { collection: 'bank', shard, from, to });
  return { options, from: placeOf(from), to: placeOf(to) };
}

const nullIf = (isExpected: (cause: unknown) => boolean) => (cause: unknown) => {
  if (!isExpected(cause)) throw cause;
  return null;
};

/** Repeats a move as its job would. */
const finish = (options: MoveOptions) =>
  eventually('the shard is switched', () => switchShard(options).catch(nullIf(hasRetryCode)));

const beforeSwitch = (options: MoveOptions, work: () => Promise<unknown>): MoveOptions => ({
  ...options,
  onPhase: async (phase) => void (phase === 'switching' && (await work())),
});

const preparedSql = 'select from pg_prepared_xacts where database = current_database()';
const closedSql = `select from pgquorum.transaction_gate where closed_until > clock_timestamp() or sealed_epoch > 0`;

describe('a move', () => {
  test('does not switch before the new replica has applied the last transaction', async () => {
    const a = keyIn(0);
    await steps.coordinator.run([put('bank', a, 1)], me);
    const { options, from, to } = await moveOf(0);
    const begun = Promise.withResolvers<string>();
    const moving = switchShard(
      beforeSwitch(options, async () => begun.resolve(await steps.open(lock('bank', a), put('bank', a, 2)))),
    );
    const id = await Promise.race([begun.promise, moving.then(() => '')]);
    await steps.isAwaited(from);
    const release = await steps.hold(to, `select from bank where id = '${a}' for update`);
    await steps.coordinator.commit(id, me);
    await expect(moving).rejects.toMatchObject({ code: 'not_ready' });
    expect(await cluster.query(from, closedSql)).toEqual([]);
    await release();
    await finish(options);
    expect(await steps.locked('bank', a)).toBe(2);
  });

  test('waits for a long transaction without stopping others, and can be cancelled meanwhile', async () => {
    const a = keyIn(1);
    const b = keyIn(1);
    const { options, from } = await moveOf(1);
    const cancel = new AbortController();
    const begun = Promise.withResolvers<string>();
    const moving = switchShard({
      ...beforeSwitch(options, async () => begun.resolve(await steps.open(put('bank', a, 1)))),
      signal: cancel.signal,
    }).catch((cause: unknown) => cause);
    const id = await begun.promise;
    await steps.isAwaited(from);
    const gate = () =>
      cluster.query(from, `select closed_until::text from pgquorum.transaction_gate where shard = 1`);
    const before = await gate();
    await steps.coordinator.run([lock('bank', b), put('bank', b, 1)], me);
    await cluster.query(from, `update bank set metadata = '{"cents": 2}' where id = $1`, [b]);
    expect(await gate()).toEqual(before);
    cancel.abort();
    expect(await moving).toMatchObject({ name: 'AbortError' });
    expect(await cluster.query(from, closedSql)).toEqual([]);
    await steps.coordinator.commit(id, me);
    await cancelMove(options);
    expect([await steps.locked('bank', a), await steps.locked('bank', b)]).toEqual([1, 2]);
  });

  test('waits for a transaction with two phases, whose part is then on the new replica', async () => {
    const { options, from } = await moveOf(2);
    const a = keyIn(2);
    const b = keyIn(3);
    const release = await steps.holdPreparing(0);
    const begun = Promise.withResolvers<string>();
    const moving = switchShard(
      beforeSwitch(options, async () =>
        begun.resolve(await steps.open(put('bank', a, 1), put('bank', b, -1))),
      ),
    ).catch(nullIf(hasRetryCode));
    const id = await begun.promise;
    await steps.isAwaited(from);
    const committing = isCommitted(id);
    await steps.isPrepared(from);
    await release();
    await moving;
    await finish(options);
    expect([await steps.locked('bank', a), await steps.locked('bank', b)]).toEqual(
      (await committing) ? [1, -1] : [undefined, undefined],
    );
  });

  test('whose mover has died after the seal gets a new epoch, and only that opens the shard', async () => {
    const { epoch, replicas } = await entryOf(3);
    const place = placeOf(replicas[0]!);
    const seal = `update pgquorum.transaction_gate set sealed_epoch = $1, closed_until = now() where shard = 3`;
    await cluster.query(place, seal, [epoch]);
    await steps.locked('bank', keyIn(3));
    const [role] = await cluster.query(
      place,
      `select epoch::float8 from pgquorum.shard_role where shard = 3`,
    );
    expect(role!['epoch']).toBeGreaterThan(epoch);
  });

  test('ends under a stream of transactions, and loses none of their updates', async () => {
    const accounts = [keyIn(0), keyIn(0), keyIn(0)];
    for (const a of accounts) await steps.coordinator.run([put('bank', a, 0)], me);
    const stop = new AbortController();
    const adding = accounts.map(async (a) => {
      let added = 0;
      while (!stop.signal.aborted) added += Number(await addCent('bank', a));
      return added;
    });
    try {
      for (let moves = 0; moves < 2; moves++) await finish((await moveOf(0)).options);
    } finally {
      stop.abort();
    }
    const added = await Promise.all(adding);
    expect(await Promise.all(accounts.map((a) => steps.locked('bank', a)))).toEqual(added);
  });
});

const isAborted = (cause: unknown): boolean => isPgquorumError(cause) && cause.code === 'transaction_aborted';

/** On a busy machine, a replicator may abort a transaction that a test keeps prepared. */
const isCommitted = (id: string): Promise<boolean> =>
  steps.coordinator
    .commit(id, me)
    .then(() => true, nullIf(isAborted))
    .then(Boolean);

/** Adds a cent in a transaction. Returns whether the transaction has committed. */
async function addCent(collection: string, key: string, consistency?: 'quorum'): Promise<boolean> {
  const { coordinator } = steps;
  const { id } = coordinator.begin({ ...me, consistency });
  try {
    const { vectors } = await coordinator.execute(id, lock(collection, key), me);
    const { cents } = vectors![0]!.metadata as { cents: number };
    await coordinator.execute(id, put(collection, key, cents + 1), me);
    await coordinator.commit(id, me);
    return true;
  } catch (cause) {
    if (isAborted(cause)) return false;
    throw cause;
  }
}

/** Two keys of `bank` on different nodes, each with the index of its node. */
async function twoParts() {
  const map = await cluster.map('bank');
  const other = map.find(({ replicas }) => replicas[0] !== map[0]!.replicas[0])!;
  return [map[0]!, other].map(({ shard, replicas }) => ({ id: keyIn(shard), place: placeOf(replicas[0]!) }));
}

test('a purge waits for a transaction that is prepared while it waits', async () => {
  const [a, b] = await twoParts();
  const release = await steps.holdPreparing(b!.place);
  const id = await steps.open(put('bank', a!.id, 1), put('bank', b!.id, -1));
  await withConnection(cluster.numbered[a!.place]!.address, { application: 'a purge' }, async (client) => {
    let isDone = false;
    const reading = readCommittedCounter(client, new AbortController().signal).then(() => (isDone = true));
    const polls = `select from pg_stat_activity where datname = current_database() and application_name = 'a purge'
      and query like '%virtualtransaction%' and query_start > $1`;
    const pollsAgain = async () => {
      const [now] = await cluster.query(a!.place, 'select clock_timestamp()::text as at');
      await eventually(
        'it polls',
        async () => isDone || (await cluster.query(a!.place, polls, [now!['at']])).length > 0,
      );
    };
    await pollsAgain();
    const committing = isCommitted(id);
    await steps.isPrepared(a!.place);
    for (let times = 0; times < 2; times++) await pollsAgain();
    const wasDone = isDone;
    const prepared = await cluster.query(a!.place, preparedSql);
    expect(wasDone && prepared.length > 0).toBe(false);
    await release();
    await Promise.all([committing, reading]);
  });
});

test('a lease that ends between the prepare and the decision aborts the transaction with fenced', async () => {
  const [a, b] = await twoParts();
  // A replicator aborts a transaction that stays undecided for some seconds. In that case the test tries again.
  const failure = await eventually('the log has the commit first', async () => {
    await steps.release();
    const granted = await send('POST', '/v1/leases/audit', { body: { holder: 'me', ttlMs: 60_000 } });
    const { epoch } = granted.body as { epoch: string };
    const release = await steps.holdPreparing(b!.place);
    const id = await steps.open(put('bank', a!.id, 1), put('bank', b!.id, -1));
    const lease = `audit;${epoch}`;
    const committing = steps.coordinator.commit(id, { ...me, lease }).catch((cause: unknown) => cause);
    await steps.isPrepared(a!.place);
    await steps.finds('the other part has checked its lease', b!.place, waitsSql);
    await send('DELETE', `/v1/leases/audit?epoch=${epoch}`);
    await release();
    const outcome = await committing;
    return isPgquorumError(outcome) && outcome.detail.includes('in time') ? null : outcome;
  });
  expect(failure).toMatchObject({ code: 'fenced' });
  expect([await steps.locked('bank', a!.id), await steps.locked('bank', b!.id)]).toEqual([
    undefined,
    undefined,
  ]);
});

const waitsSql = `select from pg_stat_activity where datname = current_database() and wait_event = 'advisory'`;

test('a leased shard is handed over after its open transaction, which does not stop plain writes', async () => {
  const body = { dimension: 3, shards: 1, writes: 'leased' };
  expect(await send('PUT', '/v1/collections/led', { body })).toMatchObject({ status: 201 });
  const handTo = (to: string) =>
    send('POST', '/v1/cluster/writer/move', { body: { to, timeoutMs: 120_000 } });
  expect(await handTo('n1')).toMatchObject({ status: 200 });
  const id = await steps.open(lock('led', 'a'), put('led', 'a', 1));
  const handing = handTo('n2');
  await steps.isAwaited(0);
  await cluster.query(0, `insert into led (id) values ('plain')`);
  await steps.coordinator.commit(id, me);
  expect(await handing).toMatchObject({ status: 200 });
  expect(await cluster.query(1, 'select id from led order by id')).toEqual([{ id: 'a' }, { id: 'plain' }]);
  expect(await send('DELETE', '/v1/collections/led')).toMatchObject({ status: 204 });
});

test('a drop leaves no prepared part, and the rows of the transaction in other collections stay', async () => {
  await cluster.create('kept', { replicationFactor: 1, shards: 1 });
  const { shard, replicas } = (await cluster.map('bank')).find((entry) => entry.replicas[0] !== 'n1')!;
  const place = placeOf(replicas[0]!);
  const release = await steps.holdPreparing(0);
  const committing = isCommitted(await steps.open(put('bank', keyIn(shard), 1), put('kept', 'a', 1)));
  await steps.isPrepared(place);
  const dropping = send('DELETE', '/v1/collections/bank');
  const isDropped = `select where to_regclass('bank') is null`;
  const blocked = `select from pg_stat_activity where datname = current_database() and wait_event = 'relation'`;
  await steps.finds('the drop waits', place, `${blocked} union all ${isDropped}`);
  await release();
  expect(await dropping).toMatchObject({ status: 204 });
  expect(await steps.locked('kept', 'a')).toBe((await committing) ? 1 : undefined);
  await steps.finds('the table is gone', place, isDropped);
  expect(await cluster.query(place, preparedSql)).toEqual([]);
  expect(await send('DELETE', '/v1/collections/kept')).toMatchObject({ status: 204 });
});

test('a node that leaves gives up the writer lease only after its open transactions', async () => {
  const body = { dimension: 3, shards: 1 };
  expect(await send('PUT', '/v1/collections/docs', { body })).toMatchObject({ status: 201 });
  await moveTo(cluster, 0);
  await steps.coordinator.run([put('docs', 'a', 0)], { ...me, consistency: 'all' });
  const { id } = steps.coordinator.begin({ ...me, consistency: 'quorum' });
  await steps.coordinator.execute(id, lock('docs', 'a'), me);
  expect(await send('DELETE', '/v1/replication/replicas/n1')).toMatchObject({ status: 202 });
  const markedSql = `select from pgquorum.member where name = 'n1' and change is not null`;
  await steps.finds('the node is marked', 1, markedSql);
  await steps.isAwaited(0);
  const second = eventually('the second transaction commits', () => addCent('docs', 'a', 'quorum'));
  await steps.coordinator.execute(id, put('docs', 'a', 1), me);
  await steps.coordinator.commit(id, me);
  await second;
  await steps.finds('the node is removed', 1, `select from pgquorum.member where name = 'n1' and retired`);
  expect(await steps.locked('docs', 'a')).toBe(2);
});

test('an uninstall settles a transaction that its coordinator has left prepared', async () => {
  for (const place of [1, 2])
    await eventually('the removal has ended', async () => {
      const running = `select from pgquorum.job where state in ('waiting', 'running')`;
      return (await cluster.query(place, running)).length === 0;
    });
  const left = `begin; insert into docs (id) values ('left'); prepare transaction 'pgquorum:${randomUUID()}:n2'`;
  await cluster.query(1, left);
  await uninstall({ cluster: cluster.name, nodes: cluster.addresses().slice(1), waitMs: 120_000 });
  for (const place of [1, 2]) {
    expect(await cluster.query(place, preparedSql)).toEqual([]);
    expect(await cluster.query(place, 'select id from docs')).toEqual([{ id: 'a' }]);
  }
});
