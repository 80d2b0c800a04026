/** Health names Kafka while its brokers are away. */
import { expect, test } from '@jest/globals';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import { followAdvice, healthOf, untilHealthy, untilProblem } from './health-fixture.ts';

const kafka = await kafkaAvailable();
if (kafka.kind === 'unavailable') process.stderr.write(`skipped: health without Kafka (${kafka.reason})\n`);

(kafka.kind === 'available' ? test : test.skip)(
  'a frozen or dead broker is blamed, and no node',
  async () => {
    const env = {
      PGQUORUM_HEARTBEAT_INTERVAL_MS: '500',
      PGQUORUM_LAG_READY_MAX_MS: '3000',
    };
    await using cluster = await startCluster({ count: 2, brokers: 'own', env });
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
