/**
 * Fetches the regression suites of Postgres and pgvector from Debian's source packages, into the cache of this machine.
 * apt runs with a state of its own, so this needs no root and leaves the machine's apt as it is. It uses the machine's
 * mirror, and checks the signatures with the machine's keyring.
 */
import { existsSync, mkdirSync, readdirSync, readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { machineCacheDir } from '#local-cluster/find-postgres.ts';
import { waitForLock } from '#local-cluster/lock.ts';
import { run } from '#local-cluster/process.ts';

/** Each suite is unpacked into a folder of its name, which then has the folder `sql`. */
const suites = [
  { name: 'postgres', source: 'postgresql-18', release: 'forky', folder: 'src/test/regress' },
  { name: 'pgvector', source: 'pgvector', release: 'trixie', folder: 'test' },
] as const;
const keyring = '/usr/share/keyrings/debian-archive-keyring.gpg';
const fetchMsMax = 300_000;

export type Sources =
  | { readonly kind: 'available'; readonly folder: string }
  | { readonly kind: 'unavailable'; readonly reason: string };

export async function fetchSuites(): Promise<Sources> {
  const folder = join(machineCacheDir(), `regress-${suites.map(({ release }) => release).join('-')}`);
  mkdirSync(machineCacheDir(), { recursive: true, mode: 0o755 });
  const lock = await waitForLock(`${folder}.lock`, 2 * fetchMsMax);
  const work = `${folder}.new`;
  try {
    if (!existsSync(folder)) {
      rmSync(work, { recursive: true, force: true });
      await download(work);
      renameSync(await unpack(work), folder);
    }
    return { kind: 'available', folder };
  } catch (cause) {
    return { kind: 'unavailable', reason: (cause as Error).message };
  } finally {
    rmSync(work, { recursive: true, force: true });
    lock.release();
  }
}

async function outputOf(program: string, args: readonly string[], cwd?: string): Promise<string> {
  const { code, stdout, stderr } = await run(program, args, { timeoutMs: fetchMsMax, ...(cwd && { cwd }) });
  if (code !== 0) throw new Error(`${program} has failed: ${/^E: .*/m.exec(stderr)?.[0] ?? stderr.trim()}`);
  return stdout;
}

/** The address from which apt gets the packages of this machine's own release. */
async function debianMirror(): Promise<string> {
  const system = existsSync('/etc/os-release') ? readFileSync('/etc/os-release', 'utf8') : '';
  if (!/^ID=debian$/m.test(system)) throw new Error('this machine does not run Debian');
  const release = /^VERSION_CODENAME=(\w+)/m.exec(system)?.[1];
  const format = ['--no-release-info', '--format', '$(REPO_URI)'];
  const found = await outputOf('apt-get', [
    'indextargets',
    ...format,
    `Release: ${release}`,
    'Component: main',
  ]);
  const [mirror] = found.split('\n');
  if (!mirror) throw new Error(`apt has no mirror for the release ${release}`);
  return mirror;
}

async function download(work: string): Promise<void> {
  const mirror = await debianMirror();
  for (const part of ['lists/partial', 'cache', 'parts']) mkdirSync(join(work, part), { recursive: true });
  const lines = suites.map(({ release }) => `deb-src [signed-by=${keyring}] ${mirror} ${release} main\n`);
  writeFileSync(join(work, 'sources.list'), lines.join(''));
  // The hooks of the machine would work on the machine's own lists and archives.
  writeFileSync(
    join(work, 'apt.conf'),
    `Dir::Etc::SourceList "${work}/sources.list";
     Dir::Etc::SourceParts "${work}/parts";
     Dir::State::Lists "${work}/lists";
     Dir::Cache "${work}/cache";
     APT::Update::Error-Mode "any";
     APT::Get::AllowUnauthenticated "false";
     Acquire::AllowInsecureRepositories "false";
     #clear APT::Update::Pre-Invoke;
     #clear APT::Update::Post-Invoke;
     #clear APT::Update::Post-Invoke-Success;\n`,
  );
  const apt = (...args: string[]) => outputOf('apt-get', ['-c', join(work, 'apt.conf'), ...args], work);
  await apt('update');
  await apt('source', '--download-only', ...suites.map(({ source, release }) => `${source}/${release}`));
}

/** Returns the folder with both suites. Its file `versions` names their packages. */
async function unpack(work: string): Promise<string> {
  const unpacked = join(work, 'suites');
  const versions = [];
  for (const { name, source, folder } of suites) {
    const archive = readdirSync(work).find((file) =>
      new RegExp(`^${source}_.*\\.orig\\.tar\\.\\w+$`).test(file),
    );
    if (archive === undefined) throw new Error(`the package ${source} has no archive of its sources`);
    mkdirSync(join(unpacked, name), { recursive: true });
    const depth = `--strip-components=${folder.split('/').length + 1}`;
    const members = ['--wildcards', '--no-wildcards-match-slash', `*/${folder}`];
    await outputOf(
      'tar',
      ['-xf', join(work, archive), '--no-same-owner', depth, ...members],
      join(unpacked, name),
    );
    versions.push(archive.replace(/\.orig\..*/, '').replace('_', ' '));
  }
  writeFileSync(join(unpacked, 'versions'), versions.join(' and '));
  return unpacked;
}
