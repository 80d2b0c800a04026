/** A stream that gets nothing from the topic of a node says so, and does not look as if it were up to date. */
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { listen } from '../../changelog/change-listener.ts';
import { startCluster } from '../../harness/cluster.ts';
import { describeWithKafka } from '../../support/with-kafka.ts';

describeWithKafka('a stream from Kafka', () => {
  test('names the nodes in `waiting` while their broker is down, or nothing feeds their topic', async () => {
    await using cluster = await startCluster({
      count: 2,
      brokers: 'own',
      replicators: 'each',
      collections: ['docs'],
    });
    await cluster.ready();
    await using listener = await eventually('the topics are there', () => listen(cluster.gateways[0]!.url));
    const waitsFor = (nodes: string[], meanwhile?: () => Promise<unknown>) =>
      eventually(`the stream waits for [${nodes.join()}]`, async () => {
        await meanwhile?.();
        expect(Object.keys(listener.waiting).toSorted()).toEqual(nodes);
        return true;
      });
    for (const place of cluster.places)
      await cluster.query(place, `insert into docs (id) values ('${place}')`);
    await listener.until(2);
    const [broker] = cluster.ownBrokers;
    await broker!.kill9();
    await waitsFor(['n1', 'n2']).finally(() => broker!.start());
    await waitsFor([]);

    // The changes of n1 keep the stream busy, and must not hide that those of n2 are missing.
    await cluster.replicators[1]!.stop();
    await waitsFor(['n2'], () => cluster.query(0, `insert into docs (id) values (gen_random_uuid())`));
    expect(listener.problems).toEqual([]);
  });
});
