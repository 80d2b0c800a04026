/** `pgquorum up --kafka`. The tests share one data folder, so their order matters. */
import { chmodSync, existsSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { afterAll, expect, test } from '@jest/globals';
import { dataFolderPaths } from '#local-cluster/data-folder.ts';
import { Guard } from '#local-cluster/guard.ts';
import { isRunning, processesIn, signal } from '#local-cluster/process.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { query } from '#testing/query.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { readClusterFile } from '#host/cli/cluster-file.ts';
import { Sink } from '../harness/checkers/sink.ts';
import { temporaryFolder } from '../features/backup/target-contract.ts';
import { runCli } from '../cli/run.ts';
import { AppProcess } from '../harness/processes.ts';
import type { Env } from '../harness/program.ts';

const withKafka = (await kafkaAvailable()).kind === 'available' ? test : test.skip;

const folder = temporaryFolder();
chmodSync(folder.path, 0o711);
const paths = dataFolderPaths(join(folder.path, 'data'));
const logFile = join(folder.path, 'up.log');
const ports = { PGQUORUM_HTTP_PORT: '0', PGQUORUM_GRPC_PORT: '0', PGQUORUM_SQL_PORT: '0' };
const env = { PGQUORUM_DATA_DIR: paths.root, ...ports };
const up = new AppProcess('cli', env, logFile);
const guard = new Guard();
const pids: number[] = [];

afterAll(async () => {
  await up.kill('SIGTERM');
  for (const pid of pids) guard.remove(pid);
  folder[Symbol.dispose]();
});

const output = (): string => readFileSync(logFile, 'utf8');
const addresses = () => readClusterFile(paths.clusterFile)!;
const brokerProcesses = () => processesIn(paths.kafka);

function start(flags: readonly string[], more: Env = {}): void {
  writeFileSync(logFile, '');
  up.start(more, {}, flags);
  pids.push(up.pid!);
  guard.add(up.pid!, paths.root);
}

/** Starts `up`, and returns its ready line. */
function ready(...flags: string[]): Promise<string> {
  start(flags);
  const readyLine = () => {
    if (up.hasEnded) throw new Error(output());
    return /^(pgquorum ready|\{"ready").*\n/m.exec(output())?.[0];
  };
  return eventually('it is ready', readyLine, longWait);
}

async function replicates(key: string): Promise<void> {
  const { nodes } = addresses();
  await query(nodes[0]!, `insert into docs (id, embedding) values ('${key}', '[1,2,3]')`);
  for (const node of nodes)
    await eventually(
      `${node.name} has the row`,
      async () => (await query(node, `select from docs where id = '${key}'`)).length === 1,
      longWait,
    );
}

test('without Java, it says what to install, and the data folder gets no broker', async () => {
  writeFileSync(join(folder.path, 'java'), '#!/bin/sh\nexit 127\n', { mode: 0o755 });
  start(['--kafka'], { PATH: `${folder.path}:${process.env['PATH']}` });
  await up.endedBy();
  await eventually('it names the way out', () => output().includes('or start without --kafka'));
  expect(output()).toContain('Kafka needs Java 25 or newer');
  expect(existsSync(paths.kafka)).toBe(false);
});

withKafka('a folder that ran on the WAL moves to the broker, which is restarted after a crash', async () => {
  expect(await ready()).not.toContain('Kafka');
  expect(await runCli(['collections', 'create', 'docs', '--dimension', '3'], { env })).toMatchObject({
    code: 0,
  });
  await replicates('on the WAL');
  await up.kill('SIGTERM');

  const line = await ready('--kafka');
  expect(line).toContain(` Kafka ${addresses().kafka![0]}`);
  for (const node of addresses().nodes)
    expect(await query(node, 'select log from pgquorum.source order by log')).toEqual([
      { log: 'capture' },
      { log: 'kafka' },
      { log: 'kafka' },
    ]);
  expect((await runCli(['doctor'], { env })).stdout).not.toContain('change log');

  signal(brokerProcesses()[0]!.pid, 'SIGKILL');
  await replicates('after a crash');
  expect(output()).toContain('kafka ended unexpectedly');

  expect(output()).toContain('pgquorum topics on <collection>');
  expect((await runCli(['topics', 'on', 'docs'], { env })).stdout).toContain('pgquorum.default.table.docs');
  await using sink = await Sink.start(addresses().kafka!, 'pgquorum.default.table.docs');
  await eventually('the table topic has the rows', () => sink.rows.size === 2, longWait);
  await eventually('it follows', async () =>
    (await runCli(['topics'], { env })).stdout.includes('following'),
  );
  expect(await runCli(['topics', 'off', 'docs'], { env })).toMatchObject({ code: 0 });
});

withKafka(
  'the broker ends with a killed `up`, returns on its port without the flag, and ends with `down`',
  async () => {
    const { kafka } = addresses();
    const [broker] = brokerProcesses();
    await up.kill('SIGKILL');
    await eventually('the broker has ended', () => !isRunning(broker!), longWait);

    expect(JSON.parse(await ready('--json'))).toMatchObject({ kafka });
    await replicates('after a restart');
    expect(await runCli(['down'], { env })).toMatchObject({ code: 0 });
    expect(brokerProcesses()).toEqual([]);
    expect(output()).not.toContain('kafka did not stop cleanly');
  },
);
