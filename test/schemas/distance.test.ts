/** Migrations between regions that are far apart. */
import { expect, test } from '@jest/globals';
import { publicationCheckMs } from '#core/changelog/wal/publication.pg.ts';
import { totalTraffic } from '#local-cluster/fault-proxy.ts';
import { isLong } from '#testing/variables.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { asApp, startApplication } from './application.ts';

const many = isLong ? 200 : 30;

test(`a migration of ${many} tables arrives at 150 ms, in as many round trips as one of 2`, async () => {
  await using cluster = await startApplication({
    count: 2,
    regions: true,
    shape: (regions) => regions.shape({ roundTripMs: 150 }),
  });
  await cluster.ready();
  const link = cluster.regions.link('n2', 'n1');
  const arrives = (table: string) =>
    eventually(
      `n2 has the row of ${table}`,
      async () => (await asApp(cluster, 1, `table ${table}`)).length > 0,
      longWait,
    );
  const roundTripsOf = async (prefix: string, count: number): Promise<number> => {
    const tables = Array.from({ length: count }, (_, at) => `${prefix}_${at}`);
    link.clearTraffic();
    const beganMs = performance.now();
    await asApp(
      cluster,
      0,
      tables
        .map((table) => `create table ${table} (id int primary key); insert into ${table} values (1)`)
        .join(';'),
    );
    await arrives(tables.at(-1)!);
    // Counts only the session `re-read`, on which the WAL reader sends its queries. The other sessions poll at fixed
    // intervals, so their round trips depend on the elapsed time.
    const reader = [...link.traffic].filter(([application]) => application.endsWith(' re-read'));
    expect(reader).toHaveLength(1);
    // That session also polls the publication. These round trips are subtracted.
    const checks = Math.floor((performance.now() - beganMs) / publicationCheckMs);
    return totalTraffic(reader.map(([, traffic]) => traffic)).roundTrips - checks;
  };
  const few = Math.max(0, await roundTripsOf('few', 2));
  expect(await roundTripsOf('many', many)).toBeLessThanOrEqual(few + 10);
});
