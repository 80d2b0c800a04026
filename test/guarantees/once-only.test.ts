/** A request with an idempotency key takes effect once, whichever nodes are down when it is repeated. */
import { afterAll, afterEach, beforeAll, expect, test } from '@jest/globals';
import { allOperations } from '#testing/operations.ts';
import { batchRows } from '#core/rows/changer.pg.ts';
import { query } from '#testing/query.pg.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { Answer, TestGateway } from '../support/gateway-fixture.ts';

let cluster: Cluster;
let gateway: TestGateway;

beforeAll(async () => {
  cluster = await startCluster({ servers: true, env: { PGQUORUM_FAILURE_TIMEOUT_MS: '2000' } });
  gateway = cluster.gateway;
  const conflicts = { strategy: 'crdt', crdt: { views: 'pn-counter' } };
  for (const [name, more] of Object.entries({ docs: {}, counted: { conflicts } }))
    await cluster.insist('PUT', `/v1/collections/${name}`, { dimension: 2, ...more });
  await cluster.everywhere(
    `create function skip() returns trigger language plpgsql as $$ begin return null; end $$;
       create trigger skip before update on docs for each row
         when (new.id like 'skipped%' and new.metadata = old.metadata) execute function skip()`,
  );
});
afterEach(() => Promise.all(cluster.servers.flatMap((node) => (node.isRunning ? [] : node.start()))));
afterAll(() => cluster?.[Symbol.asyncDispose]());

const docs = '/v1/collections/docs';
const row = (id: string, metadata: object) => ({ id, embedding: [1, 2], metadata });
const post = (path: string, body?: unknown, headers = {}) => gateway.send('POST', path, { body, headers });

/** Writes rows to all nodes, without an idempotency key. */
const put = (ids: readonly string[], metadata: object, collection = 'docs') =>
  eventually(
    'all nodes have the rows',
    async () => {
      const vectors = ids.map((id) => row(id, metadata));
      const answer = await post(`/v1/collections/${collection}/vectors?consistency=all`, { vectors });
      expect(answer).toMatchObject({ status: 200 });
      return true;
    },
    longWait,
  );

type Headers = Record<string, string>;

async function commit(operations: readonly object[], headers: Headers): Promise<Answer> {
  const { id } = (await post('/v1/transactions')).body as { id: string };
  for (const operation of operations) {
    const answer = await post(`/v1/transactions/${id}/execute`, operation);
    if (answer.status !== 200) return answer;
  }
  return post(`/v1/transactions/${id}/commit`, undefined, headers);
}

interface Case {
  /** Whether the row with the id of the case exists before the first try. After that try, the test always writes it. */
  readonly exists?: true;
  readonly before?: (id: string) => Promise<unknown>;
  readonly send: (id: string, headers: Headers) => Promise<Answer>;
  /** The HTTP status of the first try. Default: 200. */
  readonly status?: number;
}

const withAndWithoutRow = (name: string, send: Case['send'], status = 200): Record<string, Case> => ({
  [name]: { exists: true, send },
  [`${name}-nothing`]: { send, status },
});
const clear = (id: string) => ({ op: 'delete', collection: 'docs', filter: { id } });
const count = { crdt: { views: { increment: 1 } } };
const counter = (id: string) => put([id], {}, 'counted');
const upsert: Case['send'] = (id, headers) =>
  post(`${docs}/vectors`, { vectors: [row(id, { id })] }, headers);
const deleteWhere: Case['send'] = (id, headers) =>
  post(`${docs}/vectors/delete`, { filter: { id } }, headers);
const committedAs = new Map<string, string>();

/** The cases for each operation id of the API. */
const cases: Record<string, Record<string, Case>> = {
  upsertVectors: { upsert: { send: upsert }, skipped: { exists: true, send: upsert } },
  deleteVectors: {
    ...withAndWithoutRow('ids', (id, headers) => post(`${docs}/vectors/delete`, { ids: [id] }, headers), 404),
    ...withAndWithoutRow('filter', deleteWhere),
    job: {
      before: (id) =>
        put(
          Array.from({ length: batchRows + 1 }, (_, at) => `${id}-${at}`),
          { id },
        ),
      send: deleteWhere,
      status: 202,
    },
  },
  deleteVector: withAndWithoutRow(
    'delete',
    (id, headers) => gateway.send('DELETE', `${docs}/vectors/${id}`, { headers }),
    404,
  ),
  patchVector: {
    patch: {
      exists: true,
      send: (id, headers) =>
        gateway.send('PATCH', `${docs}/vectors/${id}`, { body: { metadata: { by: 'patch' } }, headers }),
    },
    increment: {
      before: counter,
      send: (id, headers) =>
        gateway.send('PATCH', `/v1/collections/counted/vectors/${id}`, { body: count, headers }),
    },
  },
  patchVectors: withAndWithoutRow('patch-where', (id, headers) =>
    post(`${docs}/vectors/patch`, { filter: { id }, metadata: { by: 'patch' } }, headers),
  ),
  importVectors: {
    import: {
      send: (id, headers) =>
        gateway.send('POST', `${docs}/import`, {
          raw: `${JSON.stringify(row(id, {}))}\n`,
          headers: { ...headers, 'content-type': 'application/x-ndjson' },
        }),
    },
  },
  commitTransaction: {
    ...withAndWithoutRow('commit', (id, headers) => commit([clear(id)], headers)),
    deposit: {
      before: counter,
      send: (id, headers) => commit([{ op: 'patch', collection: 'counted', id, ...count }], headers),
    },
    'same-transaction': {
      exists: true,
      send: async (id, headers) => {
        const first = committedAs.get(id);
        if (first !== undefined)
          return post(`/v1/transactions/${first}/commit?timeoutMs=3000`, undefined, headers);
        const answer = await commit([clear(id)], headers);
        committedAs.set(id, (answer.body as { id: string }).id);
        return answer;
      },
    },
  },
  runTransaction: withAndWithoutRow('run', (id, headers) =>
    post('/v1/transactions/run', { operations: [clear(id)] }, headers),
  ),
  acquireLease: {
    // A repeat that is not recognized gets `lease_held`. The epoch is not compared: a failover can end the lease.
    lease: { send: (id, headers) => post(`/v1/leases/${id}`, { holder: 'me', ttlMs: 600_000 }, headers) },
  },
};

test('each operation that takes an idempotency key has a case', () => {
  const keyed = allOperations.filter(
    ({ headers }) => headers !== undefined && 'Idempotency-Key' in headers.shape,
  );
  expect(Object.keys(cases).toSorted()).toEqual(keyed.map(({ id }) => id).toSorted());
});

/** The parts of an answer that must be the same when the request is repeated. */
function gist({ status, body }: Answer): unknown[] {
  const text = typeof body === 'string' ? body.trim().split('\n').at(-1)! : JSON.stringify(body);
  const pattern = /"(id|count|written|failed|code|holder)":("[^"]*"|\d+)/g;
  return [status, ...(text.match(pattern) ?? [])];
}

/** The versions of all rows of a node. Any write changes them. */
const stateOf = (node: TestServer) =>
  query<{ id: string; origin: number; counter: string }>(
    node,
    `select id, origin, counter from pgquorum.version_docs
     union all select id, origin, counter from pgquorum.version_counted order by 1, 2, 3`,
  ).then((rows) => rows.map(({ id, origin, counter: dot }) => `${id} ${origin}.${dot}`));
const viewsOf = async (id: string) =>
  (
    (await gateway.send('GET', `/v1/collections/counted/vectors/${id}?consistency=all`)).body as {
      crdt: object;
    }
  ).crdt;
const allAreUp = () =>
  put(['probe'], {}).then(() =>
    eventually('no node lags', async () => {
      const [first, ...others] = await Promise.all(cluster.servers.map(stateOf));
      return others.every((state) => state.join() === first!.join());
    }),
  );

test('a repeat gets the first answer with each node down in turn, and fails without a majority', async () => {
  // For a write by filter, the idempotency key decides which node stores its record first. So try three keys.
  const tries = Object.values(cases)
    .flatMap((group) => Object.entries(group))
    .flatMap(([name, testCase]) =>
      (/filter|where/.test(name) ? [1, 2, 3] : [1]).map((n) => ({ ...testCase, id: `${name}-${n}` })),
    );
  const headersOf = (id: string, isRetry: boolean) => ({
    'idempotency-key': id,
    'idempotency-retry': String(isRetry),
  });
  const firsts = new Map<string, Answer>();
  for (const { id, exists, before, send, status = 200 } of tries) {
    await (exists ? put([id], { id }) : before?.(id));
    const answer = await send(id, headersOf(id, false));
    expect([id, answer]).toMatchObject([id, { status }]);
    firsts.set(id, answer);
  }
  const job = await eventually('the job is done', async () => {
    const { body } = await gateway.send('GET', firsts.get('job-1')!.headers.get('location')!);
    const view = body as { state: string; home: string };
    return view.state === 'done' && view;
  });
  // If a repeated request were executed again, it would change these rows.
  for (const { id } of tries) await put([id], { id, by: 'a later write' });
  const others = async (node: TestServer) =>
    (await stateOf(node)).filter((line) => !line.startsWith('probe '));
  const state = await others(cluster.servers[0]!);

  for (const node of cluster.servers) {
    await node.stop();
    for (const { id, send } of tries) {
      // Only the node that stores a job can return it.
      const isHidden = id === 'job-1' && job.home === node.name;
      const answer = await eventually(`${id} is answered without ${node.name}`, async () => {
        const response = await send(id, headersOf(id, true));
        const { code } = response.body as { code?: string };
        if (isHidden || (response.status < 500 && code !== 'transaction_aborted')) return response;
        throw new Error(JSON.stringify(response.body));
      });
      const expected = isHidden ? [503, '"code":"replicas_unavailable"'] : gist(firsts.get(id)!);
      expect([node.name, id, gist(answer)]).toEqual([node.name, id, expected]);
    }
    await node.start();
    await allAreUp();
    expect(await others(node)).toEqual(state);
  }
  for (const id of ['increment-1', 'deposit-1']) expect(await viewsOf(id)).toEqual({ views: 1 });

  // The remaining node has no request records, as if the change log had not delivered them yet.
  const [left, ...down] = cluster.servers;
  await query(left!, 'delete from pgquorum.request_record');
  await Promise.all(down.map((node) => node.stop()));
  for (const { id, send } of tries.filter((attempt) =>
    /^(filter|patch-where|run|ids|commit)-nothing-1/.test(attempt.id),
  )) {
    const answer = await send(id, headersOf(id, true));
    expect([id, JSON.stringify(answer.body)]).toEqual([
      id,
      expect.stringMatching(/replicas_unavailable|transaction_aborted/),
    ]);
  }
  expect(await others(left!)).toEqual(state);
  await Promise.all(down.map((node) => node.start()));
  await allAreUp();
}, 600_000);
