/**
 * Postgres with pgvector from conda-forge, installed into the cache by micromamba, mamba, conda or pixi. The channel is
 * given by its name, so the user's settings of mirrors apply.
 *
 * The files of a conda environment contain its path, so it cannot be renamed. Instead, each attempt installs
 * into a new folder, and a symbolic link publishes the first complete environment. No start ever sees half an
 * environment, and none needs a lock.
 */
import { existsSync, mkdtempSync, rmSync, symlinkSync } from 'node:fs';
import { join } from 'node:path';
import { run } from './process.ts';

const channel = 'conda-forge';

const linkIn = (cacheDir: string, major: number): string =>
  join(cacheDir, `${channel}-postgres-${major}-${process.platform}-${process.arch}`);

/** The folder with the programs of a major version in a cache folder. It may not exist. */
export const condaBinDir = (cacheDir: string, major: number): string => join(linkIn(cacheDir, major), 'bin');

interface Installer {
  readonly name: string;
  /** The path of the environment below the folder of an attempt. */
  readonly prefix: string;
  /** The command-line arguments for each run of the installer, in order. */
  readonly calls: (folder: string, packages: readonly string[]) => string[][];
}

const create = ['create', '--yes', '--prefix'];
const fromChannel = ['--override-channels', '--channel', channel];

const likeConda = (name: string): Installer => ({
  name,
  prefix: 'env',
  calls: (folder, packages) => [[...create, join(folder, 'env'), ...fromChannel, ...packages]],
});

const installers: readonly Installer[] = [
  ...['micromamba', 'mamba', 'conda'].map(likeConda),
  {
    name: 'pixi',
    prefix: '.pixi/envs/default',
    calls: (folder, packages) => [
      ['init', '--channel', channel, folder],
      ['add', '--manifest-path', join(folder, 'pixi.toml'), ...packages],
    ],
  },
];

interface InstallOptions {
  /** This folder must exist. */
  readonly cacheDir: string;
  readonly major: number;
  readonly print: (line: string) => void;
  /** Aborting kills the installer. The function then throws, and tries no other installer. */
  readonly signal?: AbortSignal | undefined;
}

/** Returns undefined if the programs are in the cache afterwards, else the reason why not. */
export async function installFromConda(options: InstallOptions): Promise<string | undefined> {
  const { signal } = options;
  const failures: string[] = [];
  for (const installer of installers) {
    const isThere = (await run(installer.name, ['--version'], { signal })).code === 0;
    signal?.throwIfAborted();
    if (!isThere) continue;
    const failure = await attempt(installer, options);
    if (failure === undefined) return undefined;
    failures.push(`${installer.name} failed: ${failure}`);
  }
  return failures.join('; ') || `none of ${installers.map(({ name }) => name).join(', ')} is installed`;
}

async function attempt(
  { name, prefix, calls }: Installer,
  { cacheDir, major, print, signal }: InstallOptions,
): Promise<string | undefined> {
  print(`installing Postgres ${major} with pgvector from ${channel} with ${name}, once`);
  const link = linkIn(cacheDir, major);
  const folder = mkdtempSync(`${link}-`);
  let isPublished = false;
  try {
    for (const args of calls(folder, [`postgresql=${major}`, 'pgvector>=0.8'])) {
      const { code, stderr } = await run(name, args, { signal, cwd: folder });
      signal?.throwIfAborted();
      if (code !== 0) return stderr.trim().split('\n').at(-1)?.trim() || `it ended with code ${code}`;
    }
    if (!existsSync(join(folder, prefix, 'bin/postgres'))) return 'it has not installed Postgres';
    // The account of the servers must be able to read the files, whatever our umask is.
    await run('chmod', ['-R', 'a+rX', folder]);
    isPublished = publish(join(folder, prefix), link);
    return undefined;
  } finally {
    // An installer that was just killed may still add a file, so the removal is retried.
    if (!isPublished) rmSync(folder, { recursive: true, force: true, maxRetries: 5 });
  }
}

/** Creates the link to the environment. Returns false if another process has created it first. */
function publish(environment: string, link: string): boolean {
  try {
    symlinkSync(environment, link);
    return true;
  } catch (cause) {
    if ((cause as NodeJS.ErrnoException).code !== 'EEXIST') throw cause;
  }
  if (existsSync(join(link, 'bin/postgres'))) return false;
  rmSync(link, { recursive: true, force: true }); // the link points to an environment that was removed
  return publish(environment, link);
}
