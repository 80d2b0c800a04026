/** The supervisor of `pgquorum up`, with child processes that fail, hang or outlive it. */
import { spawn } from 'node:child_process';
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';
import { afterEach, beforeEach, expect, test } from '@jest/globals';
import { identify, isRunning } from '#local-cluster/process.ts';
import { SupervisedChild } from '../../apps/cli/src/supervisor/child.ts';
import { LogFile } from '../../apps/cli/src/supervisor/log.ts';
import { ProcessRecord } from '../../apps/cli/src/supervisor/leftovers.ts';
import { eventually } from '#testing/wait.ts';

let folder = '';
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), 'pgquorum-supervisor-'));
});
afterEach(() => rmSync(folder, { recursive: true, force: true }));

function child(
  script: string,
  logFile = join(folder, 'app.log'),
): { child: SupervisedChild; said: string[]; log: () => string } {
  const entry = join(folder, 'app.mjs');
  writeFileSync(entry, script);
  const said: string[] = [];
  const options = {
    name: 'app',
    entry,
    environment: () => process.env,
    logFile,
    print: (line: string) => void said.push(line),
    onChange: () => undefined,
  };
  return { child: new SupervisedChild(options), said, log: () => readFileSync(logFile, 'utf8') };
}

test('a child that ends by itself is started again, its log goes on, its errors are shown', async () => {
  const app = child(`
    console.error(JSON.stringify({ level: 30, msg: 'one more life' }));
    console.error(JSON.stringify({ level: 50, msg: 'cannot go on' }));
    process.exit(3);`);
  await app.child.start();
  await eventually('three lives', () => app.log().split('one more life').length > 3);
  expect(app.child.failures).toBeGreaterThanOrEqual(2);
  expect(app.child.lastError).toBe('cannot go on');
  expect(app.said).toContain('app error: cannot go on');
  expect(app.said.some((line) => line.includes('app ended unexpectedly (code 3)'))).toBe(true);
  await app.child.stop(5000);
  const lives = app.log();
  await delay(600);
  expect(app.log()).toBe(lives);
});

test('a child that drains ends cleanly, one that hangs is killed after its time', async () => {
  const drains = child(`
    const timer = setInterval(() => {}, 1000);
    process.on('SIGTERM', () => { console.error('drained'); clearInterval(timer); });
    console.error('ready');`);
  await drains.child.start();
  await eventually('it runs', () => drains.log().includes('ready'));
  expect(await drains.child.stop(20_000)).toBe(true);
  expect(drains.log()).toContain('drained');

  const hangs = child(
    `process.on('SIGTERM', () => {}); setInterval(() => {}, 1000); console.error('hanging');`,
  );
  await hangs.child.start();
  await eventually('it runs', () => hangs.log().includes('hanging'));
  expect(await hangs.child.stop(200)).toBe(false);
  expect(hangs.child.pid).toBeUndefined();
});

test('a disk without room ends neither the supervisor nor its children', async () => {
  const app = child(
    `console.error(JSON.stringify({ level: 50, msg: 'the disk is full' })); setInterval(() => {}, 1000);
     process.on('SIGTERM', () => process.exit(0));`,
    '/dev/full',
  );
  await app.child.start();
  await eventually('it is heard', () => app.said.includes('app error: the disk is full'));
  expect(app.said.filter((line) => line.includes('cannot be written'))).toHaveLength(1);
  const record = new ProcessRecord(join(folder, 'none/children.json'));
  record.update({ children: [app.child.pid!], servers: [] });
  expect(await app.child.stop(20_000)).toBe(true);
  await record.close();
});

test('a log that grows too large begins anew, and the one before it is kept', () => {
  const path = join(folder, 'long.log');
  const log = new LogFile(path, { print: () => undefined, bytesMax: 100 });
  for (let at = 0; at < 17; at += 1) log.write(`line ${at}`.padEnd(20, '.'));
  log.close();
  const lines = [`${path}.1`, path].flatMap((file) => readFileSync(file, 'utf8').trim().split('\n'));
  expect(lines.at(-1)).toMatch(/^line 16\./);
  expect(lines.length).toBeLessThan(17);
  expect(readFileSync(path, 'utf8').length).toBeLessThan(130);
});

test('children do not outlive a supervisor that was killed', async () => {
  const leftovers = join(import.meta.dirname, '../../dist/apps/cli/src/supervisor/leftovers.js');
  const script = `
    const { ProcessRecord } = await import(${JSON.stringify(leftovers)});
    const { spawn } = await import('node:child_process');
    const sleeper = spawn('sleep', ['300'], { detached: true, stdio: 'ignore' });
    const node = spawn('sleep', ['300'], { detached: true, stdio: 'ignore' });
    new ProcessRecord(process.argv[1]).update({ children: [sleeper.pid], servers: [node.pid] });
    process.stdout.write([sleeper.pid, node.pid].join(' '));
    setInterval(() => {}, 1000);`;
  const supervisor = spawn(
    process.execPath,
    ['--input-type=module', '-e', script, join(folder, 'children.json')],
    { stdio: ['ignore', 'pipe', 'inherit'] },
  );
  const reported = await new Promise<string>((resolve) =>
    supervisor.stdout.once('data', (chunk: Buffer) => resolve(chunk.toString())),
  );
  const running = reported.split(' ').map((pid) => identify(Number(pid))!);
  expect(running.every(isRunning)).toBe(true);
  supervisor.kill('SIGKILL');
  await eventually('both are gone', () => !running.some(isRunning));
});

test('a later start ends what is recorded, and nobody who has only the same number', async () => {
  const left = spawn('sleep', ['300'], { detached: true, stdio: 'ignore' });
  const stranger = spawn('sleep', ['300'], { detached: true, stdio: 'ignore' });
  try {
    const file = join(folder, 'children.json');
    writeFileSync(
      file,
      JSON.stringify([identify(left.pid!), { pid: stranger.pid, startedAt: 'at another time' }]),
    );
    expect(await new ProcessRecord(file).endLeftovers()).toEqual([String(left.pid)]);
    expect(identify(left.pid!)).toBeUndefined();
    expect(identify(stranger.pid!)).toBeDefined();
    expect(await new ProcessRecord(file).endLeftovers()).toEqual([]);
  } finally {
    left.kill('SIGKILL');
    stranger.kill('SIGKILL');
  }
});
