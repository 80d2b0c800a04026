#!/usr/bin/env node
/**
 * The `pgquorum` command: `npx pgquorum <command>`. In a new checkout it builds first. After that it does not check
 * whether the build is older than the sources; `npm start` and the other npm scripts do.
 */
import { existsSync, readFileSync, realpathSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { fileURLToPath, pathToFileURL } from 'node:url';

// prepare.mjs has this path too, but it takes time to load, and every command waits for that.
const projectRoot = dirname(dirname(fileURLToPath(import.meta.url)));
const program = join(projectRoot, 'dist/apps/cli/src/main.js');
const signals = ['SIGINT', 'SIGTERM', 'SIGHUP'];

/**
 * Runs the command in the same process group and with the same terminal. Signals are passed on, so the command gets a
 * Ctrl-C twice and treats both as one. If this process is killed, the command sees its channel close, and ends too.
 * Resolves with the exit code.
 */
export async function runPgquorum(args, options = {}) {
  const { spawn } = await import('node:child_process');
  return new Promise((resolve) => {
    const child = spawn(process.execPath, [program, ...args], {
      stdio: ['inherit', 'inherit', 'inherit', 'ipc'],
      ...options,
    });
    const passOn = (signal) => child.kill(signal);
    for (const signal of signals) process.on(signal, passOn);
    child.once('error', (cause) => {
      process.stderr.write(`pgquorum cannot be started: ${cause.message}\n`);
      resolve(1);
    });
    child.once('close', (code, signal) => {
      for (const name of signals) process.off(name, passOn);
      resolve(code ?? (signal === 'SIGKILL' ? 137 : 1));
    });
  });
}

/**
 * On Linux, the parent of the shell that has started this process. On other systems no shell stays in between, because
 * the shell execs this process.
 */
function parentOfShell() {
  try {
    if (readFileSync(`/proc/${process.ppid}/cmdline`, 'latin1').split('\0')[1] !== '-c') return undefined;
    return /^PPid:\s*(\d+)/m.exec(readFileSync(`/proc/${process.ppid}/status`, 'latin1'))?.[1];
  } catch {
    return undefined; // there is no /proc, or the parent has ended
  }
}

/**
 * Ends this process when the npx that started it is killed. A user's `kill -9` reaches only npx. This process, or the
 * shell between the two, then gets another parent. Parents other than npx are not watched, because they may end on
 * purpose, as with `nohup`.
 */
function endWithNpx() {
  const { npm_lifecycle_event: event, npm_lifecycle_script: script = '' } = process.env;
  if (event !== 'npx' || !/^\W?pgquorum\b/.test(script)) return;
  const parent = process.ppid;
  const npx = parentOfShell();
  const timer = setInterval(() => {
    if (process.ppid === parent && parentOfShell() === npx) return;
    clearInterval(timer);
    // npx passes SIGTERM on to the shell, which ends without passing it on.
    if (npx !== undefined && process.ppid !== parent) process.kill(process.pid, 'SIGTERM');
    // A command that runs in this process gets `disconnect`, like a child whose IPC channel has closed.
    else if (!process.emit('disconnect')) process.kill(process.pid, 'SIGKILL');
  }, 100).unref();
  // A signal to the whole group ends npx too. Stop watching npx then, so that the command has time to shut down
  // cleanly.
  for (const signal of signals)
    process.prependOnceListener(signal, () => {
      clearInterval(timer);
      // This listener must not keep a signal from ending a command that runs in this process.
      if (process.listenerCount(signal) === 0) process.kill(process.pid, signal);
    });
}

if (process.argv[1] !== undefined && realpathSync(process.argv[1]) === fileURLToPath(import.meta.url)) {
  if (!existsSync(program)) {
    const { buildIfStale, requireInstalled } = await import('./prepare.mjs');
    await requireInstalled();
    await buildIfStale();
  }
  endWithNpx();
  await import(pathToFileURL(program).href);
}
