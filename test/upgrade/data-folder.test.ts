/** `pgquorum up` with a data folder of another build or of other settings, or in the middle of an upgrade. */
import { randomUUID } from 'node:crypto';
import { chmodSync, readFileSync, renameSync, writeFileSync, existsSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test, afterAll } from '@jest/globals';
import { followedSetting } from '#core/topology/index.ts';
import { dataFolderPaths } from '#local-cluster/data-folder.ts';
import { Guard } from '#local-cluster/guard.ts';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { query } from '#testing/query.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { readClusterFile } from '#host/cli/cluster-file.ts';
import { temporaryFolder } from '../features/backup/target-contract.ts';
import { runCli } from '../cli/run.ts';
import { firstSteps } from '../documents/readme-cluster.ts';
import { AppProcess } from '../harness/processes.ts';
import type { Env } from '../harness/program.ts';

const folder = temporaryFolder();
chmodSync(folder.path, 0o711);
afterAll(() => folder[Symbol.dispose]());

/** The tests share this data folder, because a new one takes long to initialize. So their order matters. */
const dataDir = join(folder.path, 'data');

function startUp(more: Env = {}, ...flags: string[]) {
  const logFile = `${dataDir}.log`;
  writeFileSync(logFile, '');
  const env = {
    PGQUORUM_DATA_DIR: dataDir,
    PGQUORUM_HTTP_PORT: '0',
    PGQUORUM_GRPC_PORT: '0',
    PGQUORUM_SQL_PORT: '0',
    ...more,
  };
  const process = new AppProcess('cli', env, logFile);
  const guard = new Guard();
  process.start({}, {}, flags);
  guard.add(process.pid!, dataDir);
  const { pid } = process;
  return {
    process,
    prints: (text: string) =>
      eventually(`it prints "${text}"`, () => readFileSync(logFile, 'utf8').includes(text), longWait),
    async [Symbol.asyncDispose]() {
      await process.kill('SIGTERM');
      guard.remove(pid!);
    },
  };
}

const addresses = () => readClusterFile(dataFolderPaths(dataDir).clusterFile)!;
const cli = (...args: string[]) => runCli(args, { env: { PGQUORUM_DATA_DIR: dataDir } });

/** Creates a collection, and the table of the first steps with a foreign key to it. */
async function createTables(): Promise<void> {
  const { sql, nodes } = addresses();
  expect(await cli('collections', 'create', 'docs', '--dimension', '3')).toMatchObject({ code: 0 });
  await expect(
    query({ url: sql! }, 'set search_path = "$user", public; create table astray ()'),
  ).rejects.toMatchObject({ code: 'PQ065' });
  const example = /psql "\$app" -c '(.*)'/.exec(firstSteps)![1]!;
  await query(
    { url: sql! },
    `${example}; alter table "Note" add doc text references docs; insert into "Note" default values`,
  );
  for (const node of nodes)
    await eventually(
      `${node.name} has the row`,
      async () => (await query(node, 'table "Note"')).length === 1,
    );
}

/** The last node has joined after `createTables`. */
async function expectJoined(): Promise<void> {
  const { nodes } = addresses();
  expect(nodes).toHaveLength(4);
  const joining = `select from pgquorum.topology_node where state = 'joining'`;
  await eventually('n4 has joined', async () => (await query(nodes[3]!, joining)).length === 0, longWait);
  await query(
    nodes[3]!,
    `alter table "Note" add more int; insert into docs (id) values ('a'); insert into "Note" (doc) values ('a')`,
  );
  for (const node of nodes)
    await eventually(
      `${node.name} has both rows`,
      async () => (await query(node, 'select more from "Note"')).length === 2,
    );
}

test('gateways stay ready while a node is prepared for pg_upgrade, and a cancel works after a restart', async () => {
  {
    await using first = startUp();
    await first.prints('pgquorum ready');
    const { http } = addresses();
    expect(await cli('prepare-pg-upgrade', 'n3')).toMatchObject({ code: 0 });
    await eventually(
      'the gateway has noticed',
      async () => (await cli('status')).stdout.includes('upgrade and start its server'),
      { everyMs: 500 },
    );
    expect((await fetch(`${http}/readyz`)).status).toBe(200);
  }
  await using again = startUp();
  await again.prints('not ready yet: n3 to n1: n3: it is prepared for pg_upgrade');
  expect(await cli('prepare-pg-upgrade', 'n3', '--cancel')).toMatchObject({ code: 0 });
  await again.prints('pgquorum ready');
});

test('own tables are replicated from the start, also to a node that a later start adds', async () => {
  {
    await using first = startUp();
    await first.prints('pgquorum ready');
    await createTables();
    const followed = `select from pgquorum.topology_part where name = '${followedSetting}' and value ->> 'value' = '2'`;
    for (const node of addresses().nodes)
      await eventually(
        'the topology has the schema changes',
        async () => (await query(node, followed)).length === 1,
      );
  }
  await using grown = startUp({}, '--nodes=4');
  await grown.prints('pgquorum ready');
  await expectJoined();
});

async function starts(env: Env): Promise<void> {
  await using up = startUp(env);
  await up.prints('pgquorum ready');
}

async function refuses(env: Env, step: string): Promise<void> {
  await using up = startUp(env);
  await up.process.endedBy();
  await up.prints(step);
  await up.prints('set PGQUORUM_DATA_DIR to another folder');
}

const available = (await kafkaAvailable()).kind === 'available';
const otherName = { PGQUORUM_CLUSTER: `c${randomUUID().slice(0, 8)}` };
const withKafka = async (): Promise<Env> => ({
  ...otherName,
  PGQUORUM_KAFKA_BROKERS: (await sharedKafka()).brokers.join(','),
});

test('a folder with other settings, or of a development build, is refused with ways out that work', async () => {
  if (!existsSync(dataDir)) await starts({});
  await refuses({ PGQUORUM_KAFKA_BROKERS: '127.0.0.1:9092' }, 'unset PGQUORUM_KAFKA_BROKERS');
  await refuses(otherName, 'or PGQUORUM_CLUSTER');
  {
    await using accepted = startUp();
    await accepted.prints('pgquorum ready');
    for (const node of addresses().nodes)
      await query(node, `update pgquorum.migration set checksum = 'other' where number = 13`);
  }
  {
    await using refused = startUp();
    await refused.process.endedBy();
    expect(await refused.process.kill('SIGKILL')).toBe(1);
    await refused.prints(`${dataDir} was made by a development build`);
    await refused.prints('rename or delete that folder');
  }
  renameSync(dataDir, join(folder.path, 'old'));
  // An empty folder also accepts the settings that were refused.
  await starts(available ? await withKafka() : otherName);
});

(available ? test : test.skip)('a folder with Kafka is refused until the brokers are set again', async () => {
  if (!existsSync(dataDir)) await starts(await withKafka());
  await refuses(otherName, 'set PGQUORUM_KAFKA_BROKERS to its brokers');
  await starts(await withKafka());
});
