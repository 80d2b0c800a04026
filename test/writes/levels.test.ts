/** Writes at QUORUM and ALL. No replicator runs, so everything on the other nodes was sent there by the gateway. */
import type pg from 'pg';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { confirming } from '../identity/confirming.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { failure, GrpcClient } from '../support/grpc-client.ts';

interface Version {
  readonly text: string;
}
interface Result {
  readonly id: string;
  readonly version: Version;
  readonly coordinator: string;
  readonly acks: string[];
  readonly reached?: string;
  readonly error?: { code: string; receipt?: Receipt };
}
interface Receipt {
  readonly id: string;
  readonly version: Version;
  readonly acks: string[];
  readonly required: number;
  readonly stands: boolean;
  readonly retrySafe: boolean;
}
interface WriteBody {
  readonly results: Result[];
  readonly consistency: string;
  readonly code?: string;
  readonly receipt?: Receipt;
}

const names = ['n1', 'n2', 'n3'];
let cluster: Cluster;
let gateway: TestGateway;

beforeAll(async () => {
  cluster = await startCluster({ servers: true, started: 'gateways' });
  ({ gateway } = cluster);
  for (const [name, extra] of [
    ['docs', {}],
    ['spread', { replicationFactor: 2, shards: 8 }],
    ['every', { consistency: 'all' }],
  ] as const)
    expect(
      (
        await gateway.send('PUT', `/v1/collections/${name}`, {
          body: { dimension: 3, ...extra },
        })
      ).status,
    ).toBe(201);
});

afterAll(() => cluster?.[Symbol.asyncDispose]());

async function write(
  path: string,
  body: unknown,
  { method = 'POST', key }: { method?: string; key?: string } = {},
): Promise<{ status: number; body: WriteBody & Result }> {
  const answer = await gateway.send(method, `/v1/collections/${path}`, {
    body,
    headers: key === undefined ? {} : { 'idempotency-key': key },
  });
  return { status: answer.status, body: answer.body as WriteBody & Result };
}

const isUncommitted = (code: string | undefined): boolean =>
  code === 'timeout' || code === 'write_outcome_unknown';

/** Repeats a write with a short time limit until its coordinator has committed it in that time. */
const committed: typeof write = (...args) =>
  eventually('the coordinator commits in time', async () => {
    const answer = await write(...args);
    const codes = [answer.body.code, ...(answer.body.results ?? []).map(({ error }) => error?.code)];
    return !codes.some(isUncommitted) && answer;
  });

const vectors = (...ids: string[]) => ({
  vectors: ids.map((id) => ({ id, embedding: [1, 2, 3], metadata: { of: id } })),
});

/** The version of a key on each node that has one. */
async function versions(collection: string, id: string): Promise<Record<string, string>> {
  const found: Record<string, string> = {};
  for (const [place, name] of names.entries()) {
    const [row] = await cluster.query<{ text: string }>(
      place,
      `select v.origin || '.' || v.counter || case when v.deleted then ' deleted' else '' end || case
        when v.deleted = exists (select from public.${collection} t where t.id = v.id) then ' wrong' else ''
        end as text from pgquorum.version_${collection} v where v.id = $1`,
      [id],
    );
    if (row !== undefined) found[name] = row.text;
  }
  return found;
}

/** Locks a row on these nodes while `work` runs, so that no other transaction can write it. */
async function locked<T>(places: readonly number[], id: string, work: () => Promise<T>): Promise<T> {
  const holders = await Promise.all(
    places.map(async (place) => {
      const client = await cluster.session(place);
      await client.query('begin');
      await client.query('select from docs where id = $1 for update', [id]);
      return client;
    }),
  );
  try {
    return await work();
  } finally {
    await Promise.all(holders.map((client: pg.Client) => client.query('rollback')));
  }
}

test('a write that names no level is at QUORUM: two of three nodes have it when it is acknowledged', async () => {
  const { status, body } = await write('docs/vectors', vectors('a', 'b'));
  expect(status).toBe(200);
  expect(body.consistency).toBe('quorum');
  for (const result of body.results) {
    expect(result.acks.length).toBeGreaterThanOrEqual(2);
    expect(result.acks).toContain(result.coordinator);
    const held = await versions('docs', result.id);
    for (const name of result.acks) expect(held[name]).toBe(result.version.text);
  }
});

test('the rows that one request has committed together reach each replica in one transaction', async () => {
  const ids = Array.from({ length: 20 }, (_, at) => `together ${at}`);
  const { body } = await write('docs/vectors?consistency=all', vectors(...ids));
  for (const together of Map.groupBy(body.results, ({ coordinator }) => coordinator).values())
    for (const place of names.keys()) {
      const sql = 'select distinct xmin::text from docs where id = any($1)';
      expect(await cluster.query(place, sql, [together.map(({ id }) => id)])).toHaveLength(1);
    }
  const text = (await gateway.send('GET', '/metrics')).body as string;
  expect(text).toMatch(/^pgquorum_row_by_row_changes_total\{target="n\d",reason="delivery",.*\} [1-9]/m);
});

test('at ALL every node has it, at ONE its coordinator alone', async () => {
  const all = await write('docs/vectors?consistency=all', vectors('c'));
  expect(all).toMatchObject({ status: 200, body: { consistency: 'all' } });
  const [result] = all.body.results;
  expect(result!.acks.toSorted()).toEqual(names);
  expect(await versions('docs', 'c')).toEqual(
    Object.fromEntries(names.map((name) => [name, result!.version.text])),
  );
  const one = await write('docs/vectors?consistency=one', vectors('d'));
  expect(one.body).toMatchObject({
    consistency: 'one',
    results: [{ acks: [one.body.results[0]!.coordinator] }],
  });
  expect(Object.keys(await versions('docs', 'd'))).toEqual(one.body.results[0]!.acks);
});

test('a collection may have a level of its own, which a request overrides', async () => {
  expect((await write('every/vectors', vectors('a'))).body.consistency).toBe('all');
  expect((await write('every/vectors?consistency=one', vectors('a'))).body.consistency).toBe('one');
  const changed = await gateway.send('PATCH', '/v1/collections/every', { body: { consistency: 'one' } });
  expect(changed).toMatchObject({ status: 200, body: { definition: { consistency: 'one' } } });
  await eventually(
    'the level of the collection is used',
    async () => (await write('every/vectors', vectors('b'))).body.consistency === 'one',
  );
});

test('patches and deletes reach the others too', async () => {
  await write('docs/vectors?consistency=all', vectors('e'));
  const patched = await write(
    'docs/vectors/e?consistency=all',
    { metadata: { more: 1 } },
    { method: 'PATCH' },
  );
  expect(patched).toMatchObject({ status: 200, body: { consistency: 'all' } });
  expect(patched.body.acks.toSorted()).toEqual(names);
  expect(new Set(Object.values(await versions('docs', 'e')))).toEqual(new Set([patched.body.version.text]));
  for (const place of names.keys())
    expect(await cluster.query(place, `select metadata from docs where id = 'e'`)).toEqual([
      { metadata: { of: 'e', more: 1 } },
    ]);
  const removed = await write('docs/vectors/e?consistency=all', undefined, { method: 'DELETE' });
  expect(removed).toMatchObject({ status: 200, body: { consistency: 'all' } });
  expect(new Set(Object.values(await versions('docs', 'e')))).toEqual(
    new Set([`${removed.body.version.text} deleted`]),
  );
});

test('too few in time: a receipt, and the same request again is safe', async () => {
  await write('docs/vectors?consistency=all', vectors('f'));
  const home = (await write('docs/vectors?consistency=one', vectors('f'))).body.results[0]!.coordinator;
  const others = [0, 1, 2].filter((place) => names[place] !== home);
  const key = 'again';
  // The lock must last until both requests have ended. A request that still waits when the lock is released would
  // succeed.
  const [failed, degraded] = await locked(others, 'f', async () => [
    await committed('docs/vectors?timeoutMs=700', vectors('f'), { key }),
    await committed('docs/vectors?timeoutMs=700&onTimeout=degrade', vectors('f'), { key }),
  ]);
  expect(failed).toMatchObject({
    status: 504,
    body: {
      code: 'consistency_not_met',
      receipt: { id: 'f', acks: [home], required: 2, stands: true, retrySafe: true },
    },
  });
  const { version } = failed!.body.receipt!;
  expect((await versions('docs', 'f'))[home]).toBe(version.text);
  expect(degraded).toMatchObject({
    status: 200,
    body: {
      consistency: 'one',
      results: [{ reached: 'one', acks: [home], version: { text: version.text } }],
    },
  });
  const again = await write('docs/vectors', vectors('f'), { key });
  expect(again).toMatchObject({
    status: 200,
    body: { consistency: 'quorum', results: [{ version: { text: version.text } }] },
  });
  expect(again.body.results[0]!.acks.length).toBeGreaterThanOrEqual(2);
  const held = await versions('docs', 'f');
  for (const name of again.body.results[0]!.acks) expect(held[name]).toBe(version.text);
});

test('a batch says of each item who has it, and a locked row holds up those that were committed with it', async () => {
  const ids = Array.from({ length: 20 }, (_, at) => `g${at}`);
  const home = (await write('docs/vectors?consistency=all', vectors(...ids))).body.results[0]!.coordinator;
  const others = [0, 1, 2].filter((place) => names[place] !== home);
  const { body } = await locked(others, 'g0', () =>
    committed('docs/vectors?timeoutMs=1500', vectors(...ids)),
  );
  const error = { code: 'consistency_not_met', receipt: { acks: [home], required: 2 } };
  expect(body.results).toMatchObject(ids.map((id) => ({ id, error })));
});

test('what another node wrote meanwhile is not lost to it: it is a conflict there', async () => {
  const id = 'torn';
  const { coordinator } = (await write('docs/vectors?consistency=all', vectors(id))).body.results[0]!;
  const other = [0, 1, 2].find((place) => names[place] !== coordinator)!;
  await cluster.query(other, `update docs set metadata = '{"by": "hand"}' where id = $1`, [id]);
  expect((await write('docs/vectors?consistency=all', vectors(id))).status).toBe(200);
  const records = await cluster.query(
    other,
    `select c.state, c.loser_row ->> 'metadata' as lost from pgquorum.conflict c where c.key = $1`,
    [id],
  );
  expect(records).toEqual([{ state: 'open', lost: '{"by": "hand"}' }]);
});

test('with shards on two of three nodes the level is counted among those two', async () => {
  const { status, body } = await write(
    'spread/vectors?consistency=all',
    vectors(...Array.from({ length: 12 }, (_, at) => `k${at}`)),
  );
  expect(status).toBe(200);
  for (const result of body.results) {
    expect(result.acks).toHaveLength(2);
    const held = await versions('spread', result.id);
    expect(Object.keys(held).toSorted()).toEqual(result.acks.toSorted());
    expect(new Set(Object.values(held))).toEqual(new Set([result.version.text]));
  }
});

test('a node that knows of other members does not count', async () => {
  const strange = `insert into pgquorum.member (number, name, zone) values (900, 'stranger', 'z')`;
  for (const place of [1, 2]) await cluster.query(place, strange);
  try {
    const { status, body } = await write('docs/vectors?timeoutMs=1500', vectors('i'));
    expect(status).not.toBe(200);
    // The gateway retries until the deadline. The deadline may pass while an attempt waits for the answer to its
    // commit.
    expect(['consistency_not_met', 'stale_shard_map', 'timeout', 'write_outcome_unknown']).toContain(
      body.code,
    );
  } finally {
    for (const place of [1, 2]) await cluster.query(place, 'delete from pgquorum.member where number = 900');
  }
  expect((await write('docs/vectors', vectors('i'))).status).toBe(200);
});

/**
 * n3 is down, and one of the others does not accept the write. The error must still report what was committed, and not
 * the invalid vector in the same batch.
 */
async function fallShortOverGrpc(id: string): Promise<void> {
  const home = (await write('docs/vectors?consistency=one', vectors(id))).body.results[0]!.coordinator;
  using client = new GrpcClient(gateway.gateway.grpcPort);
  const request = { collection: 'docs', vectors: [{ id: 'bad', embedding: { values: [1] } }, { id }] };
  // The gateway keeps a fifth of the deadline for its answer. If the machine stalls for longer, the client's own timer
  // ends the call, without a receipt. A gateway that kept no time would lose that race in every try.
  const failed = await locked([home === 'n1' ? 1 : 0], id, () =>
    eventually('the gateway commits, and answers before the deadline', async () => {
      const found = await failure(client.call('Vectors', 'Upsert', request, 2000));
      return !isUncommitted(found.reason) && found;
    }),
  );
  expect(failed).toMatchObject({ status: 'DEADLINE_EXCEEDED', reason: 'consistency_not_met' });
  const [version] = await cluster.query(
    names.indexOf(home),
    `select origin || '.' || counter as text from pgquorum.version_docs where id = $1`,
    [id],
  );
  expect(failed.receipts).toMatchObject([{ id, acks: [home], required: 2, retrySafe: true, version }]);
}

test('with a node down QUORUM goes on and ALL is refused before anything is written', async () => {
  await write('docs/vectors?consistency=all', vectors('j'));
  await cluster.servers[2]!.kill9();
  await eventually(
    'the loss is noticed',
    async () => (await write('docs/vectors?consistency=all&timeoutMs=1000', vectors('j'))).status === 503,
  );
  const refused = await write('docs/vectors?consistency=all', vectors('never'));
  expect(refused).toMatchObject({ status: 503, body: { code: 'replicas_unavailable' } });
  for (const place of [0, 1])
    expect(await cluster.query(place, `select from docs where id = 'never'`)).toEqual([]);
  await fallShortOverGrpc('j');
  const { status, body } = await write('docs/vectors', vectors('j', 'k', 'l'));
  expect(status).toBe(200);
  for (const result of body.results) expect(result.acks.toSorted()).toEqual(['n1', 'n2']);
  await cluster.servers[1]!.kill9();
  await eventually(
    'the second loss is noticed',
    async () => (await write('docs/vectors?timeoutMs=1000', vectors('m'))).status === 503,
  );
  expect((await write('docs/vectors?consistency=one', vectors('m'))).status).toBe(200);
  for (const place of [1, 2]) await cluster.servers[place]!.start();
  const others = (name: string) => cluster.numbered.filter((node) => node.name !== name);
  await using stack = new AsyncDisposableStack();
  for (const node of cluster.numbered.slice(1)) stack.use(confirming(node, others(node.name)));
  await eventually(
    'they are used again',
    async () => (await write('docs/vectors?consistency=all&timeoutMs=2000', vectors('m'))).status === 200,
  );
});
