/** The codes in the memory of one gateway, while nodes fail or go back in time, shards move, and memory runs out. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { nodeRestored } from '../../harness/faults/topology.ts';
import { baseBackup } from '../../identity/copies.ts';
import { buildIndex, codesInMemory, expectExact, indexedOn, insertSql } from './vector-index.ts';

const nodes = ['n1', 'n2', 'n3'];
/** The budget of `single` holds about 3,700 codes of this dimension. */
const wide = 60;
let cluster: Cluster;
let single: Cluster;

beforeAll(async () => {
  const env = { PGQUORUM_SEARCH_MEMORY_BYTES_MAX: String(2 ** 20) };
  single = await startCluster({ count: 1, servers: true, started: 'gateways', env });
  // This collection grows idle during the other tests.
  await createOnSingle('idle', 2000);
  await expectExact(single.client(), 'idle', { id: 'k1' });
  cluster = await startCluster({ servers: true, replicators: 'each' });
});
afterAll(() => Promise.all([cluster?.[Symbol.asyncDispose](), single?.[Symbol.asyncDispose]()]));

async function createOnSingle(name: string, rows: number): Promise<void> {
  await single.client().collections.put(name, { dimension: wide });
  await single.query(0, insertSql(name, 'k', rows, wide));
  await buildIndex(single, name);
}

async function create(name: string): Promise<void> {
  await cluster.client().collections.put(name, { dimension: 64, quantization: 'binary' });
  await cluster.query(0, insertSql(name, 'k', 600, 64));
  for (const place of cluster.places) await indexedOn(cluster, place, name);
}

const expectFound = (name: string, id: string, on = nodes) =>
  expectExact(cluster.client(), name, { id, k: 1 }, on);

const useIdsSql = (count: number): string =>
  `do $$ begin for n in 1..${count} loop perform pg_current_xact_id(); rollback; end loop; end $$`;

test('replicas share their codes, and no row is missed while a node is down or after its return', async () => {
  await create('docs');
  await expectFound('docs', 'k1');
  await eventually('each row has one code', async () => {
    expect(await codesInMemory(cluster.client(), 'docs')).toMatchObject({ codes: 600, nodes });
    return true;
  });
  await cluster.servers[0]!.kill9();
  await cluster.query(1, insertSql('docs', 'new', 1, 64));
  await eventually('n3 has the row', async () => (await cluster.query(2, 'select from docs')).length > 600);
  await expectFound('docs', 'new1', ['n2', 'n3']);
  await cluster.servers[0]!.start();
  await cluster.ready();
  await cluster.caughtUp();
  await expectFound('docs', 'new1');
});

test('a node that was restored from a snapshot uses transaction ids again, and their rows are found', async () => {
  await create('restored');
  const server = cluster.servers[0]!;
  const snapshot = `${server.dataDir}-snapshot`;
  await baseBackup(server, snapshot, []);
  await cluster.query(0, useIdsSql(10_000));
  await cluster.query(1, insertSql('restored', 'lost', 1, 64));
  await cluster.caughtUp();
  await expectFound('restored', 'lost1');

  const renumbered = await nodeRestored(snapshot)({ server });
  await renumbered();
  await cluster.query(0, insertSql('restored', 'new', 1, 64));
  await cluster.query(0, useIdsSql(20_000));
  await cluster.ready();
  await cluster.converged('restored');
  for (const id of ['new1', 'lost1']) await expectFound('restored', id);
});

test('answers stay exact while a shard moves away and back', async () => {
  const api = cluster.client();
  await cluster.create('parts', { dimension: 8, shards: 3, replicationFactor: 1 });
  const randomVector = () => Array.from({ length: 8 }, () => Math.random() - 0.5);
  const search = { embedding: randomVector(), k: 30 };
  const write = () =>
    api.vectors.upsert(
      'parts',
      Array.from({ length: 1800 }, (_, n) => ({ id: `k${n}`, embedding: randomVector() })),
    );
  await write();
  await expectExact(api, 'parts', search, nodes);
  for (const move of [
    { from: 'n1', to: 'n2' },
    { from: 'n2', to: 'n1' },
  ]) {
    const { job } = await api.cluster.moveShard('parts', 0, move);
    do await expectExact(api, 'parts', search, []);
    while (!['done', 'failed'].includes((await cluster.job(job.id)).state));
    await expectExact(api, 'parts', search, [move.to]);
    expect(await cluster.job(job.id)).toMatchObject({ state: 'done' });
    await write();
  }
  await expectExact(api, 'parts', search, nodes);
});

test('an idle collection gives way, and one that outgrows the budget is searched on the node', async () => {
  const api = single.client();
  const search = { id: 'k1', explain: true };
  const until = (what: string, isReached: (codes: Awaited<ReturnType<typeof codesInMemory>>) => boolean) =>
    eventually(
      what,
      async () => {
        await api.vectors.search('busy', search);
        return isReached(await codesInMemory(api, 'busy'));
      },
      longWait,
    );
  await createOnSingle('busy', 2000);
  await until('it is in memory', (inMemory) => inMemory?.codes === 2000);
  expect(await codesInMemory(api, 'idle')).toBeUndefined();
  await expectExact(api, 'busy', search);
  expect(await expectExact(api, 'idle', search, [])).toMatchObject([{ codes: 'node' }]);

  await single.query(0, insertSql('busy', 'more', 2000, wide));
  await expectExact(api, 'busy', { id: 'more2000' }, []);
  await until('it does not fit', (inMemory) => inMemory?.bytes === 0 && inMemory.neededBytes! > 2 ** 20);
  expect(await expectExact(api, 'busy', { id: 'more2000' }, [])).toMatchObject([{ codes: 'node' }]);

  await single.query(0, `delete from busy where id like 'more%'`);
  await buildIndex(single, 'busy');
  await until('it fits again', (inMemory) => inMemory?.codes === 2000 && inMemory.neededBytes === null);
});

test('after the crash of one process, a server uses transaction ids again, and their rows are found', async () => {
  await createOnSingle('crashed', 100);
  const writerSql = `select pid from pg_stat_activity where backend_type = 'walwriter'`;
  const walWriter = async () => (await single.asSuper<{ pid: number }>(0, writerSql))[0]!.pid;
  const pid = await walWriter();
  // The ids are forgotten, because nothing writes their WAL to the disk.
  await single.asSuper(0, `alter system set wal_writer_delay = '10s'`);
  await single.asSuper(0, 'select pg_reload_conf()');
  await single.query(0, useIdsSql(100));
  await expectExact(single.client(), 'crashed', { id: 'k1' });
  process.kill(pid, 'SIGKILL');
  await eventually('the server has recovered', async () => (await walWriter()) !== pid);

  await using user = await single.session(0);
  await user.query(insertSql('crashed', 'new', 1, wide));
  await user.query(useIdsSql(200));
  await eventually('the gateway has the node again', () => single.client().vectors.get('crashed', 'new1'));
  expect(await expectExact(single.client(), 'crashed', { id: 'new1' }, [])).toMatchObject([
    { codes: 'node' },
  ]);
  await expectExact(single.client(), 'crashed', { id: 'new1' });
});
