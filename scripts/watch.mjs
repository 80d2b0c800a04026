/** Runs a command again whenever a source changes, for `npm run dev` and `npm test -- --watch`. */
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { watch } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { projectRoot } from './prepare.mjs';

/** The delay between a change and the restart, because editors and formatters write several files in a row. */
const quietMs = 300;
const isSource = (name) => /\.(tsx?|mjs|sql|proto|css)$/.test(name ?? '');

/**
 * Runs a script until Ctrl-C. With `stops`, a change ends the running script, which starts again once it has ended.
 * Otherwise the script may finish first. A script that fails is started again after the next change.
 */
export async function runWatching({ script, args, folders, stops }) {
  const changes = new EventTarget();
  const watchers = folders.map((folder) =>
    watch(join(projectRoot, folder), { recursive: true }, (_event, name) => {
      if (isSource(name)) changes.dispatchEvent(new Event('change'));
    }),
  );
  const signalled = Promise.race(['SIGINT', 'SIGTERM', 'SIGHUP'].map((signal) => once(process, signal)));
  for (let goesOn = true; goesOn;) {
    const changed = once(changes, 'change');
    const child = spawn(process.execPath, [join(projectRoot, script), ...args], { stdio: 'inherit' });
    const ended = once(child, 'exit');
    const next = Promise.race([signalled.then(() => false), changed.then(() => true)]);
    const hasEnded = await Promise.race([
      ended.then(() => true),
      (stops ? next : signalled).then(() => false),
    ]);
    if (hasEnded) process.stderr.write('waiting for a change; Ctrl-C ends this\n');
    else child.kill('SIGTERM');
    await ended;
    goesOn = await Promise.race([signalled.then(() => false), next.then((value) => sleep(quietMs, value))]);
  }
  for (const watcher of watchers) watcher.close();
}
