/** Provides Python with additional packages from the cache folder, for tests of Python clients and consumers. */
import { createHash } from 'node:crypto';
import { existsSync, mkdirSync, renameSync, rmSync } from 'node:fs';
import { join } from 'node:path';
import { machineCacheDir } from '#local-cluster/find-postgres.ts';
import { waitForLock } from '#local-cluster/lock.ts';
import { run } from '#local-cluster/process.ts';

const installMsMax = 300_000;

export type PythonAvailability =
  | { readonly kind: 'available'; readonly python: string }
  | { readonly kind: 'unavailable'; readonly reason: string };

/**
 * Returns an interpreter with these packages, which are installed on first use, or why there is none. Each list of
 * packages has its own folder for each Python. Also lets the programs that this process starts keep their compiled
 * modules. `base` is the interpreter from which the new one is made.
 */
export async function pythonWith(
  name: string,
  packages: readonly string[],
  base = 'python3',
): Promise<PythonAvailability> {
  // Many container images set this variable. Each run would then compile all packages again.
  delete process.env['PYTHONDONTWRITEBYTECODE'];
  const { stdout: version } = await run(base, ['--version']);
  const hash = createHash('sha256')
    .update([version, ...packages].join('\n'))
    .digest('hex')
    .slice(0, 8);
  const folder = join(machineCacheDir(), `python-${name}-${hash}`);
  const available = { kind: 'available', python: join(folder, 'bin/python') } as const;
  mkdirSync(machineCacheDir(), { recursive: true, mode: 0o755 });
  const lock = await waitForLock(`${folder}.lock`, installMsMax);
  try {
    if (existsSync(join(folder, 'complete'))) return available;
    rmSync(folder, { recursive: true, force: true });
    const problem = await install(folder, packages, base);
    if (problem !== undefined) return { kind: 'unavailable', reason: problem };
    mkdirSync(join(folder, 'complete.new'));
    renameSync(join(folder, 'complete.new'), join(folder, 'complete'));
    return available;
  } finally {
    lock.release();
  }
}

/**
 * Uses the pip of the machine if possible. Installing pip in each folder takes as long as installing some of the
 * packages.
 */
async function install(
  folder: string,
  packages: readonly string[],
  base: string,
): Promise<string | undefined> {
  const timeoutMs = installMsMax;
  const own = join(folder, 'bin/python');
  const noVenv = 'python3 with venv is needed (Debian: apt-get install python3-venv)';
  if ((await run(base, ['-m', 'venv', '--without-pip', folder], { timeoutMs })).code !== 0) return noVenv;
  let python = 'python3';
  let pip = ['-m', 'pip', '--python', own];
  if ((await run(python, [...pip, '--version'], { timeoutMs })).code !== 0) {
    if ((await run(own, ['-m', 'ensurepip'], { timeoutMs })).code !== 0) return noVenv;
    python = own;
    pip = ['-m', 'pip'];
  }
  // Skip compiling, because few of the installed modules are ever imported. Python compiles those on import.
  const options = ['--quiet', '--disable-pip-version-check', '--only-binary=:all:', '--no-compile'];
  const installed = await run(python, [...pip, 'install', ...options, ...packages], { timeoutMs });
  return installed.code === 0
    ? undefined
    : `pip could not install ${packages.join(', ')}: ${firstError(installed.stderr)}`;
}

const firstError = (text: string): string =>
  text.split('\n').find((line) => /error/i.test(line)) ?? text.slice(0, 200);
