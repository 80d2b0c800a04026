/**
 * Takes the place of main.ts of the gateway or the replicator, to start it with other tuning. The arguments are the
 * path of the program's process.js, and the tuning as JSON.
 */
import { pathToFileURL } from 'node:url';
import { loadCompiled } from '#core/platform/compile-cache.ts';
import type { Tuning } from '#core/platform/config/tuning.ts';

interface Program {
  runProcess(tuning: Partial<Tuning>): void;
}

const [path, tuning] = process.argv.slice(2);
const program = await loadCompiled(process.env, () => import(pathToFileURL(path!).href) as Promise<Program>);
program.runProcess(JSON.parse(tuning!) as Partial<Tuning>);
