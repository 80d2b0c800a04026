/** Runs the examples of the documentation. They must print what their comments say. */
import { execFile } from 'node:child_process';
import { rm, writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { manual } from './manual.ts';

const root = join(import.meta.dirname, '../..');

export interface Example {
  readonly code: string;
  /** The comments that follow a `console.log`. */
  readonly expected: readonly string[];
}

/** Returns the example with this index on a page. */
export function example(page: string, place: number): Example {
  const text = manual(page);
  const code = [...text.matchAll(/```js\n([\s\S]*?)```/g)][place]![1]!;
  const lines = code.split('\n');
  const expected = lines
    .filter((line, at) => line.startsWith('// ') && /console\.log\(|^\}$/.test(lines[at - 1] ?? ''))
    .map((line) => line.slice(3));
  return { code, expected };
}

/** Runs the code and returns the printed lines. */
export async function print(
  code: string,
  env: Record<string, string> = {},
  timeout = 300_000,
): Promise<string[]> {
  // The file is in the folder of the package, so that the example can import the package by its name.
  const file = join(root, `.example-${process.pid}.mjs`);
  await writeFile(file, code.replace("'@pgquorum/client'", "'pgquorum/client'"));
  try {
    const { stdout } = await promisify(execFile)(process.execPath, [file], {
      cwd: root,
      env: { ...process.env, ...env },
      timeout,
    });
    return stdout.trimEnd().split('\n');
  } finally {
    await rm(file);
  }
}
