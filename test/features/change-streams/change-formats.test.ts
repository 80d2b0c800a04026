/** Reads topics in other formats: with Kafka Connect and Debezium's transform, and with Debezium's own deserializer. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { readFileSync, writeFileSync } from 'node:fs';
import { spawn } from 'node:child_process';
import { join } from 'node:path';
import { text } from 'node:stream/consumers';
import { Kafka, logLevel, type Admin } from 'kafkajs';
import { withClient } from '#local-cluster/database.pg.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { startGuarded } from '#testing/guarded-server.ts';
import { connectAvailable, kafkaAvailable } from '#testing/kafka-jars.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { formatTopicName } from '#core/model/names.ts';
import { consumeChanges } from '#features/change-streams/consumer/index.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import type { Program } from '../../harness/program.ts';
import { metricIn, metricsAt, metricsPortIn } from '../../support/metric-lines.ts';

const kafka = await kafkaAvailable();
const connect = await connectAvailable();
for (const { kind, ...rest } of [kafka, connect])
  if (kind === 'unavailable')
    process.stderr.write(`skipped: topics in other formats (${JSON.stringify(rest)})\n`);
const describeWithConnect =
  kafka.kind === 'available' && connect.kind === 'available' ? describe : describe.skip;
const jars = connect.kind === 'available' ? join(connect.jars, '*') : '';
/** In a short run, the optimizing compiler and a parallel garbage collector cost more than they save. */
const javaOptions = ['-Xmx256m', '-XX:TieredStopAtLevel=1', '-XX:+UseSerialGC', '-cp', jars];

const guide = readFileSync(join(projectRoot, 'docs/guides/kafka.md'), 'utf8');
const recipe = (language: string): string =>
  new RegExp(`### Kafka Connect[^]*?\`\`\`${language}\\n([^]*?)\`\`\``).exec(guide)![1]!;
const rowsOf = async (url: string, statement: string): Promise<unknown[]> =>
  (await withClient(url, (client) => client.query(statement))).rows;

interface Message {
  readonly partition: number;
  readonly key: string;
  readonly value: string;
  readonly headers: Record<string, string>;
}

describeWithConnect('topics in the formats of others', () => {
  const formats = ['debezium', 'debezium-schema'] as const;
  let brokers: string[];
  let cluster: Cluster;
  let folder: string;
  const replicators: Program[] = [];
  const replicate = async (format: string): Promise<void> => {
    const replicator = cluster.program('replicator', { env: { PGQUORUM_CHANGE_FORMAT: format } });
    replicators.push(replicator);
    await replicator.start();
  };
  const stopReplicators = () => Promise.all(replicators.splice(0).map((replicator) => replicator.stop()));
  const sql = (node: number, statement: string) => cluster.query(node, statement);

  beforeAll(async () => {
    const replicatorEnv = { PGQUORUM_METRICS_PORT: '0' };
    cluster = await startCluster({
      log: 'kafka',
      collections: ['docs', 'notes'],
      replicatorEnv,
      started: 'nodes',
    });
    brokers = [...cluster.brokers];
    folder = cluster.folder;
    await cluster.everywhere(`alter table docs add column n int8, add column price numeric(10,2),
      add column on_day date, add column at timestamptz, add column ok boolean, add column f float4,
      add column raw bytea`);
    const admin = new Kafka({ brokers, logLevel: logLevel.NOTHING }).admin();
    const topics = cluster.nodes.flatMap(({ name }) =>
      formats.map((format) => ({ topic: formatTopicName(cluster.name, name, format), numPartitions: 2 })),
    );
    await admin.createTopics({ topics });
    await admin.disconnect();
    for (const format of formats) await replicate(format);
    await sql(0, `insert into docs (id, embedding, metadata) values ('first', '[1,0.1,-2]', '{"a": 1}')`);
    await sql(
      0,
      `insert into docs values ('full', '[1,2,3]', '{"long": 12345678901234567890}', 9007199254740993, 12.50,
        '2026-06-01', '2026-06-01T12:00:00.5Z', true, 0.1, '\\xff00')`,
    );
    await sql(0, `delete from docs where id = 'first'`);
  });

  afterAll(() => cluster?.[Symbol.asyncDispose]());

  /** Returns all messages of a topic as soon as it has the expected number. */
  async function messages(format: string, count: number): Promise<Message[]> {
    const topic = formatTopicName(cluster.name, 'n1', format);
    const client = new Kafka({ brokers, logLevel: logLevel.NOTHING });
    const admin = client.admin();
    await admin.connect();
    await eventually(`${topic} is there`, async () => (await admin.listTopics()).includes(topic));
    await admin.disconnect();
    const consumer = client.consumer({ groupId: `${topic}.${Date.now()}`, maxWaitTimeInMs: 200 });
    const found: Message[] = [];
    await consumer.connect();
    await consumer.subscribe({ topic, fromBeginning: true });
    await consumer.run({
      eachMessage: async ({ partition, message }) => {
        const headers = Object.entries(message.headers ?? {}).map(([name, value]) => [name, String(value)]);
        found.push({
          partition,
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
    const metrics = await metricsAt(metricsPortIn(replicators[0]!.log));
    const counted = { origin: 'n1', format: 'debezium' };
    expect(metricIn(metrics, 'pgquorum_changes_published_total', counted)).toBe(3);
    const [upsert, deletion] = found.filter(({ key }) => key === '{"__collection":"docs","id":"first"}');
    expect(JSON.parse(upsert!.value)).toMatchObject({
      before: null,
      after: { id: 'first', embedding: [1, 0.1, -2], metadata: '{"a": 1}', n: null, price: null },
      source: {
        connector: 'pgquorum',
        name: `pgquorum.${cluster.name}.n1`,
        db: cluster.name,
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
    const java = spawn('java', [...javaOptions, runner], { stdio: ['pipe', 'pipe', 'inherit'] });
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

  test('a replicator that starts again goes on where it was', async () => {
    await stopReplicators();
    await sql(0, `insert into docs (id, embedding) values ('later', '[1,2,3]')`);
    await replicate('debezium');
    const found = await messages('debezium', 4);
    expect(
      found.map(({ key }) => key).filter((key) => key === '{"__collection":"docs","id":"later"}'),
    ).toHaveLength(1);
    expect(new Set(found.map(({ headers }) => headers['id'])).size).toBe(4);
  });

  test('a topic for other consumers uses all its partitions, and the changes of a row share one', async () => {
    await sql(
      0,
      `insert into notes (id, embedding) select 'p' || n, '[1,2,3]' from generate_series(1, 20) n`,
    );
    await sql(0, 'delete from notes');
    const published = (await messages('debezium', 44)).filter(
      ({ headers }) => headers['collection'] === 'notes',
    );
    expect(new Set(published.map(({ partition }) => partition))).toEqual(new Set([0, 1]));
    expect(new Set(published.map(({ partition, key }) => `${partition} ${key}`)).size).toBe(20);
    for (const { value } of published)
      expect(JSON.parse(value).source).toMatchObject({
        tx_index: 0,
        tx_last: true,
        row_by_row: 'partitions',
      });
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
        `file=${file}\ntopics=${formatTopicName(cluster.name, 'n1', 'debezium-schema')}\ntransforms=unwrap\n` +
        'transforms.unwrap.type=io.debezium.transforms.ExtractNewRecordState\n' +
        'transforms.unwrap.delete.tombstone.handling.mode=rewrite\ntransforms.unwrap.add.fields=op,' +
        'source.origin\n',
      copy: recipe('properties')
        .replace('127.0.0.1:5432/warehouse', target.host + target.pathname)
        .replace('=connect\n', `=${target.username}\n`)
        .replace('=secret\n', `=${decodeURIComponent(target.password)}\n`)
        .replace('[.]default[.]', `[.]${cluster.name}[.]`),
    };
    for (const [name, lines] of Object.entries(properties))
      writeFileSync(join(folder, `${name}.properties`), lines);
    const files = Object.keys(properties).map((name) => join(folder, `${name}.properties`));
    const main = 'org.apache.kafka.connect.cli.ConnectStandalone';
    const args = [...javaOptions, main, ...files];
    return startGuarded({ folder: join(folder, 'worker'), command: 'java', args });
  }

  /** Whether the consumer group has committed the end offset of every partition of these topics. */
  async function hasRead(admin: Admin, groupId: string, topics: string[]): Promise<boolean> {
    for (const { topic, partitions } of await admin.fetchOffsets({ groupId, topics }))
      for (const { partition, high } of await admin.fetchTopicOffsets(topic))
        if (
          high !== '0' &&
          partitions.find((committed) => committed.partition === partition)!.offset !== high
        )
          return false;
    return true;
  }

  test('Kafka Connect: the recipe keeps the newest rows of three nodes, and columns have their types', async () => {
    await stopReplicators();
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
      cluster: cluster.name,
      groupId: `${cluster.name}-ends`,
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
      const topics = cluster.nodes.map(({ name }) => formatTopicName(cluster.name, name, 'debezium-schema'));
      const hasFailed = (): boolean =>
        !worker.running() || /ERROR.*(unrecoverable|Failed)/.test(worker.log());
      await eventually(
        'both sinks have read everything',
        async () =>
          hasFailed() ||
          ((await hasRead(admin, 'connect-copy', topics)) &&
            hasRead(admin, 'connect-file', topics.slice(0, 1))),
        { ...longWait, everyMs: 500 },
      );
      if (hasFailed()) throw new Error(worker.log().slice(-9000));
    } finally {
      await Promise.all([worker.end('SIGKILL', 10_000), admin.disconnect()]);
    }

    const columns = 'embedding::text, metadata';
    const held = `select 'docs' as name, id, ${columns} from docs union all select 'notes', id, ${columns} from notes`;
    const onNodes = await eventually('the nodes agree', async () => {
      const found = await cluster.everywhere(`${held} order by 1, 2`);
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
