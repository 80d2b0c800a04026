/**
 * A broker dies. If it returns with its data, or without only the last messages, no reader has a gap (missed changes).
 * If it has lost all data, all readers have a gap. Users write on all nodes all the time, and the nodes must have the
 * same data at the end.
 */
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { topicName } from '#core/model/names.ts';
import { arrives, has, written } from '../identity/writers.ts';
import { describeWithKafka } from '../support/with-kafka.ts';
import { allReady, finish, happened, showsAndRepairs, startWithKafka } from './gaps.ts';

describeWithKafka('with Kafka as the change log', () => {
  test('a broker that returns with its data is no gap; lost data is noticed, shown and repaired', async () => {
    await using writing = await startWithKafka('own');
    const { cluster, servers, writers } = writing;
    const { replicators } = cluster;
    const broker = cluster.ownBrokers[0]!;
    const resyncs = () => Promise.all(servers.map((server) => happened(server, 'started')));
    const before = await resyncs();
    await broker.kill9();
    const meanwhile = await written(writers[1]!);
    await broker.start();
    for (const at of [0, 2]) await arrives(servers[at]!, meanwhile);
    expect(await resyncs()).toEqual(before);

    // A power failure: the last acknowledged messages are lost. One node has read them, another one has not.
    await replicators[2]!.kill();
    const sizes = broker.logSizes(topicName(cluster.name, 'n1'));
    const cut = await written(writers[0]!);
    await arrives(servers[1]!, cut);
    // The feed (which sends a node's WAL to Kafka) records its position once a second. It resends later changes without
    // recording an event. The test expects that event, so the position must be past the write.
    const [end] = await cluster.query(0, `select (pg_current_wal_insert_lsn() - '0/0')::text as lsn`);
    await eventually('the feed has recorded that the topic has the write', async () => {
      const sent = await cluster.query(0, 'select from pgquorum.sent where position >= $1', [end!['lsn']]);
      return sent.length > 0;
    });
    await broker.kill9();
    broker.loseSince(sizes);
    await broker.start();
    await replicators[2]!.start();
    for (const at of [1, 2]) {
      await arrives(servers[at]!, cut);
      const later = await written(writers[0]!);
      await arrives(servers[at]!, later);
    }
    expect(await happened(servers[0]!, 'sent again')).toBeGreaterThan(0);
    expect(await resyncs()).toEqual(before);

    // The broker loses all its data, including messages that the third node has not read yet.
    await replicators[2]!.kill();
    const missed = await written(writers[0]!);
    await arrives(servers[1]!, missed);
    await broker.kill9();
    await broker.loseData();
    const reason = /created again|ends before/;
    expect(await has(servers[2]!, missed)).toBe(false);
    // The third replicator must run. Otherwise its edges show as down, and that status hides the resync.
    await showsAndRepairs(writing, { from: 'n1', to: 1, reason }, async () => {
      await broker.start();
      await replicators[2]!.start();
    });
    await arrives(servers[2]!, missed);
    await allReady(writing);
    await finish(writing);
  });
});
