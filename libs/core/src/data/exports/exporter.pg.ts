/**
 * Exports all rows of a collection: one shard after the other, ordered by key within each.
 *
 * Each page is read separately from the first live replica of its shard. So nothing is held open, and if a node fails
 * the next one continues. Rows that a node still has of shards it gave up are never shown. The id of a row tells its
 * place in the export, so the last id is enough to resume.
 *
 * A row that exists from the beginning to the end is exported exactly once. A write during the export is included if
 * the replica has it when its page is read.
 */
import type pg from 'pg';
import { isNodeFailure } from '../../cluster/nodes/node.pg.ts';
import { isTableBusy } from '../../cluster/nodes/table-locks.pg.ts';
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { embeddingColumn, metadataColumn, typeSql } from '../../collections/definition.ts';
import { idSql, keyPartsSql } from '../../collections/row-address.ts';
import { versionTable } from '../../collections/trigger.ts';
import { sameKey } from '../../collections/unversioned-rows.ts';
import { statement, type NamedStatement } from '../../collections/write-statements.ts';
import { shardOf } from '../../model/placement/partitioning.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { readWhole } from '../../postgres/connect.pg.ts';
import { inOneAnswer } from '../../postgres/driver/pipeline.pg.ts';
import { quoteName, quoteTable, quoteText } from '../../postgres/identifier.ts';
import { requestError } from '../../postgres/request-error.ts';
import { deadlineIn, patiently } from '../../postgres/session.pg.ts';
import { settled } from '../../postgres/settled.ts';
import { checkStillHeld } from '../../shards/moves/held.pg.ts';
import { isReached } from '../reads/token-reached.pg.ts';
import type { ReplicaRouter } from '../routing/replica-router.pg.ts';
import { notYetVisible, type Token } from '../writes/token.ts';
import type { ExportedRow, ExportWanted } from './line.ts';

/** For one page, including retries on other replicas. */
const pageTimeoutMs = 60_000;
const countTimeoutMs = 600_000;

export interface ExportRequest extends ExportWanted {
  /** Resume after this id. Null: start at the beginning. */
  readonly after: string | null;
  /** The export includes the writes that this token names. */
  readonly token: Token | null;
  readonly signal: AbortSignal;
}

interface Place {
  readonly shard: ShardNumber;
  readonly after: string | null;
}

export class Exporter {
  readonly #router: ReplicaRouter;

  constructor(router: ReplicaRouter) {
    this.#router = router;
  }

  /** Throws if a shard has no live replica, since the export could not be complete. */
  checkLive(collection: CollectionRow): void {
    const missing = shardsFrom(collection, 0).filter(
      (shard) => !this.#router.replicasOf(collection, shard).some((node) => node.isUp),
    );
    if (missing.length > 0)
      throw new PgquorumError('replicas_unavailable', `${missing.length} shards have no available replica`);
  }

  /** Reads the next page while the caller uses the current one. Ends with an error if rows are missing. */
  async *pages(
    collection: CollectionRow,
    request: ExportRequest,
  ): AsyncGenerator<readonly ExportedRow[], void> {
    const { after } = request;
    const first = after === null ? 0 : shardOf(after, collection.table);
    const pages = this.#pages(collection, shardsFrom(collection, first), request);
    let next = pages.next();
    try {
      for (;;) {
        const { done, value } = await next;
        if (done === true) break;
        next = pages.next();
        next.catch(() => undefined); // reported when it is awaited
        if (value.length > 0) yield value;
      }
    } finally {
      await next.catch(() => undefined); // reported already, or the caller has stopped
    }
    await this.#checkVersioned(collection, request.signal);
  }

  async *#pages(
    collection: CollectionRow,
    shards: readonly ShardNumber[],
    request: ExportRequest,
  ): AsyncGenerator<readonly ExportedRow[], void> {
    let { after } = request;
    for (const shard of shards) {
      do {
        const page = await this.#page(collection.name, { shard, after }, request);
        yield page.rows;
        after = page.next;
      } while (after !== null);
    }
  }

  #page(name: string, place: Place, request: ExportRequest): Promise<ExportPage> {
    const { embedding, crdt, token } = request;
    const deadline = deadlineIn(pageTimeoutMs, request.signal);
    return patiently(deadline, async () => {
      const collection = await this.#router.directory.get(name, deadline);
      const named = token?.writes.filter(({ id }) => shardOf(id, collection.table) === place.shard) ?? [];
      let page: ExportPage | undefined;
      let isBehind = false;
      await this.#router.run([place], {
        collection,
        deadline,
        order: ({ shard }, { collection: current }) => this.#router.replicasOf(current, shard),
        work: async (node, items, { collection: current }) => {
          const [reached, read] = await node.read({ collection: name, access: 'read' }, deadline, (client) =>
            inOneAnswer(client, () =>
              settled([
                token === null ? undefined : isReached(client, current, token, named),
                readPage(client, current, { embedding, crdt, ...place }),
                checkStillHeld(client, current, [place.shard]),
              ]),
            ),
          );
          if (reached === false) isBehind = true;
          else page = read;
          return page === undefined ? items : [];
        },
        failed: (_, cause) => {
          throw isBehind || cause === null ? notYetVisible() : requestError(cause, name);
        },
      });
      return page!;
    });
  }

  async #checkVersioned(collection: CollectionRow, signal: AbortSignal): Promise<void> {
    const deadline = deadlineIn(countTimeoutMs, signal);
    const found = await Promise.all(
      this.#router.nodes.live.map((node) =>
        node
          .read({ collection: collection.name, access: 'read' }, deadline, (client) =>
            hasUnversioned(client, collection),
          )
          .catch((cause: unknown) => {
            if (isNodeFailure(cause) || isTableBusy(cause)) return false; // the export did without this node
            throw requestError(cause, collection.name);
          }),
      ),
    );
    if (found.includes(true))
      throw new PgquorumError(
        'version_missing',
        'the export does not contain rows without a version: their table is being attached, or they were ' +
          'written while its triggers were disabled',
      );
  }
}

const shardsFrom = ({ table }: CollectionRow, first: number): ShardNumber[] =>
  Array.from({ length: table.shards - first }, (_, at) => (first + at) as ShardNumber);

/*
 * Reads the next rows of one shard on one node, in key order. A page is limited by its number of rows and by their
 * size.
 */

const pageRows = 500;
const pageBytes = 2 * 1024 * 1024;

interface FoundRow extends ExportedRow {
  /** False for a tombstone. */
  readonly present: boolean;
  /** The number of keys that the page would have without the limit on bytes. */
  readonly found: number;
}

export interface ExportPage {
  readonly rows: readonly ExportedRow[];
  /** The next page begins after this key. Null: this is the last page. */
  readonly next: string | null;
}

/** The size of a value after reading. Only compressed values must be decompressed to know it. */
const sizeSql = (column: string | null): string =>
  column === null
    ? '0'
    : `coalesce(case when pg_column_compression(t.${quoteName(column)}) is null then
      pg_column_size(t.${quoteName(column)}) else octet_length(t.${quoteName(column)}::text) end, 0)`;

const isDense = ({ vectorType }: CollectionRow['definition']): boolean =>
  vectorType === 'vector' || vectorType === 'halfvec';

/** $1: shard. $2: the id after which the page begins. */
function pageStatement(
  { table, definition }: CollectionRow,
  { embedding, crdt }: ExportWanted,
  after: boolean,
): NamedStatement {
  const names = table.key.map(({ name }) => `v.${quoteName(name)}`).join(', ');
  const key = table.key.map((part, at) => ({ ...part, name: `key${at}` }));
  const order = (alias: string): string => key.map(({ name }) => `${alias}${name}`).join(', ');
  const [vector, metadata] = [embeddingColumn(table), metadataColumn(table)];
  const bytes = `${sizeSql(vector)} + ${sizeSql(metadata)}`;
  const shown =
    vector !== null && embedding === 'base64' && isDense(definition)
      ? `public.vector_send(r.embedding::${typeSql.vector})`
      : 'r.embedding::text';
  const fields = definition.conflicts.crdt;
  const state = crdt && fields !== undefined;
  return statement(
    `select ${idSql({ ...table, key }, 'r')} as id, r.present, ${shown} as embedding, r.metadata::text as metadata,
      r.rank, r.hlc::text as hlc, r.origin, r.counter::text as counter, r.clock, r.found${
        state ? `, pgquorum.crdt_values(r.crdt, ${quoteText(JSON.stringify(fields))}) as crdt` : ''
      } from (
       select p.*, t.tableoid is not null as present,
       ${vector === null ? 'null::text' : `t.${quoteName(vector)}`} as embedding,
       ${metadata === null ? 'null::text' : `t.${quoteName(metadata)}`} as metadata,
         sum(${bytes}) over (order by ${order('p.')} rows unbounded preceding) - (${bytes}) as bytes_before,
         (count(*) over ())::int as found
       from (select ${table.key.map(({ name }, at) => `v.${quoteName(name)} as key${at}`).join(', ')}, v.rank, v.hlc,
       v.origin, v.counter, v.clock, v.crdt
         from ${versionTable(table)} v
         where v.shard = $1${after ? ` and (${names}) > (${keyPartsSql(table, '$2')})` : ''} order by ${names}
         limit ${pageRows}) p
       left join ${quoteTable({ schema: table.schema, name: table.table })} t on
       ${table.key.map(({ name }, at) => `t.${quoteName(name)} = p.key${at}`).join(' and ')}
     ) r where r.bytes_before < ${pageBytes} order by ${order('r.')}`,
  );
}

async function readPage(
  client: Pick<pg.ClientBase, 'query'>,
  collection: CollectionRow,
  wanted: ExportWanted & { readonly shard: ShardNumber; readonly after: string | null },
): Promise<ExportPage> {
  const { shard, after } = wanted;
  const { rows } = await client.query<FoundRow>({
    ...pageStatement(collection, wanted, after !== null),
    values: [shard, ...(after === null ? [] : [after])],
  });
  const last = rows.at(-1);
  const isAll = last === undefined || (rows.length === last.found && last.found < pageRows);
  return { rows: rows.filter(({ present }) => present), next: isAll ? null : last.id };
}

/**
 * Whether some rows have no version, and so belong to no shard. They were written without the triggers, or their table
 * is still being attached.
 */
async function hasUnversioned(
  client: Pick<pg.ClientBase, 'query'>,
  { table }: CollectionRow,
): Promise<boolean> {
  const { rows } = await readWhole<{ some: boolean }>(
    client,
    `select exists (select from ${quoteTable({ schema: table.schema, name: table.table })} t
      where not exists (select from ${versionTable(table)} v where ${sameKey(table, 'v.', 't.')})) as some`,
    [],
  );
  return rows[0]!.some;
}
