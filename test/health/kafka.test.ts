/** Health names Kafka while its brokers are away. */
import { expect, test } from '@jest/globals';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import { createPortRole, portUrl, sqlPortEnv } from '../harness/sql-port.ts';
import { Wire } from '../sql/wire.ts';
import { followAdvice, healthOf, untilHealthy, untilProblem } from './health-fixture.ts';

const kafka = await kafkaAvailable();
if (kafka.kind === 'unavailable') process.stderr.write(`skipped: health without Kafka (${kafka.reason})\n`);

(kafka.kind === 'available' ? test : test.skip)(
  'a frozen or dead broker is blamed, and no node',
  async () => {
    const env = {
      ...sqlPortEnv,
      PGQUORUM_HEARTBEAT_INTERVAL_MS: '500',
      PGQUORUM_LAG_READY_MAX_MS: '3000',
    };
    await using cluster = await startCluster({ count: 2, brokers: 'own', env, collections: ['docs'] });
    await createPortRole(cluster);
    const { gateway, replicator } = cluster;
    const broker = cluster.ownBrokers[0]!;
    const untilOnlyKafka = () =>
      eventually(
        'Kafka is the only problem',
        async () => {
          expect(await healthOf(gateway)).toMatchObject({
            status: 'degraded',
            unavailable: [{ fails: ['current_reads'], what: expect.stringMatching(/on n1, n2 may miss/) }],
            problems: [
              { code: 'kafka_unavailable', cause: 'kafka', what: expect.stringMatching(/n1, n2.*ECONN/) },
            ],
          });
          return true;
        },
        { ...longWait, everyMs: 300 },
      );

    try {
      await untilHealthy(gateway);
      // Requests to a frozen broker do not fail for a long time, so only the lag shows the problem.
      broker.signal('SIGSTOP');
      expect((await untilProblem(gateway, { code: 'edge_lagging', cause: 'kafka' })).next).not.toContain(
        'disk',
      );
      using wire = await Wire.open(portUrl(cluster, { route: 'nearest' }));
      await wire.query(`insert into docs (id) values ('waits')`).upTo('PQ070');
      expect(wire.messages.at(-1)).toMatchObject({
        message: 'still waiting for the brokers of Kafka',
        detail: expect.stringMatching(/^Kafka has not taken[^.]*\.$/),
      });
      await untilProblem(gateway, { code: 'sql_commits_wait', cause: 'kafka' });
      const operations = [
        { op: 'upsert', collection: 'docs', vectors: [{ id: 'a', embedding: [1, 2, 3] }] },
      ] as const;
      wire[Symbol.dispose]();
      await expect(
        cluster.client().transactions.run(operations, { timeoutMs: 1500, retryForMs: 0 }),
      ).rejects.toThrow(/its brokers are down or slow/);
      await broker.kill9();
      await untilOnlyKafka();
      await followAdvice(gateway, { code: 'kafka_unavailable' }, ({ says }) => {
        says(/start the brokers/);
        return broker.start();
      });
      await untilHealthy(gateway);

      // A replicator that starts while Kafka is down fails elsewhere in the code. Health must report the same problem.
      await replicator.stop();
      await broker.kill9();
      await replicator.start();
      await untilOnlyKafka();
    } catch (cause) {
      // Restart the broker, because a replicator does not close before Kafka has received its last changes.
      await broker.kill9();
      await broker.start();
      throw cause;
    }
    // A replicator that has never reached Kafka must close without it.
    await replicator.stop();
  },
);
