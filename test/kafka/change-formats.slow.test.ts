/**
 * Reads topics in other formats: with Kafka Connect and Debezium's transform, with Debezium's own deserializer, and as
 * CloudEvents.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { spawn } from 'node:child_process';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { text } from 'node:stream/consumers';
import type { INestApplicationContext } from '@nestjs/common';
import { Kafka, logLevel, type Admin } from 'kafkajs';
import { withClient } from '#embedded/database.pg.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { testDefinition } from '#testing/definition.ts';
import { freshNodes, type FreshNodes } from '#testing/fresh-nodes.pg.ts';
import { startGuarded } from '#testing/guarded-server.ts';
import { connectAvailable, kafkaAvailable } from '#testing/kafka-jars.ts';
import { eventually } from '#testing/wait.ts';
import { formatTopicName } from '#core/model/names.ts';
import { startReplicator } from '../../apps/replicator/src/app.module.ts';
import { REPLICATION, type Replication } from '../../apps/replicator/src/tokens.ts';
import { consumeChanges } from '../../libs/kafka/index.ts';
import { settingsFor } from '../support/gateway-fixture.ts';
import { metricIn } from '../support/metric-lines.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';

const kafka = await kafkaAvailable();
const connect = await connectAvailable();
for (const { kind, ...rest } of [kafka, connect])
  if (kind === 'unavailable')
    process.stderr.write(`skipped: topics in other formats (${JSON.stringify(rest)})\n`);
const describeWithConnect =
  kafka.kind === 'available' && connect.kind === 'available' ? describe : describe.skip;
const jars = connect.kind === 'available' ? join(connect.jars, '*') : '';

const guide = readFileSync(join(projectRoot, 'docs/guides/kafka.md'), 'utf8');
const recipe = (language: string): string =>
  new RegExp(`### Kafka Connect[^]*?\`\`\`${language}\\n([^]*?)\`\`\``).exec(guide)![1]!;
const rowsOf = async (url: string, statement: string): Promise<unknown[]> =>
  (await withClient(url, (client) => client.query(statement))).rows;

interface Message {
  readonly key: string;
  readonly value: string;
  readonly headers: Record<string, string>;
}

describeWithConnect('topics in the formats of others', () => {
  const formats = ['debezium', 'debezium-schema', 'cloudevents'] as const;
  let brokers: string[];
  let fresh: FreshNodes;
  let folder: string;
  const replicators: INestApplicationContext[] = [];
  const replicate = async (format: string): Promise<INestApplicationContext> => {
    const replicator = await startReplicator(
      settingsFor(fresh.nodes, fresh.cluster, {
        PGQUORUM_KAFKA_BROKERS: brokers.join(','),
        PGQUORUM_KAFKA_PARTITIONS: '2',
        PGQUORUM_CHANGE_FORMAT: format,
      }),
      createLogger({ app: 'test', level: 'silent' }),
    );
    replicators.push(replicator);
    return replicator;
  };
  const sql = async (node: number, statement: string): Promise<void> => {
    await rowsOf(fresh.nodes[node]!.url, statement);
  };

  beforeAll(async () => {
    ({ brokers } = await sharedKafka());
    fresh = await freshNodes({ count: 3 });
    folder = mkdtempSync(join(tmpdir(), 'pgquorum-connect-'));
    await replicate(formats[0]);
    const nodes = fresh.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
    await createCollection({ nodes, name: 'docs', definition: testDefinition });
    await createCollection({ nodes, name: 'notes', definition: testDefinition });
    for (const node of [0, 1, 2])
      await sql(
        node,
        `alter table docs add column n int8, add column price numeric(10,2), add column on_day date,
          add column at timestamptz, add column ok boolean, add column f float4, add column raw bytea`,
      );
    await Promise.all(formats.slice(1).map(replicate));
    await sql(0, `insert into docs (id, embedding, metadata) values ('first', '[1,0.1,-2]', '{"a": 1}')`);
    await sql(
      0,
      `insert into docs values ('full', '[1,2,3]', '{"long": 12345678901234567890}', 9007199254740993, 12.50,
        '2026-06-01', '2026-06-01T12:00:00.5Z', true, 0.1, '\\xff00')`,
    );
    await sql(0, `delete from docs where id = 'first'`);
  });

  afterAll(async () => {
    await Promise.all(replicators.map((replicator) => replicator.close()));
    await fresh[Symbol.asyncDispose]();
    rmSync(folder, { recursive: true, force: true });
  });

  /** Returns all messages of a topic as soon as it has the expected number. */
  async function messages(format: string, count: number): Promise<Message[]> {
    const topic = formatTopicName(fresh.cluster, 'n1', format);
    const client = new Kafka({ brokers, logLevel: logLevel.NOTHING });
    const admin = client.admin();
    await admin.connect();
    await eventually(`${topic} is there`, async () => (await admin.listTopics()).includes(topic));
    await admin.disconnect();
    const consumer = client.consumer({ groupId: `${topic}.${Date.now()}` });
    const found: Message[] = [];
    await consumer.connect();
    await consumer.subscribe({ topic, fromBeginning: true });
    await consumer.run({
      eachMessage: async ({ message }) => {
        const headers = Object.entries(message.headers ?? {}).map(([name, value]) => [name, String(value)]);
        found.push({
          key: String(message.key),
          value: String(message.value),
          headers: Object.fromEntries(headers) as Record<string, string>,
        });
      },
    });
    await eventually(`${count} messages in ${topic}`, () => found.length >= count);
    await consumer.disconnect();
    return found;
  }

  test('Debezium without schemas: before, after, source, op and ts_ms; its deserializer reads the rows', async () => {
    const found = await messages('debezium', 3);
    expect(found.length).toBe(3);
    const { metrics } = replicators[0]!.get<Replication>(REPLICATION);
    const counted = { origin: 'n1', format: 'debezium' };
    expect(metricIn(await metrics.registry.metrics(), 'pgquorum_changes_published_total', counted)).toBe(3);
    const [upsert, deletion] = found.filter(({ key }) => key === '{"__collection":"docs","id":"first"}');
    expect(JSON.parse(upsert!.value)).toMatchObject({
      before: null,
      after: { id: 'first', embedding: [1, 0.1, -2], metadata: '{"a": 1}', n: null, price: null },
      source: {
        connector: 'pgquorum',
        name: `pgquorum.${fresh.cluster}.n1`,
        db: fresh.cluster,
        schema: 'public',
        table: 'docs',
        origin: 'n1',
        origin_number: 1,
        id: upsert!.headers['id'],
      },
      op: 'r',
      ts_ms: expect.any(Number),
    });
    expect(JSON.parse(deletion!.value)).toMatchObject({
      before: { id: 'first', embedding: null },
      after: null,
      op: 'd',
    });
    expect(deletion!.headers).toMatchObject({
      op: 'delete',
      'content-type': 'application/json',
      collection: 'docs',
    });
    const runner = join(import.meta.dirname, 'debezium/ReadValues.java');
    const java = spawn('java', ['-cp', jars, runner], { stdio: ['pipe', 'pipe', 'inherit'] });
    java.stdin.end(found.map(({ value }) => `${value}\n`).join(''));
    const lines = (await text(java.stdout)).trim().split('\n');
    expect(lines.toSorted()).toEqual([
      'after {at=2026-06-01T12:00:00.500000Z, embedding=[1, 2, 3], f=0.1, id=full, metadata={"long": ' +
        '12345678901234567890}, n=9007199254740993, ok=true, on_day=20605, price=12.50, raw=/wA=}',
      'after {at=null, embedding=[1, 0.1, -2], f=null, id=first, metadata={"a": 1}, n=null, ok=null, ' +
        'on_day=null, price=null, raw=null}',
      'before {at=null, embedding=null, f=null, id=first, metadata=null, n=null, ok=null, on_day=null, ' +
        'price=null, raw=null}',
    ]);
  });

  test('CloudEvents: content type and id are those of the change, and numbers keep their digits', async () => {
    const found = await messages('cloudevents', 3);
    const full = found.find(({ key }) => key === 'docs\0full')!;
    expect(full.headers['content-type']).toBe('application/cloudevents+json; charset=UTF-8');
    expect(full.value).toContain('"metadata":{"long": 12345678901234567890}');
    expect(full.value).toContain('"n":9007199254740993');
    expect(JSON.parse(full.value)).toMatchObject({
      specversion: '1.0',
      id: full.headers['id'],
      source: `/pgquorum/${fresh.cluster}/n1`,
      type: 'pgquorum.change.upsert',
      subject: 'docs/full',
      time: expect.stringMatching(/Z$/),
      datacontenttype: 'application/json',
      data: {
        op: 'upsert',
        origin: 'n1',
        row: { id: 'full', price: 12.5, on_day: '2026-06-01', ok: true, f: 0.1 },
      },
    });
    const deletion = found.find(({ headers }) => headers['op'] === 'delete')!;
    expect(JSON.parse(deletion.value)).toMatchObject({
      type: 'pgquorum.change.delete',
      data: { key: 'first', row: null },
    });
  });

  test('a replicator that starts again goes on where it was', async () => {
    await Promise.all(replicators.splice(0).map((replicator) => replicator.close()));
    await sql(0, `insert into docs (id, embedding) values ('later', '[1,2,3]')`);
    await replicate('cloudevents');
    const found = await messages('cloudevents', 4);
    expect(found.map(({ key }) => key).filter((key) => key === 'docs\0later')).toHaveLength(1);
    expect(new Set(found.map(({ headers }) => headers['id'])).size).toBe(4);
  });

  /**
   * Makes each node the last writer of some rows. So in whatever order a sink reads the topics, it gets some older
   * changes after newer ones.
   */
  async function writeOnAllNodes(): Promise<void> {
    const put = (table: string, id: string, value: number): string =>
      `insert into ${table} (id, embedding, metadata) values ('${id}', '[${value},0,1]', '{"in": "${table}"}')
       on conflict (id) do update set embedding = excluded.embedding;`;
    for (const round of [0, 1, 2])
      for (const node of [0, 1, 2]) {
        const row = (node + round) % 3;
        const deletion = round === 2 ? `delete from docs where id = 'gone${row}'` : '';
        await sql(node, put('docs', `r${row}`, round) + put('docs', `gone${row}`, round) + deletion);
        if (round === 0) await sql(node, put('notes', `r${row}`, 7) + put('notes', `gone${row}`, 7));
      }
  }

  /** Starts a Kafka Connect worker with the sink from the guide, and a sink that writes n1's topic to a file. */
  async function startConnect(target: URL, file: string) {
    const converter = 'org.apache.kafka.connect.json.JsonConverter';
    const properties = {
      worker:
        `bootstrap.servers=${brokers.join(',')}\nkey.converter=${converter}\nvalue.converter=${converter}\n` +
        `listeners=http://127.0.0.1:0\noffset.storage.file.filename=${join(folder, 'offsets')}\n` +
        'plugin.discovery=service_load\noffset.flush.interval.ms=1000\n',
      file:
        'name=file\nconnector.class=org.apache.kafka.connect.file.FileStreamSinkConnector\ntasks.max=1\n' +
        `file=${file}\ntopics=${formatTopicName(fresh.cluster, 'n1', 'debezium-schema')}\ntransforms=unwrap\n` +
        'transforms.unwrap.type=io.debezium.transforms.ExtractNewRecordState\n' +
        'transforms.unwrap.delete.tombstone.handling.mode=rewrite\ntransforms.unwrap.add.fields=op,' +
        'source.origin\n',
      copy: recipe('properties')
        .replace('127.0.0.1:5432/warehouse', target.host + target.pathname)
        .replace('=connect\n', `=${target.username}\n`)
        .replace('=secret\n', `=${decodeURIComponent(target.password)}\n`)
        .replace('[.]default[.]', `[.]${fresh.cluster}[.]`),
    };
    for (const [name, lines] of Object.entries(properties))
      writeFileSync(join(folder, `${name}.properties`), lines);
    const files = Object.keys(properties).map((name) => join(folder, `${name}.properties`));
    const main = 'org.apache.kafka.connect.cli.ConnectStandalone';
    const args = ['-Xmx256m', '-XX:TieredStopAtLevel=1', '-XX:+UseSerialGC', '-cp', jars, main, ...files];
    return startGuarded({ folder: join(folder, 'worker'), command: 'java', args });
  }

  /** Whether the consumer group has committed the end offset of every partition of these topics. */
  async function hasRead(admin: Admin, groupId: string, topics: string[]): Promise<boolean> {
    for (const { topic, partitions } of await admin.fetchOffsets({ groupId, topics }))
      for (const { partition, high } of await admin.fetchTopicOffsets(topic))
        if (high !== '0' && partitions.find((one) => one.partition === partition)!.offset !== high)
          return false;
    return true;
  }

  test('Kafka Connect: the recipe keeps the newest rows of three nodes, and columns have their types', async () => {
    await replicate('debezium-schema');
    await writeOnAllNodes();
    // Kafka orders messages only within a partition. So the rows that signal the end must go into all shards.
    const endRows = 64;
    for (const node of [0, 1, 2])
      await sql(
        node,
        `insert into notes (id, embedding) select 'end${node}.' || n, '[1,2,3]' from generate_series(1, ${endRows}) n`,
      );
    const ends = new Set<string>();
    const allThere = new AbortController();
    await consumeChanges({
      kafka: { brokers, logLevel: logLevel.NOTHING },
      cluster: fresh.cluster,
      groupId: `${fresh.cluster}-ends`,
      format: 'debezium-schema',
      signal: allThere.signal,
      onChange: ({ key }) => key.startsWith('end') && ends.add(key).size === 3 * endRows && allThere.abort(),
    });
    await using warehouse = await freshNodes({ count: 1, bare: true });
    const { url } = warehouse.nodes[0]!;
    await rowsOf(url, recipe('sql'));
    const file = join(folder, 'sink.txt');
    const admin = new Kafka({ brokers, logLevel: logLevel.NOTHING }).admin();
    const worker = await startConnect(new URL(url), file);
    try {
      const topics = fresh.nodes.map(({ name }) => formatTopicName(fresh.cluster, name, 'debezium-schema'));
      const hasFailed = (): boolean =>
        !worker.running() || /ERROR.*(unrecoverable|Failed)/.test(worker.log());
      await eventually(
        'both sinks have read everything',
        async () =>
          hasFailed() ||
          ((await hasRead(admin, 'connect-copy', topics)) &&
            hasRead(admin, 'connect-file', topics.slice(0, 1))),
      );
      if (hasFailed()) throw new Error(worker.log().slice(-9000));
    } finally {
      await Promise.all([worker.end('SIGKILL', 10_000), admin.disconnect()]);
    }

    const columns = 'embedding::text, metadata';
    const held = `select 'docs' as name, id, ${columns} from docs union all select 'notes', id, ${columns} from notes`;
    const onNodes = await eventually('the nodes agree', async () => {
      const found = await Promise.all(fresh.nodes.map((node) => rowsOf(node.url, `${held} order by 1, 2`)));
      return new Set(found.map((rows) => JSON.stringify(rows))).size === 1 && found[0]!;
    });
    expect(onNodes).toContainEqual({
      name: 'docs',
      id: 'r1',
      embedding: '[2,0,1]',
      metadata: { in: 'docs' },
    });
    const copied = `select __table as name, __key as id, ${columns} from copy where not __deleted order by 1, 2`;
    expect(await rowsOf(url, copied)).toEqual(onNodes);

    const lines = readFileSync(file, 'utf8').trim().split('\n');
    const [full] = lines.filter((line) => line.includes('id=full'));
    expect(full).toContain('embedding=[1.0, 2.0, 3.0]');
    expect(full).toContain('n=9007199254740993');
    expect(full).toContain('price=12.50');
    expect(full).toContain('on_day=20605');
    expect(full).toContain('__deleted=false,__op=r,__source_origin=n1');
    expect(
      lines.filter((line) => line.includes('id=first,') && line.includes('__deleted=true,__op=d')),
    ).toHaveLength(1);
  });
});
