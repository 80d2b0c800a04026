/**
 * Two gateways start statements for all nodes at the same moment, and the replicators of two nodes run them. All nodes
 * must get the same schema, whichever statement was first.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { JobView } from '#core/jobs/job.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { whileWriting } from './ddl/users.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';
import { decideOn } from '#core/cluster/control/store.pg.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { reconcileCollection } from '#core/schema/create/reconcile-collection.pg.ts';
import { collectionNamed } from '#core/cluster/topology/topology.ts';

let cluster: Cluster;
let gateways: readonly TestGateway[];

beforeAll(async () => {
  cluster = await startCluster({ count: 2, gateways: 0 });
  // Each gateway uses the node in its own zone, where its job is then stored.
  gateways = await Promise.all(
    cluster.nodes.map(({ zone }) => cluster.startGateway({ PGQUORUM_ZONE: zone })),
  );
});
afterAll(() => cluster[Symbol.asyncDispose]());

async function create(name: string): Promise<void> {
  const body = { dimension: 3 };
  expect((await gateways[0]!.send('PUT', `/v1/collections/${name}`, { body })).status).toBe(201);
}

interface Asked {
  readonly collection: string;
  readonly statement: string;
}

async function start(at: number, { collection, statement }: Asked): Promise<string> {
  const answer = await gateways[at]!.send('POST', `/v1/collections/${collection}/ddl`, {
    body: { statement },
  });
  expect(answer).toMatchObject({ status: 202 });
  return (answer.body as { job: { id: string } }).job.id;
}

const ends = (id: string): Promise<JobView> =>
  eventually('the job has ended', async () => {
    const job = (await gateways[0]!.send('GET', `/v1/jobs/${id}`)).body as JobView;
    return ['done', 'failed', 'cancelled'].includes(job.state) ? job : null;
  });

/** Starts one statement at each gateway at the same time. */
async function together(statements: readonly [Asked, Asked]): Promise<JobView[]> {
  const ids = await Promise.all(statements.map((asked, at) => start(at, asked)));
  const ended = await Promise.all(ids.map(ends));
  expect(ended.map(({ home }) => home)).toEqual(['n1', 'n2']);
  return ended;
}

/** Describes the columns with types and defaults, and the indexes. Checks that both nodes have the same description. */
async function shape(collection: string): Promise<string> {
  const [one, other] = await Promise.all(
    cluster.nodes.map((node) =>
      query<{ shape: string }>(
        node,
        `select concat_ws('; ', (select string_agg(concat_ws(' ', a.attname,
          format_type(a.atttypid, a.atttypmod), pg_get_expr(d.adbin, d.adrelid)), ', ' order by a.attname)
             from pg_attribute a left join pg_attrdef d on d.adrelid = a.attrelid and d.adnum = a.attnum
             where a.attrelid = t.oid and a.attnum > 0 and not a.attisdropped),
           (select string_agg(i.indexrelid::regclass || case when i.indisvalid then '' else ' invalid' end, ', '
           order by i.indexrelid::regclass::text) from pg_index i where i.indrelid = t.oid)) as shape
         from pg_class t where t.oid = $1::regclass`,
        [collection],
      ),
    ),
  );
  expect(other).toEqual(one);
  return one![0]!.shape;
}

test('of two statements at the same time both or one take effect on all nodes, and writes continue', async () => {
  for (const name of ['docs', 'others']) await create(name);
  const on = (collection: string, rest: string): Asked => ({
    collection,
    statement: `alter table ${collection} ${rest}`,
  });
  const states = (jobs: readonly JobView[]): string[] => jobs.map(({ state }) => state).toSorted();
  await whileWriting(cluster.nodes, 'docs', async () => {
    expect(states(await together([on('docs', 'add a integer default 1'), on('docs', 'add b text')]))).toEqual(
      ['done', 'done'],
    );
    expect(states(await together([on('docs', 'alter a type bigint'), on('others', 'add a text')]))).toEqual([
      'done',
      'done',
    ]);
    const rivals = await together([on('docs', 'add c integer'), on('docs', 'add c text')]);
    expect(states(rivals)).toEqual(['done', 'failed']);
    expect(['ddl_failed', 'ddl_refused']).toContain(
      rivals.find(({ state }) => state === 'failed')!.error!.code,
    );
    const index = (column: string): Asked => ({
      collection: 'docs',
      statement: `create index by_${column} on docs (${column})`,
    });
    expect(states(await together([index('a'), index('b')]))).toEqual(['done', 'done']);
  });
  expect(await shape('docs')).toMatch(
    /^a bigint 1, b text, c (integer|text), embedding vector\(3\), id text, metadata jsonb/,
  );
  expect(await shape('docs')).toMatch(/; by_a, by_b, docs_metadata_idx, docs_pkey$/);
  expect(await shape('others')).toContain('a text');
  await query(cluster.nodes[0]!, `insert into docs (id, a, b) values ('last', 2, 'new')`);
  await cluster.converged('docs');
});

test('a statement waits for one that stands on some nodes only, so both come in one order everywhere', async () => {
  await create('half');
  await cluster.replicator.stop();
  const first = await start(0, {
    collection: 'half',
    statement: `alter table half alter metadata set default '{"by": 1}'`,
  });
  // Simulates a job runner that died after it had committed on n1 only. The job is then delayed, so that it continues
  // only after the second job has started.
  const statement = { job: first, sql: `alter table public.half alter metadata set default '{"by": 1}'` };
  const addresses = cluster.addresses();
  const topology = await decideOn(addresses, { kind: 'alter-table', name: 'half', revision: 1, statement });
  await withConnection(addresses[0]!, { application: 'a runner' }, (client) =>
    reconcileCollection(client, collectionNamed(topology, 'half'), { node: 'n1', when: 'late' }),
  );
  for (const node of cluster.nodes)
    await query(
      node,
      `update pgquorum.job set due_at = clock_timestamp() + interval '3 seconds' where id = $1`,
      [first],
    );
  const second = await start(1, {
    collection: 'half',
    statement: `alter table half alter metadata set default '{"by": 2}'`,
  });
  await cluster.replicator.start();
  for (const id of [first, second]) expect(await ends(id)).toMatchObject({ state: 'done' });
  const isEverywhere = async () =>
    (
      await Promise.all(
        cluster.nodes.map((node) =>
          query(node, `select from pgquorum.reconciled where collection = 'half' and statements = 2`),
        ),
      )
    ).flat().length === cluster.nodes.length;
  await eventually('all nodes have run both', isEverywhere);
  expect(await shape('half')).toContain(`{"by": 2}`);
});
