/** Runs the documented commands for backups and for leaving pgquorum, and finds what pgquorum has left behind. */
import { execFile } from 'node:child_process';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { query } from '#testing/query.pg.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { manual } from '../../../documents/manual.ts';

const sections = {
  'own-backups': 'docs/operating/backups.md#your-own-backup-tools',
  leaving: 'docs/operating/nodes.md#going-on-without-pgquorum',
};

/** The one block of code in the section that contains this text. */
export function blockWith(page: keyof typeof sections, text: string): string {
  const blocks = [...manual(sections[page]).matchAll(/```\w*\n([\s\S]*?)```/g)].map(([, code]) => code!);
  const [found, ...more] = blocks.filter((code) => code.includes(text));
  if (found === undefined || more.length > 0) throw new Error(`${page} must have one block with ${text}`);
  return found;
}

/** A shell in an empty folder, with the programs of Postgres. */
export class Shell implements Disposable {
  readonly folder = mkdtempSync(join(tmpdir(), 'pgquorum-page-'));

  /** Rejects if a command fails, or prints an error or a warning. */
  async run(script: string, variables: Readonly<Record<string, string>>): Promise<string> {
    const programs = (await testInstallation(18)).folder;
    const env = { ...variables, PATH: `${programs}:${process.env['PATH']}` };
    const flags = ['--norc', '-e', '-u', '-o', 'pipefail', '-c', script];
    const { stdout, stderr } = await promisify(execFile)('bash', flags, { cwd: this.folder, env });
    if (stderr !== '') throw new Error(stderr);
    return stdout;
  }

  [Symbol.dispose](): void {
    rmSync(this.folder, { recursive: true, force: true });
  }
}

/** Lists all objects of pgquorum in a database. */
export async function traces(node: TestNode): Promise<string[]> {
  const rows = await query<{ what: string }>(
    node,
    String.raw`select 'schema ' || nspname as what from pg_namespace where nspname like 'pgquorum%'
    union all select 'publication ' || pubname from pg_publication
    union all select 'slot ' || slot_name from pg_replication_slots where database = current_database()
    union all select 'trigger ' || tgname from pg_trigger where tgname like '%pgquorum%'
    union all select 'function ' || proname from pg_proc where prosrc like '%pgquorum%'
    union all select 'comment ' || description from pg_description where description like '%pgquorum collection%'
    union all select 'identity ' || relname from pg_class
      where relnamespace = 'public'::regnamespace and relkind = 'r' and relreplident <> 'd'`,
  );
  return rows.map(({ what }) => what);
}
