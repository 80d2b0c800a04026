/**
 * What happens to a table without a change in the log is reported as a gap: to `consumeChanges`, and to the clients of
 * the gateway's stream.
 */
import { describe, expect, test } from '@jest/globals';
import { logSlot } from '#core/model/names.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { Following } from '../../kafka/following.ts';
import { allOf } from '../import-export/line-client.ts';

const availability = await kafkaAvailable();
const describeWithKafka = availability.kind === 'available' ? describe : describe.skip;

const follow = (cluster: Cluster): Following =>
  new Following({ brokers: [...cluster.brokers], cluster: cluster.name });

const insert = (cluster: Cluster, place: number, id: string) =>
  cluster.query(place, `insert into docs (id, embedding) values ($1, '[1,2,3]')`, [id]);

/** Reads the stream from the position to its present end. */
const changesSince = (cluster: Cluster, collection: string, from: string) =>
  allOf(cluster.client().changes(collection, { from, until: 'now', signal: AbortSignal.timeout(30_000) }));

const expired = { code: 'position_expired' };

describeWithKafka('changes that no topic has', () => {
  test('a lost slot is a gap', async () => {
    await using cluster = await startCluster({ count: 2, log: 'kafka', collections: ['docs'] });
    await using consumer = follow(cluster);
    await insert(cluster, 0, 'before');
    await consumer.has('before');
    const from = await cluster.client().position('docs');
    await cluster.replicator.stop();
    await insert(cluster, 0, 'lost');
    await cluster.dropSlot(0, logSlot(cluster.name, cluster.numbered[0]!.number));
    await cluster.replicator.start();
    await cluster.converged('docs');
    await insert(cluster, 0, 'after');
    await consumer.has('after');
    expect(consumer.keys).toEqual(['before', 'after']);
    expect(consumer.gaps).toMatchObject([{ kind: 'marked', origin: 'n1', collection: null }]);
    await expect(changesSince(cluster, 'docs', from)).rejects.toMatchObject(expired);
  });
});
