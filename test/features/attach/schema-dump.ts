/** Dumps the schema of databases with pg_dump, without pgquorum's own schema. */
import { rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { serverEnvironment } from '#local-cluster/installation.ts';
import { run } from '#local-cluster/process.ts';
import { query } from '#testing/query.pg.ts';
import { templateFor } from '#testing/template.pg.ts';
import type { Cluster } from '../../harness/cluster.ts';

async function dump(superUrl: string): Promise<string> {
  const { installation } = await templateFor(18, 0);
  const flags = ['--schema-only', '--exclude-schema=pgquorum', '--restrict-key=x', `--dbname=${superUrl}`];
  const answer = await run(join(installation.folder, 'pg_dump'), flags, { env: serverEnvironment() });
  if (answer.code !== 0) throw new Error(`pg_dump: ${answer.stderr}`);
  return answer.stdout;
}

/** Returns one dump for each node. */
export const dumpSchemas = (cluster: Pick<Cluster, 'nodes'>): Promise<string[]> =>
  Promise.all(cluster.nodes.map(({ superUrl }) => dump(superUrl)));

/** The dump without the parts that differ between nodes: the options of sequences, and privileges on schema public. */
export async function objectsOf(superUrl: string): Promise<string> {
  const own =
    /^(--.*|| +(START WITH|INCREMENT BY|M..VALUE) \d+| +NO M..VALUE|(GRANT|REVOKE) .* ON SCHEMA public .*)$/;
  return (await dump(superUrl))
    .split('\n')
    .filter((line) => !own.test(line))
    .join('\n');
}

/** Restores a dump of the database into a new one. Returns the error of pg_restore, or null if it has succeeded. */
export async function restoreProblem(superUrl: string): Promise<string | null> {
  const { installation } = await templateFor(18, 0);
  const copy = new URL(superUrl);
  copy.pathname += '_copy';
  const name = copy.pathname.slice(1);
  const program = (file: 'pg_dump' | 'pg_restore', flags: string[]) =>
    run(join(installation.folder, file), flags, { env: serverEnvironment() });
  const file = join(tmpdir(), `${name}.dump`);
  await query({ url: superUrl }, `create database ${name} template template0`);
  try {
    const dumped = await program('pg_dump', ['--format=custom', `--file=${file}`, `--dbname=${superUrl}`]);
    if (dumped.code !== 0) throw new Error(`pg_dump: ${dumped.stderr}`);
    const restored = await program('pg_restore', ['--single-transaction', `--dbname=${copy.href}`, file]);
    return restored.code === 0 ? null : restored.stderr;
  } finally {
    rmSync(file, { force: true });
    await query({ url: superUrl }, `drop database ${name} with (force)`);
  }
}
