/**
 * Checks with Porcupine, a third-party checker, whether histories are linearizable for a single register whose first
 * value is 0. Needs Go.
 */
import { execFile, spawnSync } from 'node:child_process';
import { cpSync, mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { promisify } from 'node:util';

export interface Operation {
  readonly client: number;
  /** The value that was written. Null for a read, and for a compare-and-set that was refused. */
  readonly write: number | null;
  /** What the register held before. Null if that is not known. */
  readonly found: number | null;
  /** For a refused compare-and-set: the expected value, which the register did not hold. */
  readonly missed?: number;
  readonly call: number;
  readonly return: number;
}

export const hasGo = spawnSync('go', ['version']).error === undefined;

export const microseconds = (): number => Math.round(performance.now() * 1_000);

/** Builds the checker, and returns what it says about each history: Ok, Illegal or Unknown. */
export async function check(histories: readonly (readonly Operation[])[]): Promise<string[]> {
  const folder = mkdtempSync(join(tmpdir(), 'pgquorum-porcupine-'));
  try {
    cpSync(import.meta.dirname, folder, { recursive: true });
    await promisify(execFile)('go', ['build', '-o', 'check', '.'], { cwd: folder });
    return histories.map((history) =>
      spawnSync(join(folder, 'check'), { input: JSON.stringify(history), encoding: 'utf8' }).stdout.trim(),
    );
  } finally {
    rmSync(folder, { recursive: true });
  }
}
