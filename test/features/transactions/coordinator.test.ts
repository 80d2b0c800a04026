/** Transactions in one process, on three nodes: `docs` is on all of them, and each shard of `parts` is on one. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import pg from 'pg';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { TopologyStore } from '#core/topology/control/store.pg.ts';
import { parseTransactionId, type TransactionManager } from '#features/transactions/protocol/transactions.ts';
import { errorCodes } from '#core/platform/errors/codes.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { collectGarbage } from '#testing/garbage.ts';
import { testDefinition } from '#testing/definition.ts';
import { eventually } from '#testing/wait.ts';
import { openOperations, type Operations } from '../../../apps/library/src/transactions.ts';
import { shardedCluster, createSharded, type ShardedCluster } from '../../shards/sharded.ts';
import { settingsFor } from '../../support/gateway-fixture.ts';

let cluster: ShardedCluster;
let coordinator: TransactionManager;
const opened: Operations[] = [];

async function open(env: Record<string, string> = {}): Promise<TransactionManager> {
  const settings = settingsFor(cluster.gateway.nodes, cluster.name, {
    PGQUORUM_TRANSACTION_LOCK_TIMEOUT_MS: '60000',
    ...env,
  });
  opened.push(await openOperations(settings, createLogger({ app: 'test', level: 'error' })));
  return opened.at(-1)!.transactions;
}

beforeAll(async () => {
  cluster = await shardedCluster({ count: 3 });
  await createSharded(cluster, 'parts', { replicationFactor: 1 });
  for (const [name, conflicts] of [
    ['docs'],
    ['counted', { strategy: 'crdt', crdt: { views: 'pn-counter' } }],
  ] as const) {
    const made = await cluster.gateway.send('PUT', `/v1/collections/${name}`, {
      body: { dimension: 3, conflicts },
    });
    expect(made.status).toBe(201);
  }
  coordinator = await open();
});
afterAll(async () => {
  for (const resource of opened) await resource.close();
  await cluster?.[Symbol.asyncDispose]();
});

const me = { principal: 'me', timeoutMs: 120_000 };
const all = { ...me, consistency: 'all' } as const;
let keys = 0;
const newKey = (): string => `k${keys++}`;
/** A new key of `parts` that the node holds. */
function keyOn(place: number): string {
  for (;;) {
    const key = newKey();
    if (shardOf(key, testDefinition) % 3 === place) return key;
  }
}
const upsert = (collection: string, ids: readonly string[], metadata: object = {}) => ({
  op: 'upsert',
  collection,
  vectors: ids.map((id) => ({ id, embedding: [1, 2, 3], metadata })),
});
const lock = (collection: string, ...ids: string[]) => ({ op: 'get', collection, ids, forUpdate: true });
const sql = async (place: number, text: string, values: unknown[] = []) =>
  (await cluster.clients[place]!.query<Record<string, unknown>>(text, values)).rows;
/** The metadata of the rows on each node. */
const stored = (table: string, ...ids: string[]) =>
  Promise.all(
    [0, 1, 2].map(async (place) =>
      (await sql(place, `select metadata from ${table} where id = any($1) order by id`, [ids])).map(
        (row) => row['metadata'],
      ),
    ),
  );
const waitsForLock = (place: number) =>
  eventually('a transaction waits for a lock', async () => {
    const waiting = `select from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'
      and application_name like 'pgquorum transaction%'`;
    return (await sql(place, waiting)).length > 0;
  });
const abortedFor = (reason: string) => ({ code: 'transaction_aborted', extra: { reason } });

describe('on one node', () => {
  test('a transaction sees its own writes, and nobody else does before it commits', async () => {
    const a = newKey();
    const b = newKey();
    const c = newKey();
    await coordinator.run([upsert('docs', [b, c], { doc: a })], all);
    const { id } = coordinator.begin(all);
    const run = (operation: object) => coordinator.execute(id, operation, me);
    expect(await run({ op: 'delete', collection: 'docs', filter: { doc: a } })).toMatchObject({ count: 2 });
    await run(upsert('docs', [a], { n: 1 }));
    await run({ op: 'patch', collection: 'docs', id: a, metadata: { m: 2 } });
    await run(upsert('counted', [a]));
    expect((await run({ op: 'get', collection: 'docs', ids: [a, b] })).vectors).toMatchObject([
      { id: a, embedding: [1, 2, 3], metadata: { n: 1, m: 2 } },
    ]);
    expect(await stored('docs', a, b)).toEqual(Array(3).fill([{ doc: a }]));
    const answer = await coordinator.commit(id, me);
    expect(answer).toMatchObject({ id, consistency: 'all', nodes: ['n1'] });
    expect(Object.keys(answer.tokens)).toEqual(['docs', 'counted']);
    expect(await stored('docs', a, b, c)).toEqual(Array(3).fill([{ n: 1, m: 2 }]));
    expect(await stored('counted', a)).toEqual(Array(3).fill([{}]));
  });

  test('a plain patch follows the patch of a transaction to its node, and waits for it', async () => {
    const a = newKey();
    const patch = (metadata: object) =>
      cluster.gateway.send('PATCH', `/v1/collections/docs/vectors/${a}?consistency=all`, {
        body: { metadata },
      });
    await coordinator.run([upsert('docs', [a])], all);
    expect(await patch({ before: 1 })).toMatchObject({
      body: { coordinator: expect.stringMatching(/n[23]/) },
    });
    const { id } = coordinator.begin(all);
    await coordinator.execute(id, { op: 'patch', collection: 'docs', id: a, metadata: { inside: 1 } }, me);
    const waiting = patch({ after: 1 });
    // This is longer than the claim, and than the wait for a locked table.
    await sql(0, 'select pg_sleep(2.5)');
    await coordinator.commit(id, me);
    expect(await waiting).toMatchObject({ status: 200, body: { coordinator: 'n1' } });
    expect(await stored('docs', a)).toEqual(Array(3).fill([{ before: 1, inside: 1, after: 1 }]));
  });

  test('a failed operation rolls back the earlier ones, and the commit says so', async () => {
    const a = newKey();
    const { id } = coordinator.begin(me);
    await coordinator.execute(id, upsert('docs', [a]), me);
    const wrong = { op: 'upsert', collection: 'docs', vectors: [{ id: a, embedding: [1] }] };
    await expect(coordinator.execute(id, wrong, me)).rejects.toMatchObject({ code: 'dimension_mismatch' });
    await expect(coordinator.commit(id, me)).rejects.toMatchObject(abortedFor('ended'));
    expect(await stored('docs', a)).toEqual([[], [], []]);
  });

  test('a commit on a connection that was lost before it is aborted, and not in doubt', async () => {
    const a = newKey();
    const { id } = coordinator.begin(me);
    await coordinator.execute(id, upsert('docs', [a]), me);
    await sql(
      0,
      `select pg_terminate_backend(pid) from pg_stat_activity where datname = current_database()
        and application_name like 'pgquorum transaction%' and state = 'idle in transaction'`,
    );
    await eventually('the coordinator has noticed the loss', async () =>
      coordinator
        .listOpen()
        .some((transaction) => id.startsWith(transaction.id) && transaction.nodes.length === 0),
    );
    await expect(coordinator.commit(id, me)).rejects.toMatchObject(abortedFor('node'));
    await expect(coordinator.commit(id, me)).rejects.toMatchObject(abortedFor('node'));
    expect(await stored('docs', a)).toEqual([[], [], []]);
    await coordinator.run([lock('docs', a)], me);
  });

  test('the id in the list of open transactions is refused with the reason', async () => {
    const { id } = coordinator.begin(me);
    const refusal = await coordinator.rollback(id.split('.')[0]!, me).catch((error: unknown) => error);
    await coordinator.rollback(id, me);
    expect(refusal).toMatchObject({
      code: 'transaction_not_found',
      detail: expect.stringContaining('the whole id'),
    });
  });

  test('conditions refuse the whole transaction', async () => {
    const a = newKey();
    const b = newKey();
    const { results } = await coordinator.run([upsert('docs', [a], { n: 5 })], me);
    const version = results[0]!.written![0]!.version.text;
    const guarded = (condition: object) =>
      coordinator.run([upsert('docs', [b]), { op: 'check', collection: 'docs', id: a, ...condition }], me);
    const failed = { code: 'condition_failed', extra: { operation: 1 } };
    await expect(guarded({ exists: false })).rejects.toMatchObject(failed);
    await expect(guarded({ filter: { n: { $gte: 6 } } })).rejects.toMatchObject(failed);
    await expect(guarded({ id: newKey(), exists: true })).rejects.toMatchObject(failed);
    await expect(guarded({ ifMatch: '1.999999' })).rejects.toMatchObject({ code: 'version_mismatch' });
    expect((await stored('docs', b))[0]).toEqual([]);
    await guarded({ ifMatch: version, filter: { n: { $gte: 5 } } });
    expect((await stored('docs', b))[0]).toEqual([{}]);
  });

  test('a key without a row can be locked', async () => {
    const a = newKey();
    const first = coordinator.begin(me).id;
    const second = coordinator.begin(me).id;
    expect(await coordinator.execute(first, lock('docs', a), me)).toEqual({ count: 0, vectors: [] });
    const waiting = coordinator.execute(second, lock('docs', a), me);
    await waitsForLock(0);
    await coordinator.execute(first, upsert('docs', [a], { by: 1 }), me);
    await coordinator.commit(first, me);
    expect((await waiting).vectors).toMatchObject([{ metadata: { by: 1 } }]);
    await coordinator.rollback(second, me);
  });

  test('a row that SQL has inserted under such a lock is not replaced', async () => {
    const a = newKey();
    const { id } = coordinator.begin(me);
    await coordinator.execute(id, { op: 'check', collection: 'docs', id: a, exists: false }, me);
    await sql(0, `insert into docs (id, metadata) values ($1, '{"by": "sql"}')`, [a]);
    await expect(coordinator.execute(id, upsert('docs', [a]), me)).rejects.toMatchObject(
      abortedFor('conflict'),
    );
    expect((await stored('docs', a))[0]).toEqual([{ by: 'sql' }]);
  });

  test('a locking read aborts if another node has changed a row that the transaction has written before', async () => {
    const a = newKey();
    const b = newKey();
    await coordinator.run([upsert('docs', [a], { n: 1 })], all);
    const { id } = coordinator.begin(all);
    await coordinator.execute(id, { op: 'patch', collection: 'docs', id: a, metadata: { m: 1 } }, me);
    await sql(1, `update docs set metadata = '{"n": 2}' where id = $1`, [a]);
    await eventually('n3 has the change', async () =>
      JSON.stringify((await stored('docs', a))[2]).includes('2'),
    );
    await expect(coordinator.execute(id, lock('docs', b), me)).rejects.toMatchObject(abortedFor('conflict'));
  });

  test('a locking read at QUORUM sees a write that a majority has and its own node lacks', async () => {
    const a = newKey();
    await sql(1, `insert into docs values ($1, '[1,2,3]', '{"n": 1}')`, [a]);
    await eventually('all nodes have the row', async () => (await stored('docs', a)).flat().length === 3);
    // Now n1 is like a node that has not received the write yet.
    await sql(
      0,
      `set local pgquorum.apply = 'on';
      delete from docs where id = '${a}'; delete from pgquorum.version_docs where id = '${a}'`,
    );
    const add = { op: 'patch', collection: 'docs', id: a, metadata: { m: 2 } };
    const { id } = coordinator.begin({ ...me, consistency: 'quorum' });
    expect((await coordinator.execute(id, lock('docs', a), me)).vectors).toMatchObject([
      { metadata: { n: 1 } },
    ]);
    await coordinator.execute(id, add, me);
    expect(await coordinator.commit(id, me)).toMatchObject({ nodes: ['n1'] });
  });

  test('a change of the nodes that waits for a transaction does not stop its reads', async () => {
    const { id } = coordinator.begin({ ...me, consistency: 'quorum' });
    await coordinator.execute(id, lock('docs', newKey()), me);
    const changer = new pg.Client(cluster.gateway.nodes[0]!.url);
    await changer.connect();
    const changing = changer.query('begin; lock table pgquorum.member_lock in exclusive mode; commit');
    try {
      const waits = `select from pg_locks where relation = 'pgquorum.member_lock'::regclass and not granted`;
      await eventually('the change waits', async () => (await sql(0, waits)).length > 0);
      const soon = { ...me, timeoutMs: 20_000 };
      expect(await coordinator.execute(id, lock('docs', newKey()), soon)).toMatchObject({ count: 0 });
    } finally {
      await coordinator.rollback(id, me);
      await changing;
      await changer.end();
    }
  });

  test('a delete by filter that has waited also deletes the rows that were added meanwhile', async () => {
    const doc = newKey();
    const a = newKey();
    const b = newKey();
    await coordinator.run([upsert('docs', [a], { doc })], me);
    const clear = { op: 'delete', collection: 'docs', filter: { doc } };
    const { id } = coordinator.begin(me);
    await coordinator.execute(id, clear, me);
    const second = coordinator.run([clear], me);
    await waitsForLock(0);
    await coordinator.execute(id, upsert('docs', [b], { doc }), me);
    await coordinator.commit(id, me);
    expect((await second).results).toMatchObject([{ written: [{ id: b }] }]);
  });

  test('a whole transaction with an idempotency key is done once, also by requests at the same time', async () => {
    const a = newKey();
    await coordinator.run([upsert('counted', [a])], me);
    const add = { op: 'patch', collection: 'counted', id: a, crdt: { views: { increment: 1 } } };
    const keyed = { ...all, idempotencyKey: a };
    const answers = await Promise.all([1, 2, 3].map(() => coordinator.run([add, add], keyed)));
    expect(answers).toEqual(Array(3).fill(answers[0]));
    const { results } = await coordinator.run([{ op: 'get', collection: 'counted', ids: [a] }], me);
    expect(results[0]!.vectors![0]!.crdt).toEqual({ views: 2 });
    await expect(coordinator.run([add], keyed)).rejects.toMatchObject({ code: 'idempotency_key_reused' });
  });

  test('a repeated delete by filter that found nothing at first leaves later rows alone', async () => {
    const a = newKey();
    const clear = () =>
      coordinator.run([{ op: 'delete', collection: 'docs', filter: { a } }], { ...me, idempotencyKey: a });
    await clear();
    await coordinator.run([upsert('docs', [a], { a })], me);
    expect((await clear()).results).toEqual([{ count: 0, written: [] }]);
  });

  test('a second transaction that commits with the same idempotency key is rolled back', async () => {
    const a = newKey();
    const ids = [1, 2].map(() => coordinator.begin(me).id);
    for (const [n, id] of ids.entries()) {
      await coordinator.execute(id, upsert('docs', [a], { n }), me);
      expect(await coordinator.commit(id, { ...me, idempotencyKey: a })).toMatchObject({ id: ids[0] });
    }
    expect(await coordinator.commit(ids[1]!, me)).toMatchObject({ id: ids[0], nodes: ['n1'] });
    expect((await stored('docs', a))[0]).toEqual([{ n: 0 }]);
  });

  test('a whole transaction that only reads stores nothing for its idempotency key', async () => {
    const a = newKey();
    await coordinator.run([upsert('docs', [a])], me);
    const operations = [{ op: 'get', collection: 'docs', ids: [a] }];
    const { id } = await coordinator.run(operations, { ...me, idempotencyKey: a });
    const marker = `select from pgquorum.transaction_marker where id = $1
      union all select from pgquorum.request_record where name = $1::text`;
    expect(await sql(0, marker, [id.split('.')[0]])).toEqual([]);
  });
});

describe('with two phases', () => {
  test('the rows of a transaction have one timestamp on all its nodes', async () => {
    const { results } = await coordinator.run([upsert('parts', [keyOn(0), keyOn(1), keyOn(2)])], me);
    const times = results![0]!.written!.map(({ version }) => version.hlc);
    expect(times).toEqual(Array(3).fill(times[0]));
  });

  test('all parts commit, the log has the decision, and another process repeats the commit', async () => {
    const a = keyOn(1);
    const b = keyOn(2);
    const { id } = coordinator.begin(all);
    await coordinator.execute(id, upsert('parts', [a, b]), me);
    await coordinator.execute(id, upsert('docs', [a]), me);
    const answer = await coordinator.commit(id, me);
    expect(answer).toMatchObject({ consistency: 'all', nodes: ['n1', 'n2', 'n3'] });
    expect(await stored('parts', a, b)).toEqual([[], [{}], [{}]]);
    expect(await stored('docs', a)).toEqual([[{}], [{}], [{}]]);
    const parts = `select from pgquorum.transaction_part where id = $1`;
    await eventually(
      'a node has the write set',
      async () => (await sql(0, parts, [id.split('.')[0]])).length === 3,
    );
    const other = await open();
    expect(await other.commit(id, me)).toEqual(answer);
    await expect(other.rollback(id, me)).rejects.toMatchObject({ code: 'transaction_committed' });
  });

  test('the log keeps the rows of a commit as long as fewer than half of the replicas have them', async () => {
    const commit = async (...more: object[]) =>
      (await coordinator.run([...more, upsert('parts', [keyOn(0), keyOn(1)])], { ...me, consistency: 'one' }))
        .id;
    const decision = 'pgquorum.transaction_decision d where starts_with($1, d.id::text)';
    const isFinished = async (id: string) =>
      (await sql(0, `select from ${decision} and is_finished`, [id])).length === 1;
    const key = newKey();
    const users = cluster.nodes
      .slice(1)
      .map(({ superUrl: connectionString }) => new pg.Client({ connectionString }));
    let id: string;
    try {
      for (const user of users) {
        await user.connect();
        await user.query(`begin; insert into docs (id, embedding) values ('${key}', '[0,0,1]')`);
      }
      id = await commit(upsert('docs', [key]));
      const age = `update ${decision.replace('where', `set stored_at = now() - interval '1 hour' where`)} returning 1`;
      for (const place of [0, 1, 2])
        await eventually('the node has the decision', async () => (await sql(place, age, [id])).length === 1);
      // When a later transaction is finished, the replicator must have checked the first one too.
      const later = await commit();
      await eventually('the later transaction is finished', () => isFinished(later));
      expect(await isFinished(id)).toBe(false);
    } finally {
      await Promise.all(users.map((user) => user.end()));
    }
    await eventually('the transaction is finished', () => isFinished(id));
  });

  test('a node that is only read needs no second phase', async () => {
    const operations = [lock('parts', keyOn(0)), upsert('parts', [keyOn(1)])];
    expect(await coordinator.run(operations, me)).toMatchObject({ nodes: ['n2'] });
  });

  test('a whole transaction without locks runs on a node that holds all of it', async () => {
    const a = keyOn(2);
    expect(await coordinator.run([upsert('docs', [a]), upsert('parts', [a])], me)).toMatchObject({
      nodes: ['n3'],
    });
  });

  test('if one node cannot prepare, the others roll back', async () => {
    const a = keyOn(0);
    const b = keyOn(1);
    await sql(
      1,
      `create function refuse() returns trigger language plpgsql as $$ begin raise exception 'no'; end $$;
       create constraint trigger refuse after insert on pgquorum.transaction_marker deferrable initially deferred
         for each row execute function refuse()`,
    );
    await expect(coordinator.run([upsert('parts', [a, b])], me)).rejects.toMatchObject({
      code: 'constraint_violated',
    });
    await sql(1, 'drop function refuse cascade');
    expect(await stored('parts', a, b)).toEqual([[], [], []]);
  });

  test('a process that was told that the transaction has not committed can rely on that', async () => {
    const a = keyOn(0);
    const b = keyOn(1);
    const { id } = coordinator.begin(me);
    await coordinator.execute(id, upsert('parts', [a, b]), me);
    await expect((await open()).commit(id, me)).rejects.toMatchObject(abortedFor('ended'));
    await expect(coordinator.commit(id, me)).rejects.toMatchObject({ code: 'transaction_aborted' });
    expect(await stored('parts', a, b)).toEqual([[], [], []]);
  });

  test('if the log has aborted the transaction first, its prepared parts are rolled back', async () => {
    const a = keyOn(0);
    const b = keyOn(1);
    const { id } = coordinator.begin(me);
    await coordinator.execute(id, upsert('parts', [a, b]), me);
    await using store = new TopologyStore(cluster.addresses());
    const abort = { kind: 'abort-transaction', id: parseTransactionId(id).uuid, reason: 'a test' } as const;
    await store.decideTransaction(abort);
    await expect(coordinator.commit(id, me)).rejects.toMatchObject({
      ...abortedFor('node'),
      detail: expect.stringContaining('the cluster has aborted the transaction: a test'),
    });
    expect(await stored('parts', a, b)).toEqual([[], [], []]);
  });

  test('a deadlock between nodes ends with an error that says retry', async () => {
    const impatient = await open({ PGQUORUM_TRANSACTION_LOCK_TIMEOUT_MS: '300' });
    const a = keyOn(0);
    const b = keyOn(1);
    const first = coordinator.begin(me).id;
    const second = impatient.begin(me).id;
    await coordinator.execute(first, upsert('parts', [a]), me);
    await impatient.execute(second, upsert('parts', [b]), me);
    const waiting = coordinator.execute(first, upsert('parts', [b]), me);
    await waitsForLock(1);
    await expect(impatient.execute(second, upsert('parts', [a]), me)).rejects.toMatchObject({
      ...abortedFor('lock_timeout'),
      detail: expect.stringContaining('retry'),
    });
    await waiting;
    expect(await coordinator.commit(first, me)).toMatchObject({ nodes: ['n1', 'n2'] });
  });
});

describe('limits', () => {
  test('a transaction that stays open too long is rolled back, even while it waits', async () => {
    const a = newKey();
    const holder = coordinator.begin(me).id;
    await coordinator.execute(holder, lock('docs', a), me);
    const { id } = coordinator.begin({ ...me, timeoutMs: 300 });
    await expect(coordinator.execute(id, lock('docs', a), me)).rejects.toMatchObject(abortedFor('timeout'));
    await expect(coordinator.commit(id, me)).rejects.toMatchObject(abortedFor('timeout'));
    await coordinator.rollback(holder, me);
    await coordinator.rollback(holder, me);
  });

  test('callers have a limited number of transactions, and cannot use those of others', async () => {
    const limited = await open({
      PGQUORUM_OPEN_TRANSACTIONS_MAX: '2',
      PGQUORUM_WHOLE_TRANSACTION_BYTES_MAX: '65536',
    });
    const { id } = limited.begin(me);
    const tooMany = expect.objectContaining({ code: 'too_many_transactions' });
    expect(() => limited.begin(me)).toThrow(tooMany);
    limited.begin({ principal: 'you' });
    expect(() => limited.begin({ principal: 'third' })).toThrow(tooMany);
    await expect(limited.commit(id, { principal: 'you' })).rejects.toMatchObject({
      code: 'transaction_not_found',
    });
    const many = upsert('docs', Array.from({ length: 400 }, newKey));
    await expect(limited.execute(id, many, me)).rejects.toMatchObject({ code: 'transaction_too_large' });
    limited.begin(me);
  });

  test('another caller who knows the uuid can neither end a transaction nor read its outcome', async () => {
    const { id } = coordinator.begin(me);
    await coordinator.execute(id, upsert('docs', [newKey()]), me);
    const ask = (known: string) =>
      coordinator.commit(known, { principal: 'you' }).catch((cause: unknown) => cause);
    const before = await ask(`${id.split('.')[0]}.${'0'.repeat(16)}`);
    const own = await coordinator.commit(id, me).catch((cause: unknown) => cause);
    const refused = { code: 'transaction_not_found' };
    expect([before, own, await ask(id)]).toMatchObject([refused, { nodes: ['n1'] }, refused]);
  });

  /** By how many megabytes the heap grows if `work` runs 10 times. A leak keeps 4 MB each time. */
  async function keptMb(work: () => Promise<unknown>): Promise<number> {
    const used = (): number => {
      collectGarbage();
      return process.memoryUsage().heapUsed / 2 ** 20;
    };
    await work();
    const before = used();
    for (let count = 0; count < 10; count++) await work();
    return used() - before;
  }

  test('an aborted transaction does not keep its request in memory', async () => {
    const fail = async () => {
      const operation = { op: 'wrong', numbers: Array.from({ length: 500_000 }, Math.random) };
      const failed = coordinator.execute(coordinator.begin(me).id, operation, me);
      await expect(failed).rejects.toMatchObject({ code: 'invalid_request' });
    };
    expect(await keptMb(fail)).toBeLessThan(20);
  });

  test('a transaction that repeats an idempotency key does not keep the first answer in memory', async () => {
    // At QUORUM, each repeat of the large answer would cost several times as much.
    const one = { ...me, consistency: 'one' } as const;
    const keyed = { ...one, idempotencyKey: newKey() };
    const { id } = coordinator.begin(one);
    await coordinator.execute(id, upsert('docs', [newKey()]), me);
    await coordinator.commit(id, keyed);
    // Grows the stored answer by 4 MB, as if the transaction had written many keys.
    const grow = `with gone as (delete from pgquorum.request_record where kind = 'commit' and name = $1 returning *)
      insert into pgquorum.request_record (request, kind, name, body_hash, content, applied)
      select request, kind, name || ' grown', body_hash,
        (content::jsonb || jsonb_build_object('more', repeat('x', 4000000)))::text, true from gone returning name`;
    for (const place of [0, 1, 2])
      await eventually(
        'the record has grown',
        async () => (await sql(place, grow, [id.split('.')[0]])).length > 0,
      );
    expect(await keptMb(() => coordinator.commit(coordinator.begin(one).id, keyed))).toBeLessThan(20);
  });
});

test('the hints of errors that leave a commit open say to repeat only the commit', () => {
  for (const code of ['write_outcome_unknown', 'consistency_not_met'] as const)
    expect(errorCodes[code].hint).toContain('repeat only its commit');
});

test('no prepared transaction, open transaction or lock is left', async () => {
  const left = `select gid as what from pg_prepared_xacts where database = current_database()
    union all select query from pg_stat_activity where datname = current_database()
      and application_name like 'pgquorum transaction%' and state <> 'idle'
    union all select key from pgquorum.key_lock`;
  for (const place of [0, 1, 2])
    await eventually('all has ended', async () => (await sql(place, left)).length === 0);
});
