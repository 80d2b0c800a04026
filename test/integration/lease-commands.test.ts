/** `pgquorum lease run` and `pgquorum leases`, as processes. */
import { spawn, type ChildProcess } from 'node:child_process';
import { once } from 'node:events';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { LeaseStore } from '#core/cluster/leases/store.ts';
import { projectRoot } from '#core/platform/config/project-root.files.ts';
import { eventually } from '#testing/wait.process.ts';
import { granted, leaseScene, type LeaseScene } from './leases/scene.ts';

let scene: LeaseScene;
let store: LeaseStore;
const children: ChildProcess[] = [];

beforeAll(async () => {
  scene = await leaseScene();
  store = scene.store('test');
});
afterAll(async () => {
  for (const child of children) child.kill('SIGKILL');
  await scene[Symbol.asyncDispose]();
});

/** `ended` resolves when no process has the output open any more, so the processes of the command have ended too. */
function cli(...args: string[]) {
  const { cluster, nodes } = scene.fresh;
  const listed = JSON.stringify(nodes.map(({ name, url }) => ({ name, url })));
  const child = spawn(process.execPath, [join(projectRoot, 'dist/apps/cli/src/main.js'), ...args], {
    cwd: tmpdir(),
    env: { PATH: process.env['PATH'], PGQUORUM_CLUSTER: cluster, PGQUORUM_NODES: listed },
  });
  children.push(child);
  const printed = { out: '', err: '' };
  child.stdout.on('data', (part: Buffer) => (printed.out += part.toString()));
  child.stderr.on('data', (part: Buffer) => (printed.err += part.toString()));
  return {
    child,
    ended: once(child, 'close').then(([code]) => ({ code: code as number | null, ...printed })),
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

test('the command and the lease end with a process that is killed', async () => {
  const running = run('killed', 'sleep 900 & echo ready; wait', '--ttl-ms', '3600000');
  await running.prints('ready');
  running.child.kill('SIGKILL');
  expect(await running.ended).toMatchObject({ code: null });
  expect(await store.acquire('killed', { waitMs: 120_000 })).toMatchObject({ kind: 'granted' });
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
