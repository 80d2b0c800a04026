/**
 * Downloads jars with Maven once, and keeps them in the cache of the machine. Maven verifies their checksums, and
 * follows the user's settings for mirrors, proxies and passwords.
 */
import { existsSync, mkdirSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { machineCacheDir } from './find-postgres.ts';
import { waitForLock } from './lock.ts';
import { run, type RunResult } from './process.ts';

const downloadMsMax = 900_000;

export interface Artifact {
  readonly group: string;
  readonly name: string;
  readonly version: string;
}

/** The folder with the jars, or why there is none. */
export type Jars = { kind: 'available'; jars: string } | { kind: 'unavailable'; reason: string };

export interface DownloadOptions {
  readonly print?: (line: string) => void;
  /** Aborting kills Maven. The function then throws. */
  readonly signal?: AbortSignal;
}

const pomOf = (artifacts: readonly Artifact[]): string => `<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>pgquorum</groupId>
  <artifactId>jars</artifactId>
  <version>1</version>
  <dependencies>
${artifacts
  .map(
    ({ group, name, version }) =>
      `    <dependency><groupId>${group}</groupId><artifactId>${name}</artifactId>` +
      `<version>${version}</version></dependency>`,
  )
  .join('\n')}
  </dependencies>
</project>
`;

/** Returns the folder with the jars of these artifacts and of their dependencies. */
export async function mavenJars(
  name: string,
  artifacts: readonly Artifact[],
  { print, signal }: DownloadOptions = {},
): Promise<Jars> {
  const folder = join(machineCacheDir(), name);
  const jars = join(folder, 'libs');
  if (existsSync(jars)) return { kind: 'available', jars };
  mkdirSync(folder, { recursive: true, mode: 0o755 });
  const lock = await waitForLock(`${folder}.lock`, downloadMsMax);
  try {
    // Another process may have held the lock for the same download.
    if (existsSync(jars)) return { kind: 'available', jars };
    print?.(`downloading ${name} with Maven into ${folder}, once`);
    writeFileSync(join(folder, 'pom.xml'), pomOf(artifacts));
    const fresh = `${jars}.new`;
    rmSync(fresh, { recursive: true, force: true });
    const goal = ['dependency:copy-dependencies', '-DincludeScope=runtime', `-DoutputDirectory=${fresh}`];
    const maven = await run('mvn', ['-q', '-B', '--strict-checksums', ...goal], {
      cwd: folder,
      timeoutMs: downloadMsMax,
      signal,
    });
    signal?.throwIfAborted();
    if (maven.code !== 0) return { kind: 'unavailable', reason: mavenProblem(maven, name) };
    renameSync(fresh, jars);
    return { kind: 'available', jars };
  } finally {
    lock.release();
  }
}

/** Maven prints its errors to standard output. */
function mavenProblem({ code, stdout, stderr }: RunResult, name: string): string {
  if (code === 127)
    return `Maven is needed to fetch the jars of ${name} (Debian: apt-get install maven; macOS: brew install maven)`;
  const explained = stdout.split('\n').find((line) => line.includes('ERROR')) ?? stderr.split('\n')[0];
  return `Maven could not fetch the jars of ${name}: ${explained}`;
}
