/** Decides which collection is dumped from which snapshot, and writes the dumps. No row touches a local disk. */
import { createHash } from 'node:crypto';
import { pipeline } from 'node:stream';
import { createGzip } from 'node:zlib';
import type pg from 'pg';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { tableNameOf } from '#core/tables/definition.ts';
import { versionTable } from '#core/tables/trigger.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { failpoint } from '#core/platform/faults/failpoint.ts';
import { awaitAll, inLanes } from '#core/postgres/await-all.ts';
import { columnsFrom } from '#core/postgres/columns.pg.ts';
import { sessionRole } from '#core/postgres/rights.pg.ts';
import { endOfRows } from '../format/backups.ts';
import {
  dumpFolder,
  type BackupCollection,
  type BackupFile,
  type CopiedTable,
  type Dump,
  type DumpPart,
  type Manifest,
} from '../format/manifest.ts';
import { rowsFile, tableDump } from '../format/table-dump.ts';
import { writeToc } from '#core/postgres/dump-toc.ts';
import type { BackupTarget, Content } from '../targets/target.ts';
import { countOpenConflicts, readPart, shapeOf, Tally } from './copy-table.pg.ts';
import type { NodeSnapshot } from './snapshot.pg.ts';
import { mergesColumns } from '#core/tables/conflict-rules.ts';
import { quoteTable } from '#core/postgres/identifier.ts';

/** A collection, as one snapshot sees it. */
interface Holding {
  readonly snapshot: NodeSnapshot;
  /** The shards of which the node is a replica. */
  readonly shards: number[];
  readonly rowsByShard: Readonly<Record<number, number>>;
  /** The names and types of the table's columns. A restore loads the dumps of all nodes into one table. */
  readonly columns: string;
}

export interface PlannedCollection {
  readonly collection: CollectionRow;
  readonly holdings: readonly Holding[];
  /** The number of rows, according to the version tables. A shard counts once, even if several snapshots have it. */
  readonly rows: number;
}

const shardsSql = `array(select r.shard from pgquorum.shard_role r where r.collection = $1 and r.role = 'replica'
  order by r.shard) as shards`;

export const replicaShards = async ({ sessions }: NodeSnapshot, collection: string): Promise<number[]> =>
  (await sessions[0].query<{ shards: number[] }>(`select ${shardsSql}`, [collection])).rows[0]!.shards;

async function holdingOf(snapshot: NodeSnapshot, { name, table }: CollectionRow): Promise<Holding> {
  const { rows } = await snapshot.sessions[0].query<Omit<Holding, 'snapshot'>>(
    `select ${shardsSql},
      (select coalesce(jsonb_object_agg(s.shard, s.count), '{}')
       from (select v.shard, count(*) from ${versionTable(table)} v where not v.deleted group by v.shard) s)
        as "rowsByShard",
      (select jsonb_object_agg(a.name, a.type)::text from pgquorum.collection c
       join ${columnsFrom('type')} a on a.relation = c.relation where c.name = $1) as columns`,
    [name],
  );
  return { snapshot, ...rows[0]! };
}

/**
 * Throws a temporary error if a shard has no replica in any snapshot. That happens if all its replicas are down, or if
 * the shard moved between the snapshots, which are not taken at the same moment.
 */
export async function planDumps(
  snapshots: readonly NodeSnapshot[],
  { allEverywhere, except }: { readonly allEverywhere: boolean; readonly except: readonly string[] },
): Promise<PlannedCollection[]> {
  const planned: PlannedCollection[] = [];
  for (const collection of snapshots[0]!.collections) {
    const { name, epoch, definition } = collection;
    if (except.includes(name)) continue;
    const isEverywhere = allEverywhere || definition.replicationFactor !== undefined;
    const having = (isEverywhere ? snapshots : snapshots.slice(0, 1)).filter(({ collections }) =>
      collections.some((candidate) => candidate.name === name && candidate.epoch === epoch),
    );
    const holdings = await awaitAll(having.map((snapshot) => holdingOf(snapshot, collection)));
    const other = holdings.find(({ columns }) => columns !== holdings[0]!.columns);
    if (other !== undefined)
      throw new PgquorumError(
        'not_ready',
        `the table of ${name} is being altered: it differs between nodes ${snapshots[0]!.node.name} and ` +
          other.snapshot.node.name,
      );
    let rows = 0;
    for (let shard = 0; shard < definition.shards; shard++) {
      const replica = holdings.find(({ shards }) => shards.includes(shard));
      if (replica === undefined)
        throw new PgquorumError(
          'replicas_unavailable',
          `no replica of shard ${shard} of collection ${name} could be dumped: start its nodes, or name the other ` +
            'collections',
        );
      rows += replica.rowsByShard[shard] ?? 0;
    }
    planned.push({ collection, holdings, rows });
  }
  return planned;
}

const rowsIn = ({ rowsByShard }: Holding): number => Object.values(rowsByShard).reduce((a, b) => a + b, 0);

export const rowsToRead = (planned: readonly PlannedCollection[]): number =>
  planned.flatMap(({ holdings }) => holdings.map(rowsIn)).reduce((a, b) => a + b, 0);

const fewerText = (collection: string): string => `rows of ${collection} fewer than it has versions`;

/**
 * Warns if a dump has fewer rows than versions. Row-level security may hide rows, or somebody may have deleted rows
 * while the triggers were disabled.
 */
export const warningsOf = ({ holdings }: PlannedCollection, { name, dumps }: BackupCollection): string[] =>
  dumps.flatMap(({ node, rows }, at) => {
    const missing = rowsIn(holdings[at]!) - rows.rows;
    return missing > 0 ? [`${node} showed ${missing} ${fewerText(name)}`] : [];
  });

/** Whether `warningsOf` has made the warning for this collection. */
export const isWarningOf = ({ name }: BackupCollection, warning: string): boolean =>
  warning.endsWith(fewerText(name));

/** The fastest gzip level. Higher levels take several times as long, and hardly make embeddings smaller. */
const compression = { level: 1, chunkSize: 256 * 1024 };

async function* withEnd(rows: AsyncIterable<Buffer>): AsyncGenerator<Buffer> {
  yield* rows;
  yield endOfRows;
}

async function readTies(snapshot: NodeSnapshot, { table }: CollectionRow): Promise<string[][]> {
  const { rows } = await snapshot.sessions[0].query<{ ties: string[][] }>(
    'select pgquorum.planned_ties($1) as ties',
    [quoteTable(tableNameOf(table))],
  );
  return rows[0]!.ties;
}

/** The entry of a collection in the manifest, without its rows. */
export async function describeCollection(
  snapshot: NodeSnapshot,
  collection: CollectionRow,
): Promise<Omit<BackupCollection, 'rows' | 'dumps'>> {
  const { name, epoch, table, definition } = collection;
  const ownRole = await sessionRole(snapshot.sessions[0]);
  const { additions, rights } = tableDump(snapshot.toc, tableNameOf(table), { columns: [], ownRole });
  const ties = mergesColumns(definition.conflicts) && { ties: await readTies(snapshot, collection) };
  return { name, epoch, table, definition, additions, rights, ...ties };
}

/** A checksum of the statements that create the table and all that it needs, without the sequences' values. */
export function definitionsOf(snapshot: NodeSnapshot, { table }: CollectionRow): string {
  const { toc } = tableDump(snapshot.toc, tableNameOf(table), { columns: [], ownRole: '' });
  const statements = toc.entries.map(({ kind, create }) => (kind === 'SEQUENCE SET' ? '' : (create ?? '')));
  return createHash('sha256').update(statements.toSorted().join('')).digest('hex');
}

/**
 * Even a small table needs a dozen round trips to each node, so its nodes are dumped at the same time. Those of a large
 * table follow each other, because each file on its way to S3 holds two of its parts in memory.
 */
const nodesAtOnce = (rows: number): number => (rows <= 10_000 ? 6 : 1);

export class Dumper {
  readonly files: BackupFile[] = [];
  readonly #target: BackupTarget;
  readonly #id: string;
  readonly #hasArchive: boolean;
  readonly #failure: AbortController;
  readonly #signal: AbortSignal;
  readonly #tallies: Tally[] = [];

  /** The first error aborts `failure`, and with it `signal`, so that all other work of the backup stops too. */
  constructor(
    target: BackupTarget,
    { id, hasArchive }: Pick<Manifest, 'id' | 'hasArchive'>,
    ending: { failure: AbortController; signal: AbortSignal },
  ) {
    this.#target = target;
    this.#id = id;
    this.#hasArchive = hasArchive;
    this.#failure = ending.failure;
    this.#signal = ending.signal;
  }

  get rowsRead(): number {
    return this.#tallies.reduce((sum, { rows }) => sum + rows, 0);
  }

  async write({ collection, holdings, rows }: PlannedCollection): Promise<BackupCollection> {
    const dumps = await inLanes(holdings, nodesAtOnce(rows), (holding) => this.#dump(collection, holding));
    // Where possible, count the dumped rows instead of the versions: a table that is being attached has rows without
    // versions.
    const counted = collection.definition.replicationFactor === undefined ? dumps[0]!.rows.rows : rows;
    return { ...(await describeCollection(holdings[0]!.snapshot, collection)), rows: counted, dumps };
  }

  async #dump(collection: CollectionRow, { snapshot, shards }: Holding): Promise<Dump> {
    const node = snapshot.node.name;
    const folder = dumpFolder(this.#id, collection.name, node);
    const [first, second] = snapshot.sessions;
    const copy = (client: pg.Client, part: DumpPart) =>
      this.#copy(client, { collection, part, folder }).catch((cause: unknown) => {
        this.#failure.abort(cause);
        throw cause;
      });
    const copyOthers = async () => ({
      versions: await copy(second, 'versions'),
      conflicts: await copy(second, 'conflicts'),
      requests: await copy(second, 'requests'),
      unfolded: await copy(second, 'unfolded'),
      horizons: await copy(second, 'horizons'),
      openConflicts: await countOpenConflicts(second, collection.name),
    });
    const [rows, others] = await awaitAll([copy(first, 'rows'), copyOthers()]);
    const { toc } = tableDump(snapshot.toc, tableNameOf(collection.table), {
      columns: rows.columns,
      ownRole: await sessionRole(first),
    });
    const dump = { node, shards, toc: `${folder}/toc.dat`, rows, ...others };
    await this.#store(dump.toc, writeToc(toc));
    return this.#hasArchive ? { ...dump, definitions: definitionsOf(snapshot, collection) } : dump;
  }

  async #copy(
    client: pg.Client,
    { collection: { table }, part, folder }: { collection: CollectionRow; part: DumpPart; folder: string },
  ): Promise<CopiedTable> {
    const file = part === 'rows' ? `${folder}/${rowsFile}.gz` : `${folder}/${part}.copy.gz`;
    const shape = await shapeOf(client, table, part);
    const tally = new Tally();
    if (part === 'rows') this.#tallies.push(tally);
    const rows = readPart(client, { table, part, shape, tally });
    // An error of any stream in the pipeline is thrown when `compressed` is read.
    const compressed = pipeline(rows, withEnd, createGzip(compression), () => undefined);
    try {
      await this.#store(file, compressed);
    } finally {
      compressed.destroy();
    }
    return { file, ...shape, rows: tally.rows, digest: tally.digest };
  }

  async #store(name: string, content: Content): Promise<void> {
    this.files.push({ name, ...(await this.#target.write(name, content, { signal: this.#signal })) });
    failpoint('backup-file-written');
  }
}
