/**
 * Splits the statements of a dump into those that run before and after the rows are loaded. Can also rename the table.
 * Pure.
 *
 * The statements come from the backup. They run in pgquorum's own sessions, with the rights of its role and no others.
 */
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { Toc, TocEntry } from '#core/postgres/dump-toc.ts';
import { isPrimaryKey } from '../format/table-dump.ts';

export interface TableScript {
  /** The schemas, types and functions that the table needs, and the table with its columns. */
  readonly before: readonly string[];
  /** The statement that adds the primary key. Undefined if the table is restored under another name. */
  readonly primaryKey?: string | undefined;
  /** Sequences, constraints, indexes, triggers and comments. */
  readonly after: readonly string[];
}

/** These entries only set up the session. They are skipped, because pgquorum sets up its sessions itself. */
const sessionKinds = ['ENCODING', 'STDSTRINGS', 'SEARCHPATH'];

const statementsOf = (entries: readonly TocEntry[]): string[] =>
  entries.flatMap(({ kind, create }) => (create && !sessionKinds.includes(kind) ? [create] : []));

function split({ entries }: Toc): { needed: string[]; table: string; rest: TocEntry[] } {
  const rows = entries.find(({ kind }) => kind === 'TABLE DATA');
  const at = entries.findIndex(({ id }) => id === rows?.needs[0]);
  const table = entries[at]?.create;
  if (!table) throw new PgquorumError('backup_damaged', 'a dump of the backup has no table');
  return { needed: statementsOf(entries.slice(0, at)), table, rest: entries.slice(at + 1) };
}

/** The script for the table under its original name. `leftOut` names the indexes that the caller builds itself. */
export function originalScript(toc: Toc, leftOut: readonly string[]): TableScript {
  const { needed, table, rest } = split(toc);
  const others = rest.filter(
    (entry) => !isPrimaryKey(entry) && !(entry.kind === 'INDEX' && leftOut.includes(entry.tag)),
  );
  return {
    before: [...needed, table],
    primaryKey: rest.find(isPrimaryKey)?.create ?? undefined,
    after: statementsOf(others),
  };
}

const namePart = String.raw`(?:"(?:[^"]|"")+"|[^\s."]+)`;
const creation = new RegExp(String.raw`^CREATE TABLE (${namePart}\.${namePart}) `);
const indexHead = new RegExp(
  String.raw`^CREATE (?:UNIQUE )?INDEX ${namePart} ON (?:ONLY )?(${namePart}\.${namePart}) USING `,
);

/**
 * The script for a copy of the table, which may exist beside the original. The copy has the columns, the checks and the
 * indexes, but no index is unique. It has no sequence, trigger, policy or partition. `name` is an SQL name.
 */
export function copyScript(toc: Toc, name: string, leftOut: readonly string[]): TableScript {
  const { needed, table, rest } = split(toc);
  const original = creation.exec(table)?.[1];
  if (original === undefined) throw new PgquorumError('backup_damaged', 'a dump of the backup has no table');
  const renamed = table
    .replace(/\nPARTITION BY .*/s, ';')
    .replace(creation, () => `CREATE TABLE ${name} `)
    .replaceAll(`\nALTER TABLE ONLY ${original} `, () => `\nALTER TABLE ONLY ${name} `);
  const indexes = rest
    .filter(
      ({ kind, tag, create }) =>
        kind === 'INDEX' && !leftOut.includes(tag) && indexHead.exec(create!)?.[1] === original,
    )
    // Cut off further statements of the entry, such as `cluster on`, because they name the original table.
    .map(
      ({ create }) =>
        create!.replace(indexHead, () => `CREATE INDEX ON ${name} USING `).split(';\n\nALTER ')[0]!,
    );
  return { before: [...needed, renamed], after: indexes };
}
