/**
 * A table can change without a change in the log. pgquorum then reports a gap to `consumeChanges`, and to the clients
 * of the gateway's stream.
 */
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { logSlot } from '#core/model/names.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { jobWait } from '../../harness/faults/topology.ts';
import { Following } from '../../kafka/following.ts';
import { asApp, quietly, schemasConverged, startApplication } from '../../schemas/application.ts';
import { describeWithKafka } from '../../support/with-kafka.ts';
import { allOf } from '../import-export/line-client.ts';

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
    // Like any message, the gap comes at least once: both the step of the job and the feed of a topic may be repeated.
    const gaps = new Set(consumer.gaps.map(({ collection, reason }) => `${collection ?? '*'}: ${reason}`));
    expect([...gaps]).toEqual(['*: node n1 was lost, and with it the end of its log']);
  });
});

describeWithKafka('changes of a whole table', () => {
  const folder = mkdtempSync(join(tmpdir(), 'pgquorum-gap-backups-'));
  let cluster: Cluster;
  let consumer: Following;
  let marks = 0;

  beforeAll(async () => {
    cluster = await startApplication({ count: 2, log: 'kafka', env: { PGQUORUM_BACKUP_TARGET: folder } });
    consumer = cluster.use(follow(cluster));
    await asApp(cluster, 0, `create table mark (id int primary key); create type size as enum ('s', 'm')`);
    await schemasConverged(cluster);
  });
  afterAll(async () => {
    await cluster?.[Symbol.asyncDispose]();
    rmSync(folder, { recursive: true, force: true });
  });

  /** Returns the collections of the gaps that the nodes have published since the last call. */
  async function newGaps(): Promise<(string | null)[]> {
    for (const place of cluster.places) {
      await asApp(cluster, place, `insert into mark values (${(marks += 1)})`);
      await consumer.has(String(marks));
    }
    return [...new Set(consumer.gaps.splice(0).map(({ collection }) => collection))];
  }

  async function migrate(sql: string): Promise<void> {
    await quietly(cluster, () => asApp(cluster, 0, sql));
    await schemasConverged(cluster);
  }

  async function create(name: string): Promise<string> {
    await migrate(`create table ${name} (id text primary key, price int, size size);
      alter table ${name} add note text; insert into ${name} values ('a', 5, 's')`);
    expect(await newGaps()).toEqual([]);
    return eventually('the gateway knows the table', () => cluster.client().position(name));
  }

  test.each([
    ['added', `alter table added add state text not null default 'active'`],
    ['renamed', 'alter table renamed rename note to remark'],
    ['narrowed', 'alter table narrowed drop note'],
    ['converted', 'alter table converted alter price type int using price * 100'],
  ])('a schema change is a gap of the table %s: %s', async (name, sql) => {
    const from = await create(name);
    await migrate(sql);
    expect(await newGaps()).toEqual([name]);
    await expect(changesSince(cluster, name, from)).rejects.toMatchObject(expired);
    // The nodes have repeated the statement, and copy nothing.
    expect((await cluster.everywhere(`select from pgquorum.event where type = 'resync'`)).flat()).toEqual([]);
  });

  test('a new name for a value of an enum is a gap of the tables that use the enum', async () => {
    await create('sized');
    await migrate(`alter type size rename value 'm' to 'medium'`);
    const gaps = await newGaps();
    expect(gaps).toContain('sized');
    expect(gaps).not.toContain('mark');
  });

  test('an index or a constraint is no gap', async () => {
    const from = await create('indexed');
    await migrate('create index on indexed (price); alter table indexed add check (price > 0)');
    expect(await newGaps()).toEqual([]);
    await changesSince(cluster, 'indexed', from);
  });

  test('a table that is dropped and created again is a gap', async () => {
    const from = await create('again');
    await migrate('drop table again; create table again (id text primary key)');
    expect(await newGaps()).toEqual(['again']);
    await cluster.healthy();
    await expect(changesSince(cluster, 'again', from)).rejects.toMatchObject(expired);
  });

  test('a collection that is dropped is a gap, and so is the restore that creates it again', async () => {
    const run = async (path: string, body: object): Promise<void> => {
      const { job } = await cluster.call<{ job: { id: string } }>('POST', path, body);
      expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
    };
    await cluster.insist('PUT', '/v1/collections/docs', { dimension: 3 });
    await insert(cluster, 0, 'saved');
    await cluster.converged('docs');
    await cluster.healthy();
    await run('/v1/backups', {});
    expect(await newGaps()).toEqual([]);
    await cluster.insist('DELETE', '/v1/collections/docs');
    const dropped = await newGaps();
    await run('/v1/restores', { collections: ['docs'] });
    expect([dropped, await newGaps()]).toEqual([['docs'], ['docs']]);
  });
});
