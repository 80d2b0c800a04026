/**
 * Upserts and deletes that wait for one node at the same time share a transaction. Whatever happens to one of them must
 * leave the others committed.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { randomBytes, randomUUID } from 'node:crypto';
import type { Node } from '#core/nodes/node.pg.ts';
import { Nodes } from '#core/nodes/nodes.pg.ts';
import { readCollection, type CollectionRow } from '#core/tables/catalog.pg.ts';
import { embeddingBytes } from '#core/quorum/writes/embedding.ts';
import { GroupCommit, type GroupWrite } from '#core/quorum/writes/group-commit.ts';
import { upsertRows, deleteRows } from '#core/quorum/writes/row-writes.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { keyedRequestId } from '#core/model/versioning/request-id.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import type { ExpectedTopology } from '#core/quorum/replica/expected-topology.ts';
import type { Replica } from '#core/quorum/replica/port.ts';
import { ReplicaStates } from '#core/quorum/replica/postgres/replica-states.pg.ts';
import { PostgresReplica } from '#core/quorum/replica/postgres/replica.pg.ts';
import type { KeyItem, NodeOutcome, RequestIdentity } from '#core/quorum/replica/writes.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

let cluster: Cluster;
let node: Node;
let docs: CollectionRow;
let replica: Replica;
let nodes: Nodes;
const groups = new GroupCommit();

beforeAll(async () => {
  cluster = await startCluster({ count: 1, started: 'nodes' });
  await cluster.create('docs');
  await cluster.query(
    0,
    `alter table docs add constraint kind check (metadata ->> 'do' is distinct from 'violate')`,
  );
  await cluster.query(
    0,
    `create function act() returns trigger language plpgsql as $$ begin
      if new.metadata ->> 'do' = 'raise' then raise exception 'no'; end if;
      if new.metadata ->> 'do' = 'sleep' then perform pg_sleep(60); end if;
      if new.metadata ->> 'do' = 'overflow' then raise exception 'no' using errcode = '53200'; end if;
      if new.metadata ->> 'do' = 'refuse to wait' then raise exception 'no' using errcode = '55P03'; end if;
      if new.metadata ->> 'do' = 'skip' then return null; end if;
      if new.metadata ->> 'do' = 'rename' then new.id := upper(new.id); end if;
      return new;
    end $$`,
  );
  await cluster.query(0, 'create trigger act before insert on docs for each row execute function act()');
  docs = (await readCollection(await cluster.session(0), 'docs'))!;
  nodes = new Nodes(cluster.numbered, { poolMax: 10, application: 'test' });
  node = nodes.all[0]!;
  const logger = createLogger({ app: 'test', level: 'silent' });
  replica = new PostgresReplica(node, new ReplicaStates({ nodes, sessionsMax: 1, logger }));
});

afterAll(async () => {
  await nodes.close();
  await cluster[Symbol.asyncDispose]();
});

interface Options {
  readonly metadata?: object;
  readonly embedding?: readonly number[];
  readonly timeoutMs?: number;
  readonly signal?: AbortSignal;
  readonly expected?: readonly ExpectedTopology[];
  readonly request?: RequestIdentity;
  readonly collection?: CollectionRow;
}

const keyItem = (id: string): KeyItem => ({ id, shard: shardOf(id, docs.definition) });

function send<T extends KeyItem>(
  write: GroupWrite<T, NodeOutcome>,
  item: T,
  options: Options,
): Promise<NodeOutcome> {
  return groups.commit(replica, {
    write,
    collection: options.collection ?? docs,
    part: { request: options.request ?? { id: randomUUID(), bodyHash: null }, items: [item] },
    expected: options.expected ?? [],
    deadline: deadlineIn(options.timeoutMs ?? 30_000, options.signal),
    progress: { commitSent: false },
  });
}

function upsert(id: string, options: Options = {}): Promise<NodeOutcome> {
  const { embedding = [1, 2, 3], metadata = {} } = options;
  const shape = { ...docs.definition, dimension: embedding.length };
  const item = { embedding: embeddingBytes(embedding, shape), metadata: JSON.stringify(metadata) };
  return send(upsertRows, { ...keyItem(id), ...item }, options);
}

const remove = (id: string): Promise<NodeOutcome> => send(deleteRows, keyItem(id), {});

const transactionsOf = async (ids: readonly string[]): Promise<number> =>
  (
    await cluster.query<{ count: number }>(
      0,
      'select count(distinct v.xmin::text)::int as count from pgquorum.version_docs v where v.id = any($1)',
      [ids],
    )
  )[0]!.count;

const idsOf = (prefix: string, count: number): string[] =>
  Array.from({ length: count }, (_, at) => `${prefix} ${at}`);

test('requests that come at the same time share a transaction, and each key has its own request', async () => {
  const ids = idsOf('together', 20);
  const requests = ids.map((id): RequestIdentity => ({ id: keyedRequestId(randomBytes(16)), bodyHash: id }));
  const outcomes = await Promise.all(ids.map((id, at) => upsert(id, { request: requests[at]! })));
  for (const [at, id] of ids.entries())
    expect(outcomes[at]!.written.get(id)).toMatchObject({ id, own: true });
  expect(await transactionsOf(ids)).toBe(1);
  const named = await cluster.query<{ id: string; request: string }>(
    0,
    'select v.id, v.request::text as request from pgquorum.version_docs v where v.id = any($1)',
    [ids],
  );
  expect(new Map(named.map(({ id, request }) => [id, request]))).toEqual(
    new Map(ids.map((id, at) => [id, requests[at]!.id])),
  );
  // A repeated request finds its earlier write, also when it shares a transaction with another request.
  const [repeated, other] = await Promise.all([
    upsert(ids[3]!, { request: requests[3]! }),
    upsert('together too'),
  ]);
  expect(repeated.recorded.get(ids[3]!)).toMatchObject({
    counter: outcomes[3]!.written.get(ids[3]!)!.counter,
  });
  expect(other.written.has('together too')).toBe(true);
});

const failures: Readonly<
  Record<string, { readonly options: Options; readonly reason: object; readonly isCancelled?: true }>
> = {
  'violates a constraint': { options: { metadata: { do: 'violate' } }, reason: { code: '23514' } },
  'has another dimension than the table': { options: { embedding: [1, 2] }, reason: { code: '22000' } },
  'makes a trigger raise an error': { options: { metadata: { do: 'raise' } }, reason: { code: 'P0001' } },
  'needs too much memory': { options: { metadata: { do: 'overflow' } }, reason: { code: '53200' } },
  'has a trigger that does not wait for locks': {
    options: { metadata: { do: 'refuse to wait' } },
    reason: { code: '55P03' },
  },
  'is skipped by a trigger': {
    options: { metadata: { do: 'skip' } },
    reason: { code: 'constraint_violated' },
  },
  'gets another key from a trigger': {
    options: { metadata: { do: 'rename' } },
    reason: { code: 'constraint_violated' },
  },
  'waits for a locked row': { options: { timeoutMs: 1000 }, reason: { code: 'timeout' } },
  'has too little time': {
    options: { metadata: { do: 'sleep' }, timeoutMs: 500 },
    reason: { code: 'timeout' },
  },
  'was cancelled by its caller': {
    options: { metadata: { do: 'sleep' } },
    reason: { code: 'timeout' },
    isCancelled: true,
  },
  'expects other nodes': {
    options: { expected: [{ kind: 'members', collection: 'docs', names: ['n1', 'unknown'] }] },
    reason: { code: 'PQ020' },
  },
};

test.each(Object.keys(failures))('a request that %s leaves its neighbours committed', async (name) => {
  const { options, reason, isCancelled } = failures[name]!;
  const before = idsOf(`before, ${name}`, 3);
  const after = idsOf(`after, ${name}`, 3);
  const bad = `bad, ${name}`;
  const holder = await cluster.session(0);
  if (name === 'waits for a locked row') {
    await upsert(bad);
    await holder.query('begin');
    await holder.query('select from docs where id = $1 for update', [bad]);
  }
  const caller = new AbortController();
  const neighbours = before.map((id) => upsert(id));
  const failing = upsert(bad, { ...options, signal: caller.signal });
  neighbours.push(...after.map((id) => upsert(id)));
  if (isCancelled) setImmediate(() => caller.abort()); // when the group has begun
  await expect(failing).rejects.toMatchObject(reason);
  const outcomes = await Promise.all(neighbours);
  await holder.query('rollback');
  for (const [at, id] of [...before, ...after].entries()) expect(outcomes[at]!.written.has(id)).toBe(true);
  expect(await cluster.query(0, 'select from docs where id = any($1)', [[...before, ...after]])).toHaveLength(
    6,
  );
});

const waitingForLocks = (count: number) =>
  eventually('writes wait for locks', async () => {
    const waiting = `select from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'`;
    return (await cluster.query(0, waiting)).length >= count;
  });

test('more locked rows than there are sessions hold up only their own requests', async () => {
  const ids = idsOf('locked', 13);
  await Promise.all(ids.map((id) => upsert(id)));
  const holder = await cluster.session(0);
  await holder.query('begin');
  await holder.query('select from docs where id = any($1) for update', [ids]);
  const waiting = ids.slice(1).map((id) => upsert(id, { timeoutMs: 120_000 }));
  await waitingForLocks(3);
  // The writes of the free rows share a transaction with one more write of a locked row.
  waiting.push(upsert(ids[0]!, { timeoutMs: 120_000 }));
  const free = await Promise.allSettled(idsOf('free', 3).map((id) => upsert(id)));
  await holder.query('rollback');
  const all = [...free, ...(await Promise.allSettled(waiting))];
  expect(all.filter(({ status }) => status === 'rejected')).toEqual([]);
});

test('locked tables do not keep the sessions that another collection needs', async () => {
  const holder = await cluster.session(0);
  const locked: CollectionRow[] = [];
  for (const name of ['first', 'second', 'third']) {
    await cluster.create(name);
    locked.push((await readCollection(holder, name))!);
  }
  await holder.query('begin; lock table first, second, third');
  const waiting = locked.flatMap((collection) =>
    idsOf('waits', 6).map((id) => upsert(id, { collection, timeoutMs: 120_000 })),
  );
  const [free, ...refused] = await Promise.allSettled([upsert('beside locked tables'), ...waiting]);
  await holder.query('rollback');
  expect(free).toMatchObject({ status: 'fulfilled' });
  expect(refused).toMatchObject(waiting.map(() => ({ reason: { code: 'table_busy' } })));
});

test('requests for one key keep their order, in transactions of their own', async () => {
  const outcomes = await Promise.all([
    upsert('one', { metadata: { n: 1 } }),
    upsert('one', { metadata: { n: 2 } }),
    remove('one'),
    upsert('one', { metadata: { n: 3 } }),
    upsert('one', { metadata: { n: 4 } }),
  ]);
  const counters = outcomes.flatMap(({ written }) => written.get('one')?.counter ?? []).map(Number);
  expect(counters).toHaveLength(5);
  expect(counters).toEqual(counters.toSorted((a, b) => a - b));
  expect(await cluster.query(0, `select metadata from docs where id = 'one'`)).toEqual([
    { metadata: { n: 4 } },
  ]);
});

test('a delete tells what it deleted, also if some of the keys have no row', async () => {
  const ids = idsOf('deleted', 4);
  await Promise.all(ids.map((id) => upsert(id)));
  const outcomes = await Promise.all([...ids, 'never written'].map((id) => remove(id)));
  for (const [at, id] of ids.entries())
    expect(outcomes[at]!.written.get(id)).toMatchObject({ deleted: true });
  expect(outcomes[4]!.written.has('never written')).toBe(false);
});
