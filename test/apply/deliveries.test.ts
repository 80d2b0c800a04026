/**
 * Checks what nodes have after they received each other's writes, however often, and through whichever sessions and
 * lanes.
 */
import { expect, test } from '@jest/globals';
import { WalChangeLog } from '#core/changelog/wal/log.pg.ts';
import { originPrefix } from '#core/model/names.ts';
import { ApplySession } from '#core/replication/apply/target/session.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

const conflicts = (cluster: Cluster, place: number) =>
  cluster.query<{
    key: string;
    kind: string;
    state: string;
    loser: string;
    row: Record<string, string> | null;
  }>(
    place,
    `select key, kind, state, loser_origin || '.' || loser_counter as loser, loser_row as row
      from pgquorum.conflict order by key, loser_origin, loser_counter`,
  );

const expectAlike = async (cluster: Cluster, collection = 'docs') => {
  const [first, ...others] = await cluster.states(collection);
  for (const other of others) expect(other).toEqual(first);
  return first!;
};

/**
 * Waits until no more changes are on their way. Two passes are needed, because an edge may publish something when it
 * applies a change.
 */
const settled = async (cluster: Cluster) => {
  for (let round = 0; round < 2; round += 1) await cluster.edges.caughtUp();
};

test('a loser stands again when the version above it is covered by one that is lesser than both', async () => {
  await using cluster = await startCluster({ count: 3, collections: ['docs'], started: 'nodes' });
  for (const place of [0, 1, 2])
    await cluster.query(place, `insert into docs values ('k', '[1,2,3]', '{"by":${place + 1}}')`);
  cluster.edges.startAll();
  await settled(cluster);
  // Simulates that n3 has created its table again: the row gets a new version of n3, with the lowest timestamp.
  const anew = await cluster.session(2);
  await anew.query(
    `begin; set local pgquorum.apply = 'on'; update docs set embedding = '[4,5,6]';
     update pgquorum.version_docs set hlc = 1, counter = d, clock = jsonb_build_object(3, d), seen = null,
     applied = false from nextval('pgquorum.dot') d; commit`,
  );
  const by = (place: number) =>
    cluster.query(place, `select embedding::text, metadata ->> 'by' as by from docs`);
  await eventually('the greatest of those that are left stands', async () =>
    (await Promise.all([by(0), by(1)])).every(([row]) => row!['by'] === '2'),
  );
  expect(await by(0)).toEqual([{ embedding: '[1,2,3]', by: '2' }]);
  const open = async (place: number) =>
    (await conflicts(cluster, place))
      .filter(({ state }) => state === 'open')
      .map(({ row }) => row!['metadata']);
  expect(await open(0)).toEqual(['{"by": 1}', '{"by": 3}']);
  expect(await open(1)).toEqual(await open(0));
});

test.each([false, true])(
  'changes that are delivered again change nothing (origin privileges: %s)',
  async (originPrivileges) => {
    await using cluster = await startCluster({
      count: 2,
      collections: ['docs'],
      originPrivileges,
      started: 'nodes',
    });
    await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 50) i`);
    await cluster.query(
      1,
      `insert into docs select 'k' || i, '[3,2,1]', '{"by":2}' from generate_series(40, 60) i`,
    );
    await cluster.query(0, `delete from docs where id in ('k1', 'k2'); `);
    await cluster.query(0, `update docs set metadata = '{"n":1}' where id = 'k3'`);
    // Starts edges that confirm nothing to their slots, as if the replicator had been killed each time.
    const forgetful = () =>
      cluster.edges.startAll({
        openReader: (from) => {
          const origin = cluster.numbered.find((node) =>
            from.source.slot!.endsWith(`_${node.number}_${3 - node.number}`),
          )!;
          const log = new WalChangeLog({
            node: origin.address,
            origin: origin.number,
            slot: from.source.slot!,
            publication: from.source.publication,
            transactionBytesMax: 1 << 20,
          });
          return Promise.resolve({
            origin: log.origin,
            read: (options) => log.read(options),
            confirm: () => undefined,
            positions: () => log.positions(),
            close: () => log.close(),
          });
        },
      });
    const progress = await Promise.all(
      [0, 1].map((place) =>
        cluster.query<{ position: string }>(place, 'select position::text from pgquorum.progress'),
      ),
    );
    forgetful();
    await settled(cluster);
    const before = await expectAlike(cluster);
    const records = await conflicts(cluster, 0);
    expect(records).toHaveLength(11);
    for (let again = 0; again < 2; again += 1) {
      await cluster.edges.stop();
      for (const place of [0, 1])
        await cluster.query(place, 'update pgquorum.progress set position = $1', [
          progress[place]![0]!.position,
        ]);
      forgetful();
      await settled(cluster);
      expect(cluster.edges.running.reduce((sum, edge) => sum + edge.counts.written, 0)).toBe(0);
      expect(
        cluster.edges.running.reduce((sum, edge) => sum + edge.counts.skipped, 0),
      ).toBeGreaterThanOrEqual(50);
      expect(await expectAlike(cluster)).toEqual(before);
      expect(await conflicts(cluster, 0)).toEqual(records);
    }
  },
);

test('the number of lanes may change between runs: the edge has one position', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  let written = 0;
  for (const lanes of [1, 4, 2, 3, 1]) {
    await cluster.query(
      0,
      `insert into docs select 'k' || i, '[1,2,3]' from generate_series($1::int, $2::int) i`,
      [written, written + 99],
    );
    written += 100;
    cluster.edges.startAll({ lanes });
    await settled(cluster);
    await cluster.edges.stop();
    expect(await cluster.query(1, 'select from pgquorum.progress')).toHaveLength(1);
    await expectAlike(cluster);
  }
  expect((await cluster.query(1, 'select from docs')).length).toBe(500);
  expect(await conflicts(cluster, 1)).toEqual([]);
});

test.each([
  [true, 18],
  [false, 18],
  [true, 16],
] as const)(
  'replication origins granted: %s, on Postgres %i: peers do not send back replicated changes',
  async (originPrivileges, major) => {
    await using cluster = await startCluster({
      count: 3,
      major,
      originPrivileges,
      collections: ['docs'],
      started: 'nodes',
    });
    cluster.edges.startAll();
    await Promise.all(
      [0, 1, 2].map((place) =>
        cluster.query(
          place,
          `insert into docs select 'n${place}k' || i, '[1,2,3]' from generate_series(1, 100) i`,
        ),
      ),
    );
    await settled(cluster);
    await expectAlike(cluster);
    // Each of the six edges delivered the hundred rows that its origin wrote, but no rows that the origin had only
    // applied from other nodes.
    for (const edge of cluster.edges.running)
      expect([edge.counts.written, edge.counts.skipped]).toEqual([100, 0]);
    const session = await ApplySession.open({
      node: cluster.numbered[0]!.address,
      application: 'probe',
      originName: `pgquorum_${cluster.name}_probe`,
    });
    try {
      expect([session.hasOrigin, session.replicaRole]).toEqual([originPrivileges, originPrivileges]);
    } finally {
      await session.close();
    }
    const origins = await cluster.asSuper(
      0,
      `select from pg_replication_origin where roname like 'pgquorum\\_${cluster.name}/%'`,
    );
    if (originPrivileges) expect(origins.length).toBeGreaterThanOrEqual(4);
  },
);

test('records are the same on every node, whatever time zone a database has', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  for (const [place, zone] of [
    [0, 'Asia/Kathmandu'],
    [1, 'America/St_Johns'],
  ] as const) {
    const [{ name }] = (await cluster.query<{ name: string }>(
      place,
      'select current_database() as name',
    )) as [{ name: string }];
    await cluster.asSuper(
      place,
      `alter database "${name}" set timezone = '${zone}';
        alter database "${name}" set bytea_output = '${place === 0 ? 'escape' : 'hex'}'`,
    );
    await cluster.query(place, 'alter table docs add at timestamptz, add raw bytea');
    await cluster.query(
      place,
      `insert into docs values ('k', '[1,2,3]', '{"by":${place}}', '2026-01-31 12:00:00+00', '\\x00ff5c')`,
    );
  }
  cluster.edges.startAll();
  await settled(cluster);
  await expectAlike(cluster);
  expect(await eventually('a record', async () => (await conflicts(cluster, 1))[0])).toMatchObject({
    row: { at: '2026-01-31 12:00:00+00', raw: '\\x00ff5c' },
  });
});

test('a replication origin in use by another session is no obstacle: a session takes the next one', async () => {
  await using cluster = await startCluster({
    count: 2,
    originPrivileges: true,
    collections: ['docs'],
    started: 'nodes',
  });
  const originName = originPrefix(cluster.name, 'n2');
  const holders = await Promise.all(
    [0, 1].map(() =>
      ApplySession.open({ node: cluster.numbered[1]!.address, application: 'holder', originName }),
    ),
  );
  expect(holders.map((holder) => holder.hasOrigin)).toEqual([true, true]);
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 50) i`);
  await settled(cluster);
  await expectAlike(cluster);
  const back = cluster.edges.running.find((edge) => edge.target === cluster.numbered[0])!;
  expect([back.counts.written, back.counts.skipped]).toEqual([0, 0]);
  await Promise.all(holders.map((holder) => holder.close()));
});

test('a server without room for another replication origin gets the rows all the same', async () => {
  await using cluster = await startCluster({
    count: 2,
    originPrivileges: true,
    servers: { settings: { max_active_replication_origins: '1' } },
    collections: ['docs'],
    started: 'nodes',
  });
  // A backlog of several transactions makes both lanes work.
  for (let at = 0; at < 10; at += 1)
    await cluster.query(0, `insert into docs select '${at} ' || i, '[1,2,3]' from generate_series(1, 200) i`);
  cluster.edges.startAll({ lanes: 2 });
  await settled(cluster);
  await expectAlike(cluster);
  const lanes = `select from pg_stat_activity where datname = current_database()
    and application_name like 'pgquorum apply%'`;
  expect(await cluster.query(1, lanes)).toHaveLength(2);
  expect(await cluster.asSuper(1, 'select from pg_replication_origin_status')).toHaveLength(1);
});

test('siblings reach a node that received the later write first, even if replicated changes are marked', async () => {
  await using cluster = await startCluster({ count: 3, originPrivileges: true, started: 'nodes' });
  await cluster.create('docs', { conflicts: { strategy: 'vector-clock' } });
  for (const place of [0, 1])
    await cluster.query(place, `insert into docs values ('k', '[1,2,3]', '{"by":${place}}')`);
  cluster.edges.start(0, 1);
  await cluster.edges.caughtUp();
  await cluster.query(1, `update docs set metadata = '{"by":"on top"}'`);
  cluster.edges.start(1, 2);
  await cluster.edges.caughtUp();
  cluster.edges.start(0, 2);
  await cluster.edges.caughtUp();
  expect(await cluster.state(2, 'docs')).toEqual(await cluster.state(1, 'docs'));
  expect(await conflicts(cluster, 2)).toMatchObject([{ row: { metadata: '{"by": 0}' } }]);
});
