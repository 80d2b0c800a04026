import { expect, test } from '@jest/globals';
import { query } from '#testing/query.pg.ts';
import { identityOf } from '../identity/copies.ts';
import { replicates, written } from '../identity/writers.ts';
import { copiesOf, withStage } from './stage.ts';

test('a prepared node goes from Postgres 16 to 18 while all nodes are written, and nothing is copied', () =>
  withStage({ major: [16, 16, 18] }, async (stage) => {
    const { first, writers, cli } = stage;
    const { number } = await identityOf(first);
    expect(await cli('prepare-pg-upgrade', 'n1')).toMatchObject({ code: 0 });
    expect(await query(first, 'select slot_name from pg_replication_slots')).toEqual([]);
    await expect(
      query(first, `insert into docs (id, embedding) values ('late', '[1,2,3]')`),
    ).rejects.toMatchObject({
      code: '25006',
      message: expect.stringContaining('prepared for pg_upgrade'),
    });
    expect(await cli('prepare-pg-upgrade', 'n2', '--json')).toMatchObject({
      code: 1,
      stderr: expect.stringMatching(/"code": ?"pg_upgrade_refused".*one node at a time/s),
    });

    await first.stop();
    await first.upgrade(18);
    for (const writer of writers.slice(1)) await written(writer);
    await first.start();

    await replicates(stage);
    expect(await query(first, 'show server_version')).toEqual([
      { server_version: expect.stringMatching(/^18/) },
    ]);
    expect(await identityOf(first)).toMatchObject({ number, confirmed: true, problem: null });
    expect(await query(first, 'select failover from pg_replication_slots')).toEqual([
      { failover: true },
      { failover: true },
    ]);
    expect(await copiesOf(stage)).toEqual([]);
  }));
