/** Health names Kafka while its brokers are away. */
import { expect, test } from '@jest/globals';
import { startKafka } from '#testing/broker.kafka.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { listeningLogger } from '#testing/logger.ts';
import { eventually } from '#testing/wait.ts';
import { startReplicator } from '../../apps/replicator/src/app.module.ts';
import { freshGateway } from '../harness/cluster.ts';
import { settingsFor } from '../support/gateway-fixture.ts';
import { followAdvice, healthOf, untilHealthy, untilProblem } from './health-fixture.ts';

const kafka = await kafkaAvailable();
if (kafka.kind === 'unavailable') process.stderr.write(`skipped: health without Kafka (${kafka.reason})\n`);

(kafka.kind === 'available' ? test : test.skip)(
  'a frozen or dead broker is blamed, and no node',
  async () => {
    await using broker = await startKafka();
    const env = {
      PGQUORUM_KAFKA_BROKERS: broker.brokers.join(),
      PGQUORUM_HEARTBEAT_INTERVAL_MS: '200',
      PGQUORUM_LAG_READY_MAX_MS: '3000',
    };
    await using gateway = await freshGateway({ count: 2, env });
    const [node] = await gateway.sql<{ cluster: string }>(0, 'select cluster from pgquorum.node');
    const start = () =>
      startReplicator(settingsFor(gateway.nodes, node!.cluster, env), listeningLogger().logger);
    const untilOnlyKafka = () =>
      eventually('Kafka is the only problem', async () => {
        expect(await healthOf(gateway)).toMatchObject({
          status: 'degraded',
          unavailable: [{ fails: ['current_reads'], what: expect.stringMatching(/on n1, n2 may miss/) }],
          problems: [
            { code: 'kafka_unavailable', cause: 'kafka', what: expect.stringMatching(/n1, n2.*ECONN/) },
          ],
        });
        return true;
      });
    let replicator = await start();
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
      await replicator.close();
      await broker.kill9();
      replicator = await start();
      await untilOnlyKafka();
    } catch (cause) {
      // Restart the broker, because a replicator does not close before Kafka has received its last changes.
      await broker.kill9();
      await broker.start();
      throw cause;
    } finally {
      await replicator.close();
    }
  },
);
