/**
 * Takes the place of main.ts of the gateway or the replicator, to start it with other tuning or without features. The
 * arguments are the path of the program's process.js, the tuning as JSON, and optionally `without-features`.
 */
import { pathToFileURL } from 'node:url';
import { loadCompiled } from '#core/platform/compile-cache.ts';
import type { Tuning } from '#core/platform/config/tuning.ts';
import type { Feature } from '#host/feature.ts';

interface Program {
  runProcess(tuning: Partial<Tuning>, features?: readonly Feature[]): void;
}

const [path, tuning, mode] = process.argv.slice(2);
const program = await loadCompiled(process.env, () => import(pathToFileURL(path!).href) as Promise<Program>);
program.runProcess(JSON.parse(tuning!) as Partial<Tuning>, mode === 'without-features' ? [] : undefined);
