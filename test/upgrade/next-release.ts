/**
 * Builds a fake next release from a copy of the built package. It knows cluster version 2, and has one more migration
 * and one more Raft command. Its gateway proposes that command when it is asked to resume the voters.
 */
import { cpSync, mkdirSync, readdirSync, readFileSync, symlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { programVersions } from '#core/platform/config/versions.ts';

export const nextVersion = programVersions.newest + 1;
export const nextRelease = '99.0.0';
export const nextCommand = { kind: 'count-calls' } as const;

/** The new migration alters tables that each probe, each write and each applied change use. */
const migration = `create table pgquorum.later (id integer);
alter table pgquorum.node add later integer;
alter table pgquorum.request add later integer;
alter table pgquorum.progress add later integer;
alter table pgquorum.raft_entry add later integer;`;

const { oldest, newest } = programVersions;

/** Each pattern must match exactly once in the file of a built application. */
const edits: readonly (readonly [pattern: RegExp, replacement: string])[] = [
  [
    new RegExp(`programVersions = \\{ oldest: ${oldest}, newest: ${newest} \\}`, 'g'),
    `programVersions = { oldest: ${newest}, newest: ${nextVersion} }`,
  ],
  [/commandVersions = \{/g, `$& "${nextCommand.kind}": ${nextVersion},`],
  [
    /function applied\d*\((topology\d*), \{ command(?:: \w+)?, by(?:: \w+)?, at(?:: \w+)? \}, \w+\) \{/g,
    `$& if (arguments[1].command.kind === "${nextCommand.kind}") {
      const value = ($1.settings.get("calls")?.value ?? 0) + 1;
      return { ...$1, settings: new Map($1.settings).set("calls", { value, revision: value, by: "later" }) };
    }`,
  ],
  [
    /function describeNodeCommand\((\w+)\) \{/g,
    `$& if ($1.kind === "${nextCommand.kind}") return "count a call";`,
  ],
  [/async resume\(by\w* = itself\d*\) \{/g, `$& await this.propose(${JSON.stringify(nextCommand)});`],
];

function edited(code: string): string {
  for (const [pattern, replacement] of edits) {
    const count = code.match(pattern)?.length ?? 0;
    if (count !== 1) throw new Error(`the built application matches ${String(pattern)} ${count} times`);
    code = code.replace(pattern, replacement);
  }
  return code;
}

/** Returns the folder of the package. */
export function buildNextRelease(folder: string): string {
  const root = join(folder, 'next-release');
  mkdirSync(join(root, 'dist'), { recursive: true });
  const shared = readdirSync(join(projectRoot, 'dist')).filter((name) => name !== 'apps');
  for (const path of ['node_modules', 'libs', ...shared.map((name) => `dist/${name}`)])
    symlinkSync(join(projectRoot, path), join(root, path));
  const manifest = JSON.parse(readFileSync(join(projectRoot, 'package.json'), 'utf8')) as object;
  writeFileSync(join(root, 'package.json'), JSON.stringify({ ...manifest, version: nextRelease }));
  cpSync(join(projectRoot, 'migrations'), join(root, 'migrations'), { recursive: true });
  const number = readdirSync(join(root, 'migrations')).filter((name) => name.endsWith('.sql')).length + 1;
  writeFileSync(join(root, `migrations/${String(number).padStart(6, '0')}_later.sql`), migration);
  for (const app of ['gateway', 'replicator']) {
    const source = `dist/apps/${app}/src`;
    cpSync(join(projectRoot, source, 'main.js'), join(root, source, 'main.js'));
    const code = readFileSync(join(projectRoot, source, 'process.js'), 'utf8');
    writeFileSync(join(root, source, 'process.js'), edited(code));
  }
  return root;
}
