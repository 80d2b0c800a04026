/**
 * Someone locks a whole table for a long time (a rewrite, or a truncate that waits for a long transaction). Other work
 * must continue.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type Answer, type TestGateway } from '../support/gateway-fixture.ts';

test('changes of other collections are applied, and those of the locked one when it is free', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs', 'others'], started: 'nodes' });
  const user = await cluster.session(1);
  await user.query('begin; lock table docs in access exclusive mode');
  // Hundreds of transactions. If the applier waited for the lock with each of them, it would take minutes.
  await cluster.query(
    0,
    `do $$ begin for i in 1..600 loop insert into docs values ('k' || i, '[1,2,3]'); commit; end loop; end $$`,
  );
  await cluster.query(0, `insert into others values ('k', '[1,2,3]')`);
  const edge = cluster.edges.start(0, 1);
  await eventually(
    'the other collection goes on',
    async () => (await cluster.query(1, 'select from others')).length === 1,
  );
  await user.query('commit');
  await eventually(
    'the locked one follows',
    async () => (await cluster.query(1, 'select from docs')).length === 600,
  );
  expect(edge.failures).toEqual([]);
});

test('a replicator that looks at the table can be stopped', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const tuning = { verifyIntervalMs: 200 };
  const replicator = cluster.program('replicator', { tuning, isChild: true });
  const user = await cluster.session(1);
  // The verification of a small collection reads only its versions.
  await user.query('begin; lock table docs, pgquorum.version_docs in access exclusive mode');
  await replicator.start();
  await eventually('verification waits for the table', async () =>
    (
      await cluster.query(
        1,
        `select from pg_stat_activity where application_name = 'pgquorum verify' and wait_event_type = 'Lock'
            and datname = current_database()`,
      )
    ).length > 0
      ? true
      : null,
  );
  // `stop` rejects unless the process exits with code 0.
  await expect(replicator.stop()).resolves.toBeUndefined();
});

describe('a gateway, while a table is locked', () => {
  let cluster: Cluster;
  let gateway: TestGateway;
  const patient = 'timeoutMs=20000';
  const impatient = 'timeoutMs=2000';

  beforeAll(async () => {
    cluster = await startCluster({ count: 3, started: 'nodes' });
    const env = { PGQUORUM_ZONE: cluster.nodes[0]!.zone };
    gateway = await cluster.startGateway(env);
    cluster.edges.startAll();
  });
  afterAll(async () => {
    await gateway?.[Symbol.asyncDispose]();
    await cluster?.[Symbol.asyncDispose]();
  });

  /** A new collection with the rows `own` and `other`. Its name must make n1 its primary. */
  async function create(name: string, more: object = {}) {
    const path = `/v1/collections/${name}`;
    const body = { dimension: 2, shards: 16, coordinator: 'primary', ...more };
    expect(await gateway.send('PUT', path, { body })).toMatchObject({ status: 201 });
    const upsert = (ids: readonly string[], how: string, metadata = {}, headers = {}) =>
      gateway.send('POST', `${path}/vectors?${how}`, {
        body: { vectors: ids.map((id) => ({ id, embedding: [1, 2], metadata })) },
        headers,
      });
    const ids = Array.from({ length: 24 }, (_, at) => `k${at}`);
    const written = resultsOf(await upsert(ids, `consistency=all&${patient}`));
    const [own, other] = written;
    expect(own!.coordinator).toBe('n1');
    return {
      ids,
      own: own!,
      other: other!,
      upsert,
      row: (method: string, id: string, how: string, send = {}) =>
        gateway.send(method, `${path}/vectors/${id}?${how}`, send),
      search: (how: string) =>
        gateway.send('POST', `${path}/search?${how}`, { body: { embedding: [1, 2], k: 50 } }),
    };
  }

  interface Written {
    readonly id: string;
    readonly coordinator?: string;
    readonly version: { readonly text: string };
  }
  const resultsOf = ({ body }: Answer): Written[] => (body as { results: Written[] }).results;

  async function lock(place: number, sql: string): Promise<AsyncDisposable & { readonly pid: number }> {
    const client = await cluster.session(place);
    const { rows } = await client.query<{ pid: number }>('select pg_backend_pid() as pid');
    await client.query(`begin; set local application_name = 'a migration'; ${sql}`);
    return { pid: rows[0]!.pid, [Symbol.asyncDispose]: async () => void (await client.query('rollback')) };
  }

  const naming = (code: string, text: string, pid: number) => ({
    body: { code, detail: expect.stringMatching(new RegExp(`${text}.*pg_terminate_backend\\(${pid}\\)$`)) },
  });
  const held = (pid: number, table: string, mode: string): string =>
    `on node n1, session ${pid} .*"a migration"\\) holds a lock on table (public.)?${table} in ${mode} mode`;

  test.each([
    { name: 'indexed1', sql: 'create index on indexed1 (metadata)', more: {} },
    { name: 'altered', sql: 'alter table altered add column note text', more: {} },
    { name: 'parted', sql: 'reindex table parted', more: { replicationFactor: 3 } },
  ])('serves writes, reads and searches on other nodes during $sql', async ({ name, sql, more }) => {
    const { ids, own, upsert, row, search } = await create(name, more);
    {
      await using _lock = await lock(0, sql);
      const results = resultsOf(await upsert(ids, patient, { a: 1 }, { 'idempotency-key': 'all' }));
      expect(results.filter(({ coordinator = 'n1' }) => coordinator === 'n1')).toEqual([]);
      expect(await row('PATCH', own.id, patient, { body: { metadata: { b: 2 } } })).toMatchObject({
        status: 200,
      });
      for (const level of ['quorum', 'one'])
        expect(await row('GET', own.id, `consistency=${level}&${patient}`)).toMatchObject({
          body: { metadata: { a: 1, b: 2 } },
        });
      expect(await row('DELETE', own.id, patient)).toMatchObject({ status: 200 });
      expect(await row('GET', own.id, `consistency=quorum&${patient}`)).toMatchObject({ status: 404 });
      for (const found of await Promise.all([1, 2, 3].map(() => search(patient))))
        expect(found).toMatchObject({ status: 200, body: { nodes: expect.not.arrayContaining(['n1']) } });
    }
    await eventually('the node gets what it has missed', async () => {
      const rows = await cluster.query(0, `select from ${name} where metadata = '{"a": 1}'`);
      return rows.length === ids.length - 1;
    });
  });

  test('finds the lock by a read too', async () => {
    const { own, row } = await create('read');
    for (const level of ['one', 'quorum', 'all']) {
      await using fresh = await cluster.startGateway({ PGQUORUM_ZONE: cluster.nodes[0]!.zone });
      await using _lock = await lock(0, 'lock table read');
      const path = `/v1/collections/read/vectors/${own.id}?consistency=${level}&${patient}`;
      expect(await fresh.send('GET', path)).toMatchObject({ status: 200 });
    }
    expect(await row('GET', own.id, patient)).toMatchObject({ status: 200 });
  });

  test('names the lock if the request needs that node, and ending its holder helps', async () => {
    const { own, other, upsert, row } = await create('needed');
    const { pid } = await lock(0, 'lock table needed in share mode');
    const text = held(pid, 'needed', 'SHARE');
    const compare = (how: string) =>
      row('PATCH', own.id, how, { body: { metadata: { a: 1 } }, headers: { 'if-match': own.version.text } });
    const toAll = (how: string) =>
      upsert([other.id], `consistency=all&${how}`, {}, { 'idempotency-key': 'k' });
    const [compared, written] = await Promise.all([compare(impatient), toAll(impatient)]);
    expect(compared).toMatchObject({ status: 503, ...naming('table_busy', text, pid) });
    expect(written).toMatchObject(naming('consistency_not_met', text, pid));
    expect(await row('GET', other.id, `consistency=all&${impatient}`)).toMatchObject(
      naming('table_busy', text, pid),
    );
    const waiting = Promise.all([compare(patient), toAll(patient)]);
    await cluster.query(0, `select pg_terminate_backend(${pid})`);
    expect(await waiting).toMatchObject([{ status: 200 }, { status: 200 }]);
  });

  test('does not compare with a version that other nodes have replaced meanwhile', async () => {
    const { own, upsert, row } = await create('compared1');
    await cluster.edges.stop();
    try {
      {
        await using _lock = await lock(0, 'lock table compared1 in share mode');
        expect(await upsert([own.id], patient, { a: 1 })).toMatchObject({ status: 200 });
      }
      const send = { body: { metadata: { b: 2 } }, headers: { 'if-match': own.version.text } };
      expect(await row('PATCH', own.id, patient, send)).toMatchObject({ status: 412 });
    } finally {
      cluster.edges.startAll();
    }
  });

  test('waits if all nodes are locked, and names the transaction that a migration waits for', async () => {
    const { own, upsert, row, search } = await create('everywhere');
    const sendAll = (how: string) =>
      Promise.all([
        upsert([own.id], how),
        row('GET', own.id, how),
        row('GET', own.id, `consistency=quorum&${how}`),
        search(how),
      ]);
    let waiting: Promise<Answer[]>;
    const migration = await cluster.session(0);
    let migrated: Promise<unknown>;
    {
      await using _second = await lock(1, 'lock table everywhere');
      await using _third = await lock(2, 'lock table everywhere');
      await using forgotten = await lock(0, 'select from everywhere');
      migrated = migration.query('begin; lock table everywhere; commit');
      await eventually('the migration waits', async () => {
        const sql = `select from pg_locks where relation = 'everywhere'::regclass and mode = 'AccessExclusiveLock'
          and not granted`;
        return (await cluster.query(0, sql)).length > 0;
      });
      const answers = await sendAll(impatient);
      const text = `n1, .* waits for a lock on .* ACCESS EXCLUSIVE mode.* it waits for session ${forgotten.pid}`;
      expect(answers[0]).toMatchObject(naming('table_busy', text, forgotten.pid));
      for (const answer of answers)
        expect(answer).toMatchObject({ status: 503, body: { code: 'table_busy' } });
      waiting = sendAll(patient);
    }
    await migrated;
    for (const answer of await waiting) expect(answer).toMatchObject({ status: 200 });
  });
});
