/**
 * The layout of a backup, and its manifest. Pure.
 *
 *     <id>/manifest.json                          written last: it alone makes the folder a backup
 *     <id>/dumps/<collection>/<node>/toc.dat      with rows.dat.gz, a dump in the directory format of pg_dump
 *     <id>/dumps/<collection>/<node>/rows.dat.gz
 *     <id>/dumps/<collection>/<node>/<table>.copy.gz    versions, conflicts, requests, unfolded, horizons
 *     <id>/changes/<node>/                        the archive (backup/archive/)
 *
 * All data files are in the text format of `copy`, compressed with gzip. Everything that was read from one node is from
 * one snapshot. An incremental backup has dumps only of some collections, and names earlier folders for the others.
 */
import { z } from 'zod';
import { tableNameOf, type CollectionDefinition, type CollectionTable } from '#core/tables/definition.ts';
import type { TableName } from '#core/postgres/identifier.ts';

/** A backup id is the time at which the backup began, and a random part. Later backups have greater ids. */
export const backupIdPattern = /^\d{8}T\d{9}Z-[0-9a-f]{6}$/;

export const backupId = (at: Date, randomHex: string): string =>
  `${at.toISOString().replaceAll(/[-:.]/g, '')}-${randomHex}`;

export const timeOfId = (id: string): Date =>
  new Date(id.replace(/^(....)(..)(..)T(..)(..)(..)(...)Z.*$/, '$1-$2-$3T$4:$5:$6.$7Z'));

/** An id that is greater than all `earlier` ones, even if one of them is dated in the future. */
export function nextBackupId(at: Date, randomHex: string, earlier: readonly string[]): string {
  const atMs = earlier.reduce((ms, id) => Math.max(ms, timeOfId(id).getTime() + 1 || 0), at.getTime());
  return backupId(new Date(atMs), randomHex);
}

export const manifestName = (id: string): string => `${id}/manifest.json`;

/** The folder of one dump. An operator can pass this folder to `pg_restore`. */
export const dumpFolder = (id: string, collection: string, node: string): string =>
  `${id}/dumps/${collection}/${node}`;

/** pgquorum's tables that all collections share. A dump has only the rows of its own collection. */
export const sharedTables = {
  conflicts: 'pgquorum.conflict',
  requests: 'pgquorum.request',
  unfolded: 'pgquorum.unfolded',
  horizons: 'pgquorum.horizon',
} as const;
export type SharedPart = keyof typeof sharedTables;
export type DumpPart = 'rows' | 'versions' | SharedPart;

const count = z.int().min(0);
const simpleName = z.string().regex(/^[a-z][a-z0-9_-]*$/);
/** A file name in the target, starting with the backup id. The pattern refuses names that lead out of the target. */
const fileName = z.string().regex(/^(?!.*\.\.)\w[\w./-]*$/);
const isObject = (value: unknown): boolean => typeof value === 'object' && value !== null;

/** Size and checksum are those that the target returned when the file was written. */
const fileSchema = z.object({ name: fileName, bytes: count, sha256: z.string() });

const copiedSchema = z.object({
  file: fileName,
  /** The column names, in the order of the file. Generated columns are left out. */
  columns: z.array(z.string()),
  rows: count,
  /**
   * A checksum of the rows that does not depend on their order (take/copy-table.pg.ts). The restored rows must have the
   * same checksum.
   */
  digest: count,
  /** The digest covers only the first `digestColumns` columns. The other columns may differ after a restore. */
  digestColumns: count,
});

const dumpSchema = z.object({
  node: simpleName,
  /**
   * The shards of which the node was a replica in the snapshot. Each shard is in at least one dump. A dump has all rows
   * of its node, also those of other shards: shards that were moving, and writes that the node had not yet sent to the
   * shard's replicas.
   */
  shards: z.array(count),
  /** The file toc.dat. */
  toc: fileName,
  /** A checksum of the statements in toc.dat. Only in a backup with an archive. */
  definitions: z.string().optional(),
  rows: copiedSchema,
  versions: copiedSchema,
  conflicts: copiedSchema,
  requests: copiedSchema,
  unfolded: copiedSchema,
  horizons: copiedSchema,
  openConflicts: count,
});

const collectionSchema = z.object({
  name: simpleName,
  epoch: count,
  table: z.custom<CollectionTable>(isObject),
  definition: z.custom<CollectionDefinition>(isObject),
  /** The number of rows when it was dumped. Each shard counts once, even if several dumps have it. */
  rows: count,
  /** The backup in `earlier` that has made the dumps. Missing if they are from this backup's snapshots. */
  dumpedIn: z.string().regex(backupIdPattern).optional(),
  /**
   * Statements that complete the table, but need other tables or roles: foreign keys, grants, policies and rules.
   * They are not in the dump, because `pg_restore` would fail on them in an empty database.
   */
  additions: z.array(z.string()),
  /** The owners of the objects in the dump, and the grants that are not in `additions`. See `ObjectRights`. */
  rights: z
    .array(
      z.object({
        object: z.string(),
        schema: z.string().nullable(),
        owner: z.string().nullable(),
        grants: z.array(z.string()),
      }),
    )
    .optional(),
  /**
   * Only for collections that merge columns: the groups of columns that a constraint ties together. They are stored
   * here because a restore merges the dumps before it creates the constraints.
   */
  ties: z.array(z.array(z.string())).optional(),
  /**
   * A collection with a replication factor has a dump from each dumped node. Any other collection has a dump from the
   * first node. If the backup has an archive, or if distributed transactions have run, the collection also has a dump
   * from each other node, because a transaction over several collections is complete only on the node that wrote it.
   */
  dumps: z.array(dumpSchema).min(1),
});

const nodeSchema = z.object({
  name: simpleName,
  number: count,
  /**
   * The position of the snapshot in the node's WAL, as a decimal number. With an archive the position is exact: the
   * archive has the transactions that commit from here on. Without an archive, the position is the end of the WAL when
   * the snapshot was taken.
   */
  position: z.string().regex(/^\d+$/),
  /** The time of the snapshot, by the clock of the cluster. */
  at: z.iso.datetime(),
  postgres: z.string(),
});

/**
 * A distributed transaction that committed between the snapshots of the nodes, or was in doubt. `dumped` lists the
 * nodes whose part is in the dumps, and `missing` the nodes whose part is not.
 */
const splitSchema = z.object({ id: z.string(), dumped: z.array(simpleName), missing: z.array(simpleName) });

const earlierSchema = z.object({
  id: z.string().regex(backupIdPattern),
  startedAt: z.iso.datetime(),
  nodes: z.array(nodeSchema).min(1),
});

export const manifestSchema = z.object({
  format: z.literal(1),
  id: z.string().regex(backupIdPattern),
  cluster: z.string(),
  startedAt: z.iso.datetime(),
  finishedAt: z.iso.datetime(),
  /** True for a backup of all collections. False if the request listed the collections to back up. */
  isOfAll: z.boolean(),
  /** Whether the backup schedule made this backup. */
  isScheduled: z.boolean(),
  /** Whether the changes after the snapshots are archived. */
  hasArchive: z.boolean(),
  /** All numbers that were ever given to a node of the cluster. */
  nodeNumbers: z.array(count),
  /** The dumped nodes. The first one has a dump of every collection. */
  nodes: z.array(nodeSchema).min(1),
  collections: z.array(collectionSchema),
  /** Only in an incremental backup: the backups whose dumps or archives it needs, oldest first. */
  earlier: z.array(earlierSchema).min(1).optional(),
  /** The public keys for which the files are encrypted. Missing if they are not encrypted. */
  recipients: z.array(z.string()).optional(),
  /** Maps each alias to the name of a collection in `collections`. Missing if there are no aliases. */
  aliases: z.record(simpleName, simpleName).optional(),
  /**
   * Transactions that the dumps may contain only in part. If the backup has an archive, the missing parts are there.
   */
  splitTransactions: z.array(splitSchema),
  /** All files but the manifest and the archives, also the dumps in the folders of `earlier`. */
  files: z.array(fileSchema),
  /** Reasons why the backup may lack writes that were made before it. */
  warnings: z.array(z.string()),
});

export type Manifest = z.infer<typeof manifestSchema>;
export type BackupNode = z.infer<typeof nodeSchema>;
export type BackupCollection = z.infer<typeof collectionSchema>;
export type Dump = z.infer<typeof dumpSchema>;
export type CopiedTable = z.infer<typeof copiedSchema>;
export type SplitTransaction = z.infer<typeof splitSchema>;
export type BackupFile = z.infer<typeof fileSchema>;

export function filesOf({ files }: Manifest, dumps: readonly Dump[]): BackupFile[] {
  const folderOf = (name: string): string => name.slice(0, name.lastIndexOf('/'));
  const folders = new Set(dumps.map(({ toc }) => folderOf(toc)));
  return files.filter(({ name }) => folders.has(folderOf(name)));
}

export const ownFiles = ({ id, files }: Manifest): BackupFile[] =>
  files.filter(({ name }) => name.startsWith(`${id}/`));

/** Whether one transaction may write the collection on several nodes. Then no single node has the whole transaction. */
export const isSpread = ({ replicationFactor, writes }: CollectionDefinition): boolean =>
  replicationFactor !== undefined || writes === 'leased';

/** A backup as it is shown in lists and in the result of the backup job. */
export interface BackupView {
  readonly id: string;
  readonly cluster: string;
  /** The time of the earliest snapshot. */
  readonly at: string;
  readonly finishedAt: string;
  readonly bytes: number;
  readonly collections: readonly {
    readonly name: string;
    readonly rows: number;
    readonly table?: TableName;
  }[];
  readonly nodes: readonly string[];
  readonly scheduled: boolean;
  readonly archive: boolean;
  readonly base?: string;
  readonly warnings: readonly string[];
}

export const backupView = (manifest: Manifest): BackupView => ({
  id: manifest.id,
  cluster: manifest.cluster,
  at: manifest.nodes.map(({ at }) => at).toSorted()[0]!,
  finishedAt: manifest.finishedAt,
  bytes: ownFiles(manifest).reduce((sum, { bytes }) => sum + bytes, 0),
  collections: manifest.collections.map(({ name, rows, definition, table }) => ({
    name,
    rows,
    ...(definition.attached && { table: tableNameOf(table) }),
  })),
  nodes: manifest.nodes.map(({ name }) => name),
  scheduled: manifest.isScheduled,
  archive: manifest.hasArchive,
  ...(manifest.earlier && { base: manifest.earlier.at(-1)!.id }),
  warnings: manifest.warnings,
});
