/** A running cluster moves from the WAL to Kafka. */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import { prepareForPgUpgrade } from '#core/membership/pg-upgrade/prepare.pg.ts';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { archivedKeys, archiveEnv, scheduleOn } from '../features/backup/scheduling.ts';
import { temporaryFolder } from '../features/backup/target-contract.ts';
import { runCli } from '../cli/run.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { followAdvice } from '../health/health-fixture.ts';

const withKafka = (await kafkaAvailable()).kind === 'available' ? test : test.skip;

/** Until it is disposed, it inserts a row and raises the counter in each transaction. Any failure fails the test. */
function keepWriting(cluster: Cluster, place: number, written: string[]): AsyncDisposable {
  const over = new AbortController();
  const write = async (): Promise<void> => {
    await using session = await cluster.session(place);
    for (let count = 0; !over.signal.aborted; count++) {
      const key = `${place} ${count}`;
      await session.query(`insert into docs values ('${key}', '[1,2,3]');
        select pgquorum.crdt_change('docs', 'counter', '{"stock": {"increment": 1}}')`);
      written.push(key);
      await sleep(50); // spares the processor
    }
  };
  const writing = write();
  writing.catch(() => undefined); // the disposal throws it
  return { [Symbol.asyncDispose]: () => (over.abort(), writing) };
}

withKafka(
  'under writes, with a kill and a node that is down, nothing is lost, counted twice or copied',
  async () => {
    using folder = temporaryFolder();
    const brokers = { PGQUORUM_KAFKA_BROKERS: (await sharedKafka()).brokers.join(',') };
    await using cluster = await startCluster({
      servers: true,
      spare: 1,
      replicators: 'each',
      children: 'replicators',
      collections: { docs: { conflicts: { strategy: 'crdt', crdt: { stock: 'pn-counter' } } } },
      // Anti-entropy would repair what the move has lost.
      env: { ...archiveEnv(folder.path), PGQUORUM_VERIFY_ROWS_PER_S: '0' },
    });
    const restart = async (place: number): Promise<void> => {
      await cluster.replicators[place]!.kill();
      await cluster.replicators[place]!.start(brokers);
    };
    const reads = (place: number, expected: string) =>
      eventually(
        `node ${place + 1} reads ${expected}`,
        async () => {
          const sql = `select string_agg(log, ' ' order by origin) as logs from pgquorum.source`;
          expect(await cluster.query(place, sql)).toEqual([{ logs: expected }]);
          return true;
        },
        longWait,
      );
    // The third node must not get the archive: it goes down later, and a new backup would then replace this one.
    await cluster.replicators[2]!.stop();
    const backup = await scheduleOn(cluster);
    await cluster.replicators[2]!.start();
    await cluster.query(0, `insert into docs values ('counter', '[1,2,3]')`);
    await cluster.converged('docs');
    const from = await cluster.client().position('docs');
    await expect(cluster.startGateway(brokers)).rejects.toThrow('run pgquorum move-to-kafka');

    const written: string[] = [];
    {
      await using writers = new AsyncDisposableStack();
      for (const place of [0, 1]) writers.use(keepWriting(cluster, place, written));
      {
        await using _third = keepWriting(cluster, 2, written);
        expect(await runCli(['move-to-kafka', '--yes', '--url', cluster.gateways[0]!.url])).toMatchObject({
          code: 0,
        });
        await restart(0);
        await reads(0, 'capture wal wal');
        await expect(cluster.startGateway()).rejects.toThrow('set PGQUORUM_KAFKA_BROKERS to its brokers');
        const upgrade = { nodes: cluster.addresses(), cluster: cluster.name, node: 'n2', waitMs: 30_000 };
        await expect(prepareForPgUpgrade(upgrade)).rejects.toThrow('Kafka has not ended');
        const { name, url, zone } = cluster.address(3);
        const { job } = await cluster.client().replication.addReplica({ name, url, zone });
        expect((await cluster.finished(job.id)).error?.detail).toContain('Kafka has not ended');
      }
      await followAdvice(cluster.gateway, { code: 'log_moving' }, async ({ says }) => {
        says(/restart the replicators of n2, n3 with PGQUORUM_KAFKA_BROKERS/);
        await cluster.replicators[2]!.kill();
        await cluster.servers[2]!.stop();
        await restart(1);
        await reads(0, 'capture kafka wal');
        await restart(0);
        await reads(1, 'kafka capture wal');

        // The third node is far behind now. It must apply the WAL before it continues in the topics.
        await cluster.servers[2]!.start();
        await restart(2);
        await reads(2, 'kafka kafka capture');
        await reads(0, 'capture kafka kafka');
        await reads(1, 'kafka capture kafka');
      });
    }
    await cluster.query(2, `insert into docs values ('last', '[1,2,3]')`);

    const keys = [...written, 'counter', 'last'].toSorted();
    await cluster.converged('docs');
    for (const rows of await cluster.everywhere<{ id: string }>('select id from docs'))
      expect(rows.map(({ id }) => id).toSorted()).toEqual(keys);
    const each = async (sql: string, expected: object[]) =>
      expect(await cluster.everywhere(sql)).toEqual(cluster.places.map(() => expected));
    await each(`select (pgquorum.crdt_get('docs', 'counter') ->> 'stock')::int as n`, [
      { n: written.length },
    ]);
    await each(
      `select body from pgquorum.event where type = 'resync' and body ->> 'happened' = 'started'`,
      [],
    );
    await eventually('the slots of the edges are dropped', async () => {
      await each(`select slot_name from pg_replication_slots where slot_name ~ '_[0-9]+_[0-9]+$'`, []);
      return true;
    });
    expect([...new Set(await archivedKeys(cluster, folder.path, backup))].toSorted()).toEqual(keys);

    await cluster.gateways[0]!.stop();
    await cluster.gateways[0]!.start(brokers);
    await expect(cluster.client().changes('docs', { from }).next()).rejects.toMatchObject({
      code: 'position_expired',
    });
    await cluster.healthy(longWait);
  },
);
