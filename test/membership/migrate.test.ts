/** Migrates databases to the newest schema and creates clusters, with any number of processes at the same time. */
import { expect, test } from '@jest/globals';
import type pg from 'pg';
import { connect } from '#core/postgres/connect.pg.ts';
import { loadMigrations, migrate } from '#core/postgres/migrate.pg.ts';
import { readMigration, type Migration } from '#core/postgres/migrations.ts';
import { openCluster } from '#core/membership/startup/open-cluster.pg.ts';
import { freshNodes, type FreshNodes } from '#testing/fresh-nodes.pg.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { eventually } from '#testing/wait.ts';

const addresses = (fresh: FreshNodes) =>
  fresh.nodes.map((node) => ({ name: node.name, url: node.url, zone: node.zone, weight: 1 }));

async function withClients<T>(
  url: string,
  count: number,
  work: (clients: pg.Client[]) => Promise<T>,
): Promise<T> {
  const clients = await Promise.all(
    Array.from({ length: count }, () => connect({ url }, { application: 'a starter' })),
  );
  try {
    return await work(clients);
  } finally {
    await Promise.all(clients.map((client) => client.end()));
  }
}

const one = <T>(url: string, work: (client: pg.Client) => Promise<T>): Promise<T> =>
  withClients(url, 1, ([client]) => work(client!));

const rows = async (client: pg.Client, text: string): Promise<Record<string, unknown>[]> =>
  (await client.query<Record<string, unknown>>(text)).rows;

const next = (known: readonly Migration[], sql: string): Migration[] => [
  ...known,
  readMigration(`${String(known.length + 1).padStart(6, '0')}_made_by_a_test.sql`, sql),
];

test.each([18, 16] as const)(
  'twenty starters at once leave one clean result on Postgres %i',
  async (major) => {
    await using fresh = await freshNodes({ count: 1, major, bare: true });
    const known = await loadMigrations();
    await withClients(fresh.nodes[0]!.url, 20, async (clients) => {
      const ran = await Promise.all(clients.map((client) => migrate(client, known)));
      expect(ran.filter((numbers) => numbers.length > 0)).toEqual([
        known.map((migration) => migration.number),
      ]);
      expect(
        await rows(clients[0]!, 'select number, name, checksum from pgquorum.migration order by number'),
      ).toEqual(known.map(({ number, name, checksum }) => ({ number, name, checksum })));
      expect(await migrate(clients[0]!)).toEqual([]);
    });
  },
);

test('twenty foundings at once agree on numbers, slots and positions', async () => {
  await using fresh = await freshNodes({ count: 3, bare: true });
  const nodes = addresses(fresh);
  const found = await Promise.all(
    Array.from({ length: 20 }, () => initCluster({ nodes, cluster: fresh.cluster, log: 'wal' })),
  );
  for (const cluster of found)
    expect(cluster.map(({ name, number, spare }) => ({ name, number, spare }))).toEqual(
      found[0]!.map(({ name, number, spare }) => ({ name, number, spare })),
    );
  expect(found[0]!.map((node) => node.number)).toEqual([1, 2, 3]);
  expect(new Set(found[0]!.flatMap((node) => [node.number, node.spare])).size).toBe(6);
  for (const [place, node] of fresh.nodes.entries()) {
    await one(node.url, async (client) => {
      expect(await rows(client, 'select number, name, cluster from pgquorum.node')).toEqual([
        { number: place + 1, name: node.name, cluster: fresh.cluster },
      ]);
      const others = [1, 2, 3].filter((number) => number !== place + 1);
      const slots = await rows(
        client,
        `select slot_name from pg_replication_slots where database = current_database() order by 1`,
      );
      expect(slots).toEqual(
        others.map((other) => ({ slot_name: `pgquorum_${fresh.cluster}_${place + 1}_${other}` })),
      );
      const sources = await rows(
        client,
        `select s.origin, s.state, s.slot, count(p.*)::int as positions, min(p.position) > 0 as positioned
          from pgquorum.source s join pgquorum.progress p using (origin, log) group by 1, 2, 3 order by 1`,
      );
      expect(sources).toEqual(
        others.map((other) => ({
          origin: other,
          state: 'ready',
          slot: `pgquorum_${fresh.cluster}_${other}_${place + 1}`,
          positions: 1,
          positioned: true,
        })),
      );
      expect(await rows(client, 'select number from pgquorum.heartbeat')).toEqual([{ number: place + 1 }]);
    });
  }
});

test('an initialization that was killed between slot and position is finished by the next one', async () => {
  await using fresh = await freshNodes({ count: 2, bare: true });
  const nodes = addresses(fresh);
  await initCluster({ nodes, cluster: fresh.cluster, log: 'wal' });
  const [origin, target] = fresh.nodes;
  // Simulates a process that created the slot and died before it recorded this. Nobody can then know who owns the slot.
  await one(target!.url, (client) => client.query(`update pgquorum.source set state = 'creating'`));
  const slotOf = (client: pg.Client) =>
    rows(
      client,
      `select confirmed_flush_lsn::text as lsn from pg_replication_slots
        where slot_name = 'pgquorum_${fresh.cluster}_1_2'`,
    );
  const [before] = await one(origin!.url, slotOf);
  await one(origin!.url, (client) => client.query('update pgquorum.heartbeat set at = clock_timestamp()'));
  await initCluster({ nodes, cluster: fresh.cluster, log: 'wal' });
  const [after] = await one(origin!.url, slotOf);
  expect(after).not.toEqual(before);
  const sources = (client: pg.Client) =>
    rows(
      client,
      `select s.state, s.log_id, p.position > 0 as positioned from pgquorum.source s
        join pgquorum.progress p using (origin, log)`,
    );
  expect(await one(target!.url, sources)).toEqual([
    { state: 'ready', log_id: after!['lsn'], positioned: true },
  ]);
});

test('a database of another cluster, name or change log is refused', async () => {
  await using fresh = await freshNodes({ count: 2, bare: true });
  const nodes = addresses(fresh);
  await initCluster({ nodes, cluster: fresh.cluster, log: 'wal' });
  const refused = (options: Partial<Parameters<typeof initCluster>[0]>) =>
    expect(initCluster({ nodes, cluster: fresh.cluster, log: 'wal', ...options })).rejects.toMatchObject({
      code: 'node_misfit',
    });
  await refused({ cluster: 'another' });
  await refused({ log: 'kafka' });
  await refused({ nodes: [nodes[0]!, { ...nodes[1]!, name: 'renamed' }] });
});

test('older code accepts a later migration, unless that needs a version which it does not know', async () => {
  await using fresh = await freshNodes({ count: 1, bare: true });
  const known = await loadMigrations();
  const init = () => initCluster({ nodes: addresses(fresh), cluster: fresh.cluster, log: 'wal' });
  await one(fresh.nodes[0]!.url, async (client) => {
    await migrate(client, next(known, 'create table pgquorum.newer (a integer);'));
    expect(await migrate(client, known)).toEqual([]);
    await client.query('update pgquorum.migration set min_version = 99 where number > $1', [known.length]);
    await expect(init()).rejects.toMatchObject({
      code: 'program_too_old',
      detail: expect.stringContaining(`migration ${known.length + 1} of the database needs version 99`),
    });
    expect(await rows(client, 'select from pgquorum.node')).toEqual([]);
  });
});

test('a migration that waits for a table lets other statements pass, and runs when the table is free', async () => {
  await using fresh = await freshNodes({ count: 1 });
  const later = next(await loadMigrations(), 'alter table pgquorum.event add later integer;');
  await withClients(fresh.nodes[0]!.url, 3, async ([migrating, dump, request]) => {
    await dump!.query('begin; select from pgquorum.event');
    await expect(migrate(migrating!, later, 0)).rejects.toMatchObject({
      code: 'migration_failed',
      detail: expect.stringContaining('a long transaction, such as a dump, holds a table'),
    });
    const applied = migrate(migrating!, later, Infinity);
    const waits = `select from pg_locks where relation = 'pgquorum.event'::regclass and not granted`;
    await eventually('the migration waits', async () => (await rows(request!, waits)).length > 0, {
      everyMs: 5,
    });
    await request!.query('select from pgquorum.event');
    await dump!.query('commit');
    expect(await applied).toEqual([later.length]);
  });
});

test('a cluster of a development build is refused for its migrations, also if it lacks columns', async () => {
  await using fresh = await freshNodes({ count: 1 });
  const init = () => initCluster({ nodes: addresses(fresh), cluster: fresh.cluster, log: 'wal' });
  await init();
  await one(fresh.nodes[0]!.url, (client) =>
    client.query(`alter table pgquorum.node rename zone to region; alter table pgquorum.migration drop min_version;
      update pgquorum.migration set checksum = 'other' where number = 13`),
  );
  await expect(init()).rejects.toMatchObject({
    code: 'migration_changed',
    detail: expect.stringMatching(/^migration 13 of this program differs .* pgquorum uninstall/),
  });
});

test('a migration that was edited after it ran is refused', async () => {
  await using fresh = await freshNodes({ count: 1, bare: true });
  const known = await loadMigrations();
  await one(fresh.nodes[0]!.url, async (client) => {
    await migrate(client, known);
    const edited = known.map((migration, at) =>
      at === 0 ? readMigration('000001_nodes.sql', `${migration.sql}\n-- a later thought`) : migration,
    );
    await expect(migrate(client, edited)).rejects.toMatchObject({
      code: 'migration_changed',
      detail: expect.stringContaining('migration 1 of this program differs'),
    });
    expect(await migrate(client, known)).toEqual([]);
  });
});

test('a process does not start with a node on which a migration has failed', async () => {
  await using fresh = await freshNodes({ count: 2 });
  const nodes = fresh.nodes.map((node) => ({ ...node, weight: 1 }));
  const options = { nodes, cluster: fresh.cluster, log: 'wal' } as const;
  await openCluster(options);
  // Makes the last migration run again. It fails, because its objects already exist.
  await one(nodes[1]!.url, (client) =>
    client.query(
      'delete from pgquorum.migration where number = (select max(number) from pgquorum.migration)',
    ),
  );
  await expect(openCluster(options)).rejects.toMatchObject({ code: 'migration_failed' });
});

test('a migration that fails leaves nothing, and can be run once it is repaired', async () => {
  await using fresh = await freshNodes({ count: 1, bare: true });
  const known = await loadMigrations();
  const objects = (client: pg.Client) =>
    rows(
      client,
      `select c.relname from pg_class c join pg_namespace n on n.oid = c.relnamespace
        where n.nspname = 'pgquorum' order by 1`,
    );
  await one(fresh.nodes[0]!.url, async (client) => {
    // On an empty database, the failing migration runs together with all earlier ones, and all are rolled back.
    await expect(
      migrate(client, next(known, 'create table pgquorum.half (a integer); select 1 / 0;')),
    ).rejects.toMatchObject({
      code: 'migration_failed',
      detail: expect.stringMatching(/^migration \d+ \(made_by_a_test\): division by zero/),
    });
    expect(await objects(client)).toEqual([]);
    await migrate(client, known);
    const before = await objects(client);
    await expect(
      migrate(
        client,
        next(known, 'create table pgquorum.half (a integer); create table pgquorum.half (a integer);'),
      ),
    ).rejects.toMatchObject({ code: 'migration_failed' });
    expect(await objects(client)).toEqual(before);
    expect(await migrate(client, next(known, 'create table pgquorum.half (a integer);'))).toEqual([
      known.length + 1,
    ]);
  });
});
