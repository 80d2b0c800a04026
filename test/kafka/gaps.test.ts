/**
 * Gaps with Kafka as the change log. If a reader has missed changes, this must be noticed, reported and repaired
 * automatically, whatever the cause: topics whose first messages expired, deleted topics, or feeds whose slot is gone.
 * All nodes are written to all the time. At the end they must have the same data, no acknowledged write may be lost,
 * and no deleted row may return.
 *
 * All tests use the same cluster, one after the other. For a broker that dies, see data-loss.test.ts. For nodes
 * that go back to an earlier state, see identity.test.ts.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { Kafka, logLevel, type Admin } from 'kafkajs';
import { query } from '#testing/query.pg.ts';
import { isLong } from '#testing/variables.ts';
import { eventually } from '#testing/wait.ts';
import { logSlot, topicName } from '#core/model/names.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import type { Cluster } from '../harness/cluster.ts';
import type { Program } from '../harness/program.ts';
import { identityOf } from '../identity/copies.ts';
import { arrives, has, written, type Writer, type WrittenCluster } from '../identity/writers.ts';
import { describeWithKafka } from '../support/with-kafka.ts';
import { allReady, finish, happened, showsAndRepairs, sourceOn, startWithKafka } from './gaps.ts';

let admin: Admin;
let writing: WrittenCluster;
let cluster: Cluster;
let servers: TestServer[];
let writers: Writer[];
let replicators: Program[];

/** Removes everything from the topic of a node, as retention does after some time. */
async function expire(name: string): Promise<void> {
  const topic = topicName(cluster.name, name);
  const partitions = (await admin.fetchTopicOffsets(topic)).map(({ partition }) => ({
    partition,
    offset: '-1',
  }));
  await admin.deleteTopicRecords({ topic, partitions });
}

describeWithKafka('with Kafka as the change log', () => {
  beforeAll(async () => {
    writing = await startWithKafka();
    ({ cluster, servers, writers } = writing);
    ({ replicators } = cluster);
    admin = new Kafka({ brokers: [...cluster.brokers], logLevel: logLevel.NOTHING }).admin();
    await admin.connect();
    cluster.use({ [Symbol.asyncDispose]: () => admin.disconnect() });
  });

  afterAll(async () => writing?.[Symbol.asyncDispose]());

  if (isLong)
    test('what expired while a reader was away is noticed, shown and copied', async () => {
      await replicators[1]!.kill();
      const missed = await written(writers[0]!);
      await arrives(servers[2]!, missed);
      for (const { name } of servers) if (name !== 'n2') await expire(name);
      expect(await has(servers[1]!, missed)).toBe(false);
      await showsAndRepairs(writing, { from: 'n1', to: 1, reason: /expired/ }, () => replicators[1]!.start());
      await arrives(servers[1]!, missed);
      await allReady(writing);
    });

  test('a topic that was deleted is made again, and all who read it copy, the one that was away too', async () => {
    await replicators[2]!.kill();
    const missed = await written(writers[0]!);
    await arrives(servers[1]!, missed);
    const logId = (await sourceOn(servers[1]!, 'n1')).logId;
    await showsAndRepairs(writing, { from: 'n1', to: 1, reason: /created again|ends before/ }, () =>
      admin.deleteTopics({ topics: [topicName(cluster.name, 'n1')] }),
    );
    expect((await sourceOn(servers[1]!, 'n1')).logId).not.toBe(logId);
    expect(await has(servers[2]!, missed)).toBe(false);
    await showsAndRepairs(writing, { from: 'n1', to: 2, reason: /created again/ }, () =>
      replicators[2]!.start(),
    );
    await arrives(servers[2]!, missed);
    await allReady(writing);
  });

  if (isLong)
    test('what was committed while the slot of a feed was gone is copied by all who read its topic', async () => {
      const [first] = servers;
      await replicators[0]!.kill();
      const slot = logSlot(cluster.name, (await identityOf(first!)).number as NodeNumber);
      await eventually('the slot is dropped', async () => {
        await query(first!, 'select pg_drop_replication_slot($1)', [slot]);
        return true;
      });
      const missed = await written(writers[0]!);
      await showsAndRepairs(
        writing,
        { from: 'n1', to: 2, reason: /feeds the topic of n1 was created again/ },
        () => replicators[0]!.start(),
      );
      expect(await happened(servers[0]!, 'slot remade')).toBeGreaterThan(0);
      for (const at of [1, 2]) await arrives(servers[at]!, missed);
      await allReady(writing);
    });

  if (isLong)
    test('an existing table is attached through the topics', async () => {
      await query(servers[0]!, 'create table notes (no bigint primary key, v vector(2), said text)');
      await query(
        servers[0]!,
        `insert into notes select i, '[1,2]', 'note ' || i from generate_series(1, 300) i`,
      );
      const answer = await cluster.gateway.send('POST', '/v1/collections/notes/attach', {
        body: { table: 'public.notes' },
      });
      expect(answer).toMatchObject({ status: 202, body: { created: ['n2', 'n3'] } });
      const { job } = answer.body as { job: { id: string } };
      await query(servers[0]!, `update notes set said = 'changed' where no <= 20`);
      expect(await cluster.finished(job.id)).toMatchObject({ state: 'done' });
      await query(servers[2]!, `delete from notes where no = 300`);
      const notes = (at: number) => query(servers[at]!, 'select * from notes order by no');
      await eventually('the delete is everywhere', async () => (await notes(0)).length === 299);
      await eventually('all hold the same', async () => {
        const all = await Promise.all([0, 1, 2].map(notes));
        return all.every((rows) => JSON.stringify(rows) === JSON.stringify(all[0]));
      });
    });

  test('in the end all nodes hold the same, nothing is lost and nothing deleted is back', () =>
    finish(writing));
});
