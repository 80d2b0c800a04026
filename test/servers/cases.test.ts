/** Upgrades and failovers with Kafka, one after the other, and when something is missing or goes wrong. */
import { expect, test } from '@jest/globals';
import { dirname, join } from 'node:path';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { query } from '#testing/query.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { withUserSession } from '../harness/checkers/states.ts';
import { copyFolder, identityOf } from '../identity/copies.ts';
import { drained, replicates, written } from '../identity/writers.ts';
import {
  configure,
  copiesOf,
  failOver,
  failOverWithBacklog,
  onPrimary,
  onStandby,
  standbyOf,
  startStandby,
  untilMirrored,
  withStage,
  type Stage,
} from './stage.ts';

const availability = await kafkaAvailable();
const testWithKafka = availability.kind === 'available' ? test : test.skip;

const done = { code: 0 };
/** For a condition whose check starts a process. */
const byCommand = { ...longWait, everyMs: 1500 };

async function upgrade({ first, cli }: Stage): Promise<void> {
  expect(await cli('prepare-pg-upgrade', 'n1')).toMatchObject(done);
  await first.stop();
  await first.upgrade(18);
  await first.start();
}

testWithKafka(
  'with Kafka, neither a failover nor the upgrade of the promoted server copies anything',
  async () =>
    withStage({ log: 'kafka', spare: 1, children: 'replicators' }, async (stage) => {
      await startStandby(stage);
      await configure(standbyOf(stage), onStandby);
      await configure(stage.first, onPrimary);
      await untilMirrored(stage);
      await failOverWithBacklog(stage);
      // pg_upgrade resets the timeline from 2 to 1. The node must keep its number anyway.
      const { number } = await identityOf(stage.first);
      await upgrade(stage);
      await replicates(stage);
      expect(await identityOf(stage.first)).toMatchObject({ number });
      expect(await copiesOf(stage)).toEqual([]);
    }),
);

test('pg_upgrade refuses a node that is not prepared; a preparation can fail, be repeated and be cancelled', () =>
  withStage({ children: 'replicators' }, async (stage) => {
    const { first, replicator, cli } = stage;
    await replicator.stop();
    for (const writer of stage.writers) await written(writer);
    expect(await cli('prepare-pg-upgrade', 'n1', '--wait-ms', '500')).toMatchObject({
      code: 1,
      stderr: expect.stringContaining('have reached n2 and n3'),
    });
    await first.stop();
    await expect(first.upgrade(18)).rejects.toThrow(/logical replication slots/);
    await first.start();
    await replicator.start();
    await replicates(stage);

    await withUserSession(first, async (client) => {
      await client.query(`begin; insert into docs (id, embedding) values ('open', '[1,2,3]')`);
      expect(await cli('prepare-pg-upgrade', 'n1', '--wait-ms', '5000')).toMatchObject({
        code: 1,
        stderr: expect.stringContaining('has not ended'),
      });
      await client.query('commit');
    });
    await replicates(stage);

    await query(first, `select pg_create_logical_replication_slot('other', 'pgoutput')`);
    expect(await cli('prepare-pg-upgrade', 'n1')).toMatchObject({
      code: 1,
      stdout: expect.stringContaining('the logical slot other'),
    });
    await query(first, `select pg_drop_replication_slot('other')`);
    expect(await cli('prepare-pg-upgrade', 'n1')).toMatchObject(done);
    expect((await cli('status')).stdout).toMatch(/n1 is prepared for\s+pg_upgrade/);
    // The cancel must also work with a replicator that was started while the node was prepared for pg_upgrade.
    await replicator.kill();
    await first.restart();
    await replicator.start();
    expect(await cli('prepare-pg-upgrade', 'n1', '--cancel')).toMatchObject(done);
    await replicates(stage);
    expect(await copiesOf(stage)).toEqual([]);
  }));

test('a write that passes the closed node is copied to the others, also while its slots are created', () =>
  withStage({ major: [16, 18, 18] }, async (stage) => {
    const { first, servers, writers, cli } = stage;
    await withUserSession(first, async (client) => {
      await client.query('begin isolation level repeatable read; select 1');
      expect(await cli('prepare-pg-upgrade', 'n1')).toMatchObject(done);
      await client.query(`insert into docs (id, embedding) values ('passed', '[1,2,3]'); commit`);
      writers[0]!.kept.push('passed');
    });
    expect(await cli('prepare-pg-upgrade', 'n1', '--cancel')).toMatchObject(done);
    await replicates(stage);
    expect(await copiesOf(stage)).toContainEqual(expect.stringContaining('is missing'));
    for (const server of servers)
      expect(await query(server, `select from docs where id = 'passed'`)).toHaveLength(1);

    await withUserSession(first, async (client) => {
      await client.query('begin isolation level repeatable read; select 1');
      expect(await cli('prepare-pg-upgrade', 'n1')).toMatchObject(done);
      // Takes a transaction id, so that the creation of the first new slot waits for this transaction.
      await client.query('select pg_current_xact_id()');
      const cancelled = cli('prepare-pg-upgrade', 'n1', '--cancel');
      await eventually(
        'a slot is being created',
        async () => (await query(first, 'select from pg_replication_slots')).length > 0,
      );
      await client.query(`insert into docs (id, embedding) values ('later', '[1,2,3]'); commit`);
      writers[0]!.kept.push('later');
      expect(await cancelled).toMatchObject(done);
    });
    await replicates(stage);
    for (const server of servers)
      expect(await query(server, `select from docs where id = 'later'`)).toHaveLength(1);
  }));

test('a peer that cannot write does not keep the node closed', () =>
  withStage({}, async (stage) => {
    const { servers, writers, cli } = stage;
    const peer = servers[1]!;
    expect(await cli('prepare-pg-upgrade', 'n1')).toMatchObject(done);
    await writers[1]!.pause();
    await configure(peer, { default_transaction_read_only: 'on' });
    expect(await cli('prepare-pg-upgrade', 'n1', '--cancel')).toMatchObject(done);
    await written(writers[0]!);
    await configure(peer, { default_transaction_read_only: 'off' });
    writers[1]!.resume();
    await replicates(stage);
  }));

test('a cancel opens an upgraded node whose peers are gone, and they get its writes if they return', () =>
  withStage({ major: [16, 18, 18] }, async (stage) => {
    const { first, servers, writers, cli } = stage;
    expect(await cli('prepare-pg-upgrade', 'n1')).toMatchObject(done);
    await Promise.all(servers.map((server) => server.stop()));
    await first.upgrade(18);
    await first.start();
    expect(await cli('prepare-pg-upgrade', 'n1', '--cancel')).toMatchObject(done);
    await written(writers[0]!);
    await Promise.all(servers.slice(1).map((server) => server.start()));
    await replicates(stage);
  }));

test('a node that goes back to its old server after the upgrade is opened by a cancel, and resynced', () =>
  withStage({}, async (stage) => {
    const { first, writers, cli } = stage;
    await upgrade(stage);
    await replicates(stage);
    await drained(stage, 0);
    await first.stop();
    await copyFolder(join(dirname(first.dataDir), 'old'), first.dataDir);
    await first.start();
    writers[0]!.resume();
    expect(await cli('prepare-pg-upgrade', 'n1', '--cancel')).toMatchObject(done);
    await replicates(stage);
    expect(await copiesOf(stage)).toContainEqual(expect.stringContaining('n1 has a new number'));
  }));

test('doctor names each missing setting, and a standby that lacks what a peer has read is resynced', () =>
  withStage({ spare: 1, children: 'replicators' }, async (stage) => {
    const { first, standby, servers, writers, replicator, cli } = stage;
    const watched = [...Object.keys({ ...onPrimary, ...onStandby }), 'primary_slot_name', 'standby_absent'];
    const untilMissing = (...checks: string[]) =>
      eventually(
        `doctor names ${checks.join(', ')}`,
        async () => {
          const { findings } = JSON.parse((await cli('--json', 'doctor')).stdout) as {
            findings: { check: string }[];
          };
          expect(findings.map(({ check }) => check).filter((check) => watched.includes(check))).toEqual(
            checks,
          );
          return true;
        },
        byCommand,
      );
    await untilMissing();
    await startStandby(stage);
    await untilMissing('synchronous_standby_names', 'synchronized_standby_slots', 'hot_standby_feedback');
    await configure(first, onPrimary);
    await configure(standbyOf(stage), { hot_standby_feedback: 'on' });
    await untilMissing('sync_replication_slots');
    await configure(standbyOf(stage), onStandby);
    await untilMissing();
    await untilMirrored(stage);

    await standby.stop();
    const behind = join(dirname(standby.dataDir), 'behind');
    await copyFolder(standby.dataDir, behind);
    await configure(first, { synchronous_standby_names: '' });
    await untilMissing('standby_absent');
    await eventually(
      'status says why',
      async () => /no standby\s+reads\s+standby1/.test((await cli('status')).stdout),
      byCommand,
    );
    await standby.start();
    await writers[0]!.pause();
    await replicates({ servers, writers: writers.slice(1) });
    await eventually('the peers have all writes of the node', async () => {
      for (const peer of servers.slice(1))
        expect(await query(peer, 'select from docs where id = $1', [writers[0]!.kept.at(-1)])).toHaveLength(
          1,
        );
      return true;
    });

    // Hides the loss from two checks, as if only the last moment had been lost. The peers forget the identity nonce of
    // n1, and a filler message moves the end of its WAL forward.
    await replicator.kill();
    for (const peer of servers.slice(1))
      await query(peer, `delete from pgquorum.remembered where name = 'n1'`);
    await failOver(stage, behind);
    await query(first, `select pg_logical_emit_message(true, 'filler', repeat('x', 32000000))`);
    writers[0]!.resume();
    await replicator.start();
    await replicates(stage);
    expect(await copiesOf(stage)).toContainEqual(expect.stringContaining('than the standby had received'));
  }));
