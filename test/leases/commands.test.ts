/** `pgquorum lease run` and `pgquorum leases`, as processes. */
import { spawn, type ChildProcess } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { LeaseStore } from '#core/leases/store.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { identify } from '#local-cluster/process.ts';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { granted, leaseCluster, storeOf } from './stores.ts';

let cluster: Cluster;
let store: LeaseStore;
const children: ChildProcess[] = [];
const npmCache = mkdtempSync(join(tmpdir(), 'pgquorum-npm-'));

beforeAll(async () => {
  cluster = await leaseCluster();
  store = storeOf(cluster, 'test');
});
afterAll(async () => {
  for (const child of children) child.kill('SIGKILL');
  rmSync(npmCache, { recursive: true });
  await cluster[Symbol.asyncDispose]();
});

const main = [process.execPath, join(projectRoot, 'dist/apps/cli/src/main.js')];
const npx = ['npx', '--offline', '--cache', npmCache, 'pgquorum'];
const cli = (...args: string[]) => start([...main, ...args]);

/** Starts a program. `ended` resolves when no process has its output open, so its child processes have ended too. */
function start([program, ...args]: readonly string[], cwd = tmpdir()) {
  const listed = JSON.stringify(cluster.nodes.map(({ name, url }) => ({ name, url })));
  const child = spawn(program!, args, {
    cwd,
    env: { PATH: process.env['PATH'], PGQUORUM_CLUSTER: cluster.name, PGQUORUM_NODES: listed },
  });
  children.push(child);
  const printed = { out: '', err: '' };
  child.stdout.on('data', (part: Buffer) => (printed.out += part.toString()));
  child.stderr.on('data', (part: Buffer) => (printed.err += part.toString()));
  return {
    child,
    ended: once(child, 'close').then(([code]) => ({ code: code as number | null, ...printed })),
    printed,
    prints: (text: string) => eventually(`the command prints ${text}`, () => printed.out.includes(text)),
  };
}
const run = (resource: string, script: string, ...options: string[]) =>
  cli('lease', 'run', resource, '--ttl-ms', '16000', ...options, '--', 'sh', '-c', script);

test('the command runs while the lease is held, with its input, and gives its exit code', async () => {
  const running = run(
    'a/b',
    'echo $LEASE_RESOURCE $LEASE_HOLDER $LEASE_EPOCH; read code; sleep 900 & exit $code',
    '--holder',
    'me',
  );
  await running.prints('\n');
  const lease = (await store.get('a/b'))!;
  expect(JSON.parse((await cli('leases', '--json').ended).out)).toEqual({ items: [lease] });
  expect((await cli('leases', '--prefix', 'a/').ended).out).toMatch(
    new RegExp(`^a/b +me +${lease.epoch} `, 'm'),
  );
  running.child.stdin.write('7\n');
  expect(await running.ended).toEqual({ code: 7, out: `a/b me ${lease.epoch}\n`, err: '' });
  expect(await store.get('a/b')).toBeNull();
});

test('the command does not run while another holder has the lease', async () => {
  const lease = await granted(store.acquire('taken'));
  expect(await run('taken', 'echo ran', '--no-wait').ended).toMatchObject({
    code: 3,
    out: '',
    err: expect.stringContaining('test holds'),
  });
  const late = await run('taken', 'echo ran', '--wait-ms', '100', '--json').ended;
  expect([late.code, JSON.parse(late.err)]).toMatchObject([3, { kind: 'held', by: { holder: 'test' } }]);
  const waiting = cli('lease', 'run', 'taken', '--', 'printf', '%s', '--help');
  await eventually('it waits', async () => (await store.get('taken'))?.waiting.length === 1);
  await lease.release();
  expect(await waiting.ended).toMatchObject({ code: 0, out: '--help' });
});

test('the loss of the lease ends every process of the command, also one that ignores SIGTERM', async () => {
  const script = `trap 'echo asked' TERM; (trap '' TERM; echo ready; exec sleep 900) & while :; do wait; done`;
  const running = run('lost', script);
  await running.prints('ready');
  await store.release('lost', (await store.get('lost'))!.epoch);
  expect(await running.ended).toMatchObject({
    code: 1,
    out: 'ready\nasked\n',
    err: expect.stringContaining('lost the lease'),
  });
});

test('a signal reaches the command', async () => {
  const running = run('signalled', 'echo ready; exec sleep 900');
  await running.prints('ready');
  running.child.kill('SIGTERM');
  expect(await running.ended).toMatchObject({ code: 143 });
  expect(await store.get('signalled')).toBeNull();
});

/**
 * Parts of a shell command that starts several processes, which print their ids. On Linux, one process leaves the
 * process group, and another one also leaves the session.
 */
const family = [
  ...(process.platform === 'linux' ? ['env -i timeout 900', 'setsid'] : []).map(
    (way) => `${way} sh -c 'echo $$; exec sleep 900' & `,
  ),
  `sh -c 'trap "" TERM; echo $$; exec sleep 900' & echo $$; `,
];

async function familyOf({ printed }: ReturnType<typeof start>) {
  const ids = await eventually('all processes of the command run', () => {
    const lines = printed.out.split('\n').slice(0, -1);
    return lines.length === family.length + 1 && lines;
  });
  const running = (): string[] => ids.filter((id) => identify(Number(id)) !== undefined);
  const allRun = (): boolean => running().length === ids.length;
  expect(allRun()).toBe(true);
  return { allRun, hasEnded: () => running().length === 0 };
}

test.each([
  ['the program', main],
  ['the script that starts it', [process.execPath, join(projectRoot, 'scripts/run.mjs')]],
  ['npx', npx],
])('kill -9 of %s ends all processes of the command, and the lease', async (_, program) => {
  const args = ['lease', 'run', 'killed', '--ttl-ms', '3600000', '--', 'sh', '-c', `${family.join('')}wait`];
  const running = start([...program, ...args], program === npx ? projectRoot : tmpdir());
  const { hasEnded } = await familyOf(running);
  running.child.kill('SIGKILL');
  await eventually('the processes have ended', hasEnded);
  expect(await running.ended).toMatchObject({ code: null });
  await (await granted(store.acquire('killed', { waitMs: 120_000 }))).release();
});

test('SIGTERM to npx lets the command end by itself', async () => {
  const script = `trap 'echo asked; exit' TERM; echo ready; sleep 900 & wait`;
  const running = start(
    [...npx, 'lease', 'run', 'npx', '--ttl-ms', '16000', '--', 'sh', '-c', script],
    projectRoot,
  );
  await running.prints('ready');
  running.child.kill('SIGTERM');
  expect(await running.ended).toMatchObject({ out: 'ready\nasked\n' });
});

test('a command that exits leaves no process behind', async () => {
  const running = run('left', `${family.join('')}read line`);
  const { hasEnded } = await familyOf(running);
  running.child.stdin.write('\n');
  await eventually('the processes have ended', hasEnded);
  expect(await running.ended).toMatchObject({ code: 0 });
});

test('the command outlasts its TTL, but is ended while the program is frozen and loses the lease', async () => {
  const ttlMs = 5000;
  const running = run('frozen', `${family.join('')}wait`, '--ttl-ms', String(ttlMs));
  const { hasEnded, allRun } = await familyOf(running);
  const beganMs = performance.now();
  await eventually('a TTL has passed', () => performance.now() > beganMs + ttlMs);
  expect(allRun()).toBe(true);
  running.child.kill('SIGSTOP');
  await eventually('the processes have ended', hasEnded);
  await (await granted(store.acquire('frozen'))).release();
  running.child.kill('SIGCONT');
  expect(await running.ended).toMatchObject({ code: 1, err: expect.stringContaining('lost the lease') });
});

test.each([
  [2, 'lease run a true'],
  [2, 'lease run a --ttl-ms 5 -- true'],
  [2, 'lease run pgquorum:a -- true'],
  [2, 'leases a'],
  [127, 'lease run a -- no-such-program'],
])('the exit code is %i for %s', async (code, line) => {
  expect(await cli(...line.split(' ')).ended).toMatchObject({
    code,
    out: '',
    err: expect.stringContaining('pgquorum'),
  });
});
