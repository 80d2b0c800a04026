/**
 * What happens to a table without a change in the log is reported as a gap: to `consumeChanges`, and to the clients of
 * the gateway's stream.
 */
import { describe, expect, test } from '@jest/globals';
import { logSlot } from '#core/model/names.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { jobWait } from '../../harness/faults/topology.ts';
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

  test('a lost node is a gap, which comes when the other nodes have compared their rows', async () => {
    await using cluster = await startCluster({
      log: 'kafka',
      servers: true,
      replicators: 'each',
      collections: ['docs'],
    });
    await cluster.ready();
    await using consumer = follow(cluster);
    await insert(cluster, 0, 'before');
    await consumer.has('before');
    // Nothing feeds the topic of n1. A read at `all` finds that the others lack the row, and delivers it.
    await cluster.replicators[0]!.stop();
    const client = cluster.client();
    await insert(cluster, 0, 'direct');
    await eventually('n2 has the row', async () => {
      await client.vectors.get('docs', 'direct', { consistency: 'all' });
      return (await cluster.query(1, `select from docs where id = 'direct'`)).length === 1;
    });
    await cluster.servers[0]!.kill9();
    cluster.places = [1, 2];
    const { job } = await eventually('the removal begins', () =>
      client.replication.removeReplica('n1', { lost: true }),
    );
    expect(await cluster.finished(job.id, jobWait)).toMatchObject({ state: 'done' });
    await insert(cluster, 1, 'after on n2');
    await insert(cluster, 2, 'after on n3');
    await Promise.all([consumer.has('after on n2'), consumer.has('after on n3')]);
    expect(consumer.keys).not.toContain('direct');
    expect(consumer.gaps).toMatchObject([{ collection: null, reason: expect.stringContaining('n1') }]);
  });
});
