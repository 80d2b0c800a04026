/** The sinks of docs/guides/changes.md#table-topics, which others wrote, end equal to the table after faults. */
import { spawn } from 'node:child_process';
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';
import { DatabaseSync } from 'node:sqlite';
import { expect, test } from '@jest/globals';
import { withClient } from '#local-cluster/database.pg.ts';
import { startConnect } from '#testing/connect.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { connectAvailable, kafkaAvailable } from '#testing/kafka-jars.ts';
import { pythonWith } from '#testing/python-packages.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { fillSql, Published, putSql, startWithTopics } from './table-topics.ts';
import { manual } from '../../documents/manual.ts';

const kafka = await kafkaAvailable();
const connect = kafka.kind === 'available' ? await connectAvailable() : kafka;
const python =
  kafka.kind === 'available' ? await pythonWith('kafka', ['kafka-python', 'grpcio-tools']) : kafka;
const missing = [connect, python].find((need) => need.kind === 'unavailable');
if (missing) process.stderr.write(`skipped: the sinks of table topics (${missing.reason})\n`);

const testWithSinks = missing === undefined ? test : test.skip;

const guide = manual('docs/guides/changes.md#table-topics');
const recipe = (language: string): string => new RegExp(`\`\`\`${language}\\n([^]*?)\`\`\``).exec(guide)![1]!;
const rowsOf = async (url: string, sql: string): Promise<Record<string, unknown>[]> =>
  (await withClient(url, (client) => client.query(sql))).rows;

const newColumns = `add column n int8 default 9007199254740993, add column price numeric(10, 2) default 12.50,
  add column on_day date default '2026-06-01', add column at timestamptz default '2026-06-01T12:00:00.5Z',
  add column local timestamp default '1969-06-01 12:00:00.25', add column ok boolean default true,
  add column f float4 default 0.1, add column raw bytea default '\\xff00', add column tags text[] default '{a,"b c"}'`;
const newValues = `n::text, price::text, on_day::text, extract(epoch from at)::text as at, local::text, ok, f::text,
  raw::text, tags::text`;

testWithSinks(
  'the JDBC sink and a Python consumer end equal after a lost slot, a restore, a migration and a lost node (25)',
  async () => {
    if (connect.kind !== 'available' || python.kind !== 'available') throw new Error('a sink is missing');
    await using warehouse = await freshNodes({ count: 1, bare: true });
    await using cluster = await startWithTopics({
      servers: true,
      replicators: 'each',
      collections: ['docs'],
      started: 'nodes',
    });
    const env = { PGQUORUM_BACKUP_TARGET: join(cluster.folder, 'backups') };
    mkdirSync(env.PGQUORUM_BACKUP_TARGET);
    await Promise.all([...cluster.replicators, ...cluster.gateways].map((program) => program.start(env)));
    const api = cluster.client();
    await cluster.query(0, fillSql('docs', 200));
    await using published = await Published.start(cluster, 'docs');

    const { url } = warehouse.nodes[0]!;
    const { host, pathname, username, password } = new URL(url);
    const ofThisCluster = (text: string): string =>
      text
        .replace('pgquorum.default.table.docs', published.topic)
        .replace(/\b(my-)?copy(?="|\n)/, `${cluster.name}-$&`);
    const connector = ofThisCluster(recipe('properties'))
      .replace('127.0.0.1:5432/warehouse', host + pathname)
      .replace('=connect\n', `=${username}\n`)
      .replace('=secret\n', `=${decodeURIComponent(password)}\n`);
    await using worker = await startConnect({
      folder: join(cluster.folder, 'connect'),
      jars: connect.jars,
      brokers: cluster.tableTopicBrokers,
      connectors: [connector],
      // In a short run, the optimizing compiler and a parallel garbage collector cost more than they save.
      javaOptions: ['-Xmx256m', '-XX:TieredStopAtLevel=1', '-XX:+UseSerialGC'],
    });
    const code = ofThisCluster(recipe('python')).replace('127.0.0.1:9092', cluster.tableTopicBrokers[0]!);
    expect(code.trim().split('\n').length).toBeLessThanOrEqual(15);
    using _ = spawn(python.python, ['-c', code], { cwd: cluster.folder, stdio: 'inherit' });

    async function allAreEqual(more = `'' as nothing`): Promise<void> {
      await cluster.converged('docs');
      const sql = `select id, embedding::text, metadata::jsonb, ${more} from docs order by id collate "C"`;
      const rows = await cluster.query(cluster.places[0]!, sql);
      const isEqual = async (): Promise<boolean> => {
        if (worker.failure() !== null) return true;
        expect(await rowsOf(url, sql)).toEqual(rows);
        using copy = new DatabaseSync(join(cluster.folder, 'copy.db'), { readOnly: true, timeout: 1000 });
        const copied = copy.prepare(`select id, row -> 'embedding' as embedding from docs order by id`).all();
        expect(copied.map((row) => ({ ...row }))).toEqual(
          rows.map(({ id, embedding }) => ({ id, embedding })),
        );
        return true;
      };
      await eventually('both sinks are equal to the table', isEqual, { ...longWait, everyMs: 500 });
      expect(worker.failure()).toBeNull();
    }

    let round = 0;
    /** Each node writes a row that all write, and deletes a row. */
    const writeEverywhere = () =>
      Promise.all(
        cluster.places.map((place) =>
          cluster.query(
            place,
            `${putSql('docs', 'r200', (round += 1))} delete from docs where id = 'r${round}'`,
          ),
        ),
      );
    await writeEverywhere();
    await allAreEqual();
    await api.jobs.wait(await api.backups.create());

    const source = await published.source();
    await published.comparesAfter(async () => {
      await cluster.asSuper(
        source,
        'select pg_terminate_backend(active_pid) from pg_replication_slots where temporary',
      );
      await cluster.query(source, fillSql('docs', 20, 'after the backup '));
      await writeEverywhere();
    });
    await allAreEqual();

    await api.jobs.wait(await api.backups.restore({ to: { snapshot: true }, allowIncomplete: true }));
    await allAreEqual();
    expect(await rowsOf(url, 'select from docs')).toHaveLength(197);

    await cluster.everywhere(`alter table docs ${newColumns}`);
    await allAreEqual(newValues);

    const lost = await published.source();
    await cluster.query(lost, fillSql('docs', 20, 'perhaps lost '));
    await Promise.all([cluster.servers[lost]!.kill9(), cluster.replicators[lost]!.stop()]);
    cluster.places = cluster.places.filter((place) => place !== lost);
    await writeEverywhere();
    const removal = await eventually('the node is removed', () =>
      api.replication.removeReplica(cluster.nodes[lost]!.name, { lost: true }),
    );
    await api.jobs.wait(removal);
    await writeEverywhere();
    await allAreEqual(newValues);
  },
  900_000,
);
