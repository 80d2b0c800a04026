/**
 * How long a command takes to start: from the call of the `pgquorum` script to its first connection, or to its end if
 * it needs none. The goal is 300 ms. Processor time is that of all threads and child processes until then (Linux only).
 * An argument names another script, such as that of an installed package.
 */
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { readdirSync, readFileSync } from 'node:fs';
import { createServer, type AddressInfo } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { finish, median, show, title, whole } from './setup/figures.ts';

const script = process.argv[2] ?? join(projectRoot, 'scripts/run.mjs');
const rounds = 7;
const goalMs = 300;

/** The time of the processes that this one has waited for. /proc counts it in hundredths of a second. */
function endedChildrenMs(): number {
  const fields = readFileSync('/proc/self/stat', 'latin1').split(') ')[1]!.split(' ');
  return 10 * (Number(fields[13]) + Number(fields[14]));
}

function runningMs(pid: string): number {
  return readdirSync(`/proc/${pid}/task`).reduce((sum, thread) => {
    const read = (file: string): string[] =>
      readFileSync(`/proc/${pid}/task/${thread}/${file}`, 'latin1').split(' ');
    const children = read('children').filter((one) => one !== '');
    return (
      sum + Number(read('schedstat')[0]) / 1e6 + children.reduce((more, one) => more + runningMs(one), 0)
    );
  }, 0);
}

async function measure(
  line: string,
  through: 'gateway' | 'databases',
): Promise<[wallMs: number, cpuMs: number]> {
  await using server = createServer((socket) => socket.on('error', () => undefined).resume());
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const address = `127.0.0.1:${(server.address() as AddressInfo).port}`;
  const settings =
    through === 'gateway'
      ? { PGQUORUM_URL: `http://${address}` }
      : { PGQUORUM_NODES: JSON.stringify([{ name: 'n1', url: `postgres://bench@${address}/bench` }]) };
  const isLinux = process.platform === 'linux';
  const [startMs, beforeMs] = [performance.now(), isLinux ? endedChildrenMs() : NaN];
  const env = { PATH: process.env['PATH'], HOME: process.env['HOME'], ...settings };
  const child = spawn(script, line.split(' '), { cwd: tmpdir(), env, stdio: 'ignore', detached: true });
  const ended = once(child, 'close');
  const hasConnected = await Promise.race([
    once(server, 'connection').then(() => true),
    ended.then(() => false),
  ]);
  const wallMs = performance.now() - startMs;
  if (!hasConnected && child.exitCode !== 0) throw new Error(`pgquorum ${line} has failed`);
  const cpuMs = !isLinux ? NaN : hasConnected ? runningMs(String(child.pid)) : endedChildrenMs() - beforeMs;
  if (hasConnected) process.kill(-child.pid!, 'SIGKILL');
  await ended;
  return [wallMs, cpuMs];
}

title('from the call of a command until its first connection');
for (const [line, through] of [
  ['--version', 'gateway'],
  ['help', 'gateway'],
  ['collections', 'gateway'],
  ['search docs --like a', 'gateway'],
  ['status', 'gateway'],
  ['status', 'databases'],
  ['doctor', 'databases'],
  ['leases', 'databases'],
] as const) {
  // The first start fills the cache of compiled code.
  await measure(line, through);
  const all = [];
  for (let round = 0; round < rounds; round++) all.push(await measure(line, through));
  const [wallMs, cpuMs] = [median(all.map(([ms]) => ms)), median(all.map(([, ms]) => ms))];
  show({
    name: `${line}, through the ${through}`,
    value: `${whole(wallMs)} ms, processor ${whole(cpuMs)} ms`,
    goal: { text: `at most ${goalMs} ms`, met: wallMs <= goalMs },
  });
}
finish();
