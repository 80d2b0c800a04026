/**
 * Postgres from a Docker image. The containers mount folders of this machine, so a node in Docker is stored, stopped
 * and repaired like any other.
 */
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { usablePgvector, type Installation, type Needs } from './installation.ts';
import { run } from './process.ts';

/** Returns the image as an installation, or the reason why it cannot be used. */
export async function dockerInstallation(
  image: string,
  { print, signal }: { readonly print: (line: string) => void; readonly signal?: AbortSignal | undefined },
): Promise<Installation | string> {
  const daemon = await run('docker', ['version', '--format', '{{.Server.Version}}'], {
    timeoutMs: 10_000,
    signal,
  });
  if (daemon.code === 127) return 'docker is not installed';
  if (daemon.code !== 0) return 'the Docker daemon does not answer';
  if ((await run('docker', ['image', 'inspect', image], { signal })).code !== 0) {
    print(`pulling the image ${image}, once`);
    const pull = await run('docker', ['pull', '--quiet', image], { signal });
    if (pull.code !== 0) return `the image ${image} cannot be pulled: ${pull.stderr.trim().split('\n')[0]}`;
  }
  const script = programFolder + versionAndVector;
  const probe = await run('docker', ['run', '--rm', '--entrypoint', 'sh', image, '-c', script], { signal });
  const version = /\(PostgreSQL\) (\d+)(\S*)/.exec(probe.stdout);
  if (version === null) return `the image ${image} has no Postgres: ${probe.stderr.trim().split('\n')[0]}`;
  const pgvector = usablePgvector(probe.stdout);
  if (pgvector === undefined) return `the image ${image} has no pgvector 0.8 or newer`;
  return {
    source: `the Docker image ${image}`,
    origin: { pgSource: 'docker', pgImage: image },
    pgvector,
    major: Number(version[1]),
    version: `${version[1]}${version[2]}`,
    listenAddress: '*',
    folder: undefined,
    removeLeftover: async (name) => void (await removeContainer(name)),
    command: (program, args, needs = {}) => ({
      file: 'docker',
      args: ['run', ...containerOptions(needs), '--entrypoint=sh', image, '-c', runProgram, program, ...args],
    }),
  };
}

/** Stops and removes a container. Returns whether it existed. */
export async function removeContainer(name: string): Promise<boolean> {
  const { code } = await run('docker', ['stop', '--time', '30', name]);
  await run('docker', ['rm', '--force', name]);
  return code === 0;
}

function containerOptions({ account, paths = [], port, name }: Needs): string[] {
  const user = account ?? { uid: process.getuid?.() ?? 0, gid: process.getgid?.() ?? 0 };
  return [
    '--rm',
    '--init',
    '--shm-size=1g',
    '--stop-signal=SIGINT',
    '--env=LC_ALL=C',
    `--user=${user.uid}:${user.gid}`,
    `--volume=${passwdFile(user)}:/etc/passwd:ro`,
    ...paths.map((path) => `--volume=${path}:${path}`),
    ...(port === undefined ? [] : [`--publish=127.0.0.1:${port}:${port}`]),
    ...(name === undefined ? [] : [`--name=${name}`]),
  ];
}

/** In Debian's images, the PATH of a plain `sh` does not contain the Postgres programs. */
const programFolder =
  'd=$(dirname "$(command -v postgres || ls /usr/lib/postgresql/*/bin/postgres | tail -n 1)"); ';
const runProgram = `${programFolder}exec "$d/$0" "$@"`;
const versionAndVector =
  '"$d/postgres" --version; for s in "$("$d/pg_config" --sharedir 2>/dev/null)" /usr/share/postgresql/*; do ' +
  'cat "$s/extension/vector.control" 2>/dev/null && break; done; true';

/**
 * Backups need a folder with pg_dump. This writes a script named pg_dump that runs the image's pg_dump, and passes on
 * the PG… variables. For an embedded node, the new container joins the network of the node's container, where the
 * server has the same address as on this machine. That also works where Docker runs in a virtual machine.
 */
export function writeDumpProgram(folder: string, image: string): void {
  const script = `#!/bin/sh
node=$(docker ps --quiet --filter name=pgquorum- --filter "publish=\${PGPORT:-1}")
set -- --entrypoint sh '${image}' -c '${runProgram}' pg_dump "$@"
for name in $(env | sed -n 's/^\\(PG[A-Z]*\\)=.*/\\1/p'); do set -- --env "$name" "$@"; done
for file in "$PGSSLROOTCERT" "$PGSSLCERT" "$PGSSLKEY"; do [ -f "$file" ] && set -- -v "$file:$file:ro" "$@"; done
exec docker run --rm --init --env LC_ALL=C --network "\${node:+container:}\${node:-host}" "$@"
`;
  mkdirSync(folder, { recursive: true, mode: 0o700 });
  writeFileSync(join(folder, 'pg_dump'), script, { mode: 0o700 });
}

const passwdFiles = new Map<number, string>();

/** initdb requires that its user has a name. So the container gets an /etc/passwd with an entry for our uid. */
function passwdFile(user: { uid: number; gid: number }): string {
  const known = passwdFiles.get(user.uid);
  if (known !== undefined) return known;
  const folder = mkdtempSync(join(tmpdir(), 'pgquorum-passwd-'));
  const made = join(folder, 'passwd');
  passwdFiles.set(user.uid, made);
  writeFileSync(
    made,
    `root:x:0:0:root:/root:/bin/sh\n${user.uid === 0 ? '' : `postgres:x:${user.uid}:${user.gid}::/tmp:/bin/sh\n`}`,
    { mode: 0o644 },
  );
  process.once('exit', () => rmSync(folder, { recursive: true, force: true }));
  return made;
}
