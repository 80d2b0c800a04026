/**
 * Extracts the table of contents for one table from pg_dump's table of contents for the whole database. `pg_restore`
 * must be able to restore the result into an empty database without an error. So the result has the schema, extensions,
 * types and functions that the table needs, but no object of pgquorum, no owner and no tablespace. Pure.
 */
import { PgquorumError } from '#core/platform/errors/error.ts';
import { quoteName, quoteTable, quoteText, type TableName } from '#core/postgres/identifier.ts';
import { sections, type Toc, type TocEntry } from '#core/postgres/dump-toc.ts';
import type { BackupCollection } from './manifest.ts';

/** The name of the data file in the table of contents. pg_restore tries it with `.gz` if this name does not exist. */
export const rowsFile = 'rows.dat';

const sessionKinds = ['ENCODING', 'STDSTRINGS', 'SEARCHPATH'];
/**
 * Kinds of entries whose tag begins with the name of their table. The tag identifies that table, because such an entry
 * may depend on other tables too.
 */
const taggedKinds = [
  'DEFAULT',
  'CONSTRAINT',
  'CHECK CONSTRAINT',
  'FK CONSTRAINT',
  'TRIGGER',
  'RULE',
  'POLICY',
];
const partKinds = ['INDEX', 'ROW SECURITY', 'STATISTICS', 'SEQUENCE'];
const noteKinds = ['COMMENT', 'ACL', 'SEQUENCE OWNED BY'];

const isOurs = ({ kind, create }: TocEntry): boolean =>
  kind === 'TRIGGER' && create!.includes(' EXECUTE FUNCTION pgquorum.');

function needsOthers({ kind, create }: TocEntry): boolean {
  if (kind !== 'FK CONSTRAINT') return kind === 'POLICY' || kind === 'RULE' || kind === 'ACL';
  return !create!.includes(` REFERENCES ${/^ALTER TABLE ONLY (.+)\n/.exec(create!)?.[1]}(`);
}

function partsOf(table: TocEntry, entries: readonly TocEntry[]): TocEntry[] {
  const isPart = ({ kind, tag, schema, needs }: TocEntry): boolean =>
    needs.includes(table.id) &&
    (partKinds.includes(kind) ||
      (taggedKinds.includes(kind) && schema === table.schema && tag.startsWith(`${table.tag} `)));
  const parts = [table, ...entries.filter((entry) => isPart(entry) && !isOurs(entry))];
  const described = new Set(parts.filter((part) => !needsOthers(part)).map(({ id }) => id));
  const notes = entries.filter(
    ({ kind, needs }) =>
      noteKinds.includes(kind) && needs.length > 0 && needs.every((id) => described.has(id)),
  );
  return [...parts, ...notes];
}

export const isPrimaryKey = ({ kind, create }: TocEntry): boolean =>
  kind === 'CONSTRAINT' && /\n +ADD CONSTRAINT ("(?:[^"]|"")+"|\S+) PRIMARY KEY \(/.test(create!);

/** The entries that create and attach the table's partitions, including partitions of partitions. */
function partitionsOf(table: TocEntry, entries: readonly TocEntry[]): TocEntry[] {
  return entries
    .filter(({ kind, needs }) => kind === 'TABLE ATTACH' && needs.includes(table.id))
    .filter(({ schema, tag }) => schema !== table.schema || tag !== table.tag)
    .flatMap((attach) => {
      const partition = findTable(entries, { schema: attach.schema!, name: attach.tag })!;
      return [partition, attach, ...partitionsOf(partition, entries)];
    });
}

const findTable = (entries: readonly TocEntry[], name: TableName): TocEntry | undefined =>
  entries.find(({ kind, schema, tag }) => kind === 'TABLE' && schema === name.schema && tag === name.name);

/**
 * Makes a partitioned table look like a plain table: its entry also creates the partitions, and the entry of its
 * primary key also creates the partitions' primary keys. Returns all `entries` after this change, and in `parts` the
 * other objects of the partitions, such as indexes.
 */
function withPartitions(
  table: TocEntry,
  entries: readonly TocEntry[],
): { entries: readonly TocEntry[]; parts: TocEntry[] } {
  const tree = partitionsOf(table, entries);
  const key = partsOf(table, entries).find(isPrimaryKey);
  if (tree.length === 0 || key === undefined) return { entries, parts: [] };
  const parts = [
    ...tree
      .filter(({ kind }) => kind === 'TABLE')
      .flatMap((partition) => partsOf(partition, entries).slice(1)),
    ...entries.filter(
      ({ kind, needs }) => kind === 'INDEX ATTACH' && tree.some(({ id }) => needs.includes(id)),
    ),
  ];
  const keys = parts.filter(isPrimaryKey);
  const isOfKey = ({ kind, schema, tag }: TocEntry): boolean =>
    kind === 'INDEX ATTACH' &&
    keys.some((keyEntry) => keyEntry.schema === schema && keyEntry.tag.endsWith(` ${tag}`));
  // A partition is created with its defaults, so the sequence of a serial column must exist before it.
  const sequences = entries.filter(
    ({ id, kind, needs }) =>
      kind === 'SEQUENCE' && needs.includes(table.id) && tree.some((entry) => entry.needs.includes(id)),
  );
  const groups = [
    [table, ...sequences, ...tree],
    [key, ...keys, ...parts.filter(isOfKey)],
  ];
  const firstOf = new Map(groups.flatMap((group) => group.map(({ id }) => [id, group[0]!.id])));
  const merged = entries.flatMap((entry) => {
    if ((firstOf.get(entry.id) ?? entry.id) !== entry.id) return [];
    const group = groups.find(([first]) => first === entry) ?? [entry];
    const needs = new Set(group.flatMap((member) => member.needs.map((id) => firstOf.get(id) ?? id)));
    needs.delete(entry.id);
    return {
      ...entry,
      create: entry.create && group.map(({ create }) => create).join(''),
      needs: [...needs],
    };
  });
  const ids = new Set(parts.map(({ id }) => id));
  return { entries: merged, parts: merged.filter(({ id }) => ids.has(id)) };
}

/**
 * Makes the entry's statement ignore an object that already exists. The dumps of several tables may need the same type.
 */
function asShared(entry: TocEntry): TocEntry {
  if (entry.create === null || entry.kind === 'EXTENSION' || entry.section !== sections.beforeRows)
    return { ...entry, drop: null };
  const body =
    `begin execute ${quoteText(entry.create)}; exception ` +
    'when duplicate_schema or duplicate_object or duplicate_function or duplicate_table then null; end';
  let tag = '$shared$';
  while (body.includes(tag)) tag = `${tag.slice(0, -1)}_$`;
  return { ...entry, create: `DO ${tag}${body}${tag};\n`, drop: null };
}

function rowsEntry(table: TocEntry, id: number, columns: readonly string[]): TocEntry {
  const name = quoteTable({ schema: table.schema!, name: table.tag });
  return {
    ...table,
    id,
    catalog: '0',
    kind: 'TABLE DATA',
    section: sections.rows,
    create: null,
    drop: null,
    copy: `COPY ${name} (${columns.map(quoteName).join(', ')}) FROM stdin;\n`,
    accessMethod: null,
    relationKind: 0,
    needs: [table.id],
    file: rowsFile,
  };
}

const ownedObject = /^DROP ((?:SCHEMA|TABLE|SEQUENCE|TYPE|DOMAIN|FUNCTION|COLLATION) .+?)(?: CASCADE)?;\n$/s;

/** The owners of these entries, and those of the `grants` that belong to each. */
function rightsOf(
  entries: readonly TocEntry[],
  grants: readonly TocEntry[],
  ownRole: string,
): NonNullable<LeftOut['rights']> {
  return entries.flatMap(({ id, drop, schema, owner }) => {
    const object = ownedObject.exec(drop ?? '')?.[1];
    const rights = {
      schema: schema || null,
      owner: owner && owner !== ownRole ? owner : null,
      grants: grants.flatMap(({ needs, create }) => (needs.includes(id) ? create!.trim() : [])),
    };
    return object === undefined || (rights.owner === null && rights.grants.length === 0)
      ? []
      : { object, ...rights };
  });
}

/** The parts that are left out of the dump, because they need other tables or roles. */
type LeftOut = Pick<BackupCollection, 'additions' | 'rights'>;

/** `columns` are the columns of the data file. */
export function tableDump(
  database: Toc,
  name: TableName,
  { columns, ownRole }: { readonly columns: readonly string[]; readonly ownRole: string },
): LeftOut & { readonly toc: Toc } {
  const found = findTable(database.entries, name);
  if (found === undefined)
    throw new PgquorumError('pg_dump_failed', `pg_dump has left out the table ${quoteTable(name)}`);
  const { entries, parts } = withPartitions(found, database.entries);
  const table = findTable(entries, name)!;
  const { own = [], left = [] } = Object.groupBy(new Set([...partsOf(table, entries), ...parts]), (part) =>
    needsOthers(part) ? 'left' : 'own',
  );
  const byId = new Map(entries.map((entry) => [entry.id, entry]));
  const kept = new Set(own.map(({ id }) => id));
  for (const id of kept) for (const need of byId.get(id)?.needs ?? []) kept.add(need);
  const chosen = entries.flatMap((entry) => {
    const { id, kind, tag, needs } = entry;
    if (sessionKinds.includes(kind) || own.includes(entry)) return [entry];
    if (kind === 'SEQUENCE SET') return needs.some((need) => kept.has(need)) ? [entry] : [];
    return kept.has(id) && !(kind === 'SCHEMA' && tag === 'public') ? [asShared(entry)] : [];
  });
  const rows = rowsEntry(table, entries.reduce((most, { id }) => Math.max(most, id), 0) + 1, columns);
  const rowsAt = chosen.findIndex(({ section }) => section > sections.beforeRows);
  const ids = new Set(chosen.map(({ id }) => id));
  const all = chosen.toSpliced(rowsAt === -1 ? chosen.length : rowsAt, 0, rows).map((entry) => ({
    ...entry,
    owner: '',
    tablespace: entry.tablespace === null ? null : '',
    needs: entry.needs.filter((id) => ids.has(id)),
  }));
  const created = [
    ...database.entries.filter(({ id }) => ids.has(id)),
    ...partitionsOf(found, database.entries),
  ];
  const grants = entries.filter((entry) => entry.kind === 'ACL' && !left.includes(entry));
  const rights = rightsOf(created, grants, ownRole);
  return {
    toc: { ...database, entries: all },
    additions: left.map(({ create }) => create!.trim()),
    ...(rights.length > 0 && { rights }),
  };
}
