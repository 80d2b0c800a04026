/**
 * Exports the rows of a collection that pass a filter: one shard after the other, ordered by key within each.
 *
 * Each page is read separately from the first live replica of its shard. So nothing is held open, and if a node fails
 * the next one continues. Leftover rows of a shard that has moved away from a node are never exported. The id of a row
 * determines its place in the export, so the last id is enough to resume.
 *
 * A row that exists from the beginning to the end is exported exactly once. A write during the export is included if
 * the replica has it when its page is read.
 */
import type pg from 'pg';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { isVersionOfSql } from '#core/tables/key-sql.ts';
import { versionTable } from '#core/tables/trigger.ts';
import { ofTenantSql } from '#core/tables/tenants.ts';
import { shardOf, shardsFrom } from '#core/model/placement/partitioning.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import { isNodeFailure } from '#core/postgres/classify.ts';
import { readWhole } from '#core/postgres/connect.pg.ts';
import { quoteTable } from '#core/postgres/identifier.ts';
import { requestError } from '#core/postgres/request-error.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { patiently } from '#core/postgres/session.pg.ts';
import { retry } from '#core/platform/loops.ts';
import type { Requester } from '#core/platform/requests/shares.ts';
import type { ReplicaRouter } from '#core/quorum/index.pg.ts';
import { RowScanner, type Page, type PageRow } from '#core/rows/index.pg.ts';
import { splitTenant, type Filter } from '#core/rows/index.ts';
import type { Token } from '#core/quorum/index.ts';
import type { ExportWanted } from './line.ts';

const pageRows = 500;
/** For one page, including retries on other replicas. */
const pageTimeoutMs = 60_000;
const countTimeoutMs = 600_000;

export interface ExportRequest extends ExportWanted {
  /** Null: all rows. */
  readonly filter: Filter | null;
  /** Resume after this id. Null: start at the beginning. */
  readonly after: string | null;
  /** The export includes the writes that this token names. */
  readonly token: Token | null;
  readonly signal: AbortSignal;
  readonly caller?: Requester;
}

interface Place {
  readonly shard: ShardNumber;
  readonly after: string | null;
}

export class Exporter {
  readonly #router: ReplicaRouter;
  readonly #scanner: RowScanner;

  constructor(router: ReplicaRouter) {
    this.#router = router;
    this.#scanner = new RowScanner(router);
  }

  /** Throws if a shard has no live replica, since the export could not be complete. */
  checkLive(collection: CollectionRow): void {
    const missing = shardsFrom(collection.table, 0).filter(
      (shard) => !this.#router.replicasOf(collection, shard).some((node) => node.isUp),
    );
    if (missing.length > 0)
      throw new PgquorumError('replicas_unavailable', `${missing.length} shards have no available replica`);
  }

  /**
   * Reads the next page while the caller uses the current one. Throws at the end if some rows could not be exported
   * because they have no version.
   */
  async *pages(collection: CollectionRow, request: ExportRequest): AsyncGenerator<readonly PageRow[], void> {
    const { after } = request;
    const first = after === null ? 0 : shardOf(after, collection.table);
    const pages = this.#pages(collection, shardsFrom(collection.table, first), request);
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
    await this.#checkVersioned(collection, request);
  }

  async *#pages(
    collection: CollectionRow,
    shards: readonly ShardNumber[],
    request: ExportRequest,
  ): AsyncGenerator<readonly PageRow[], void> {
    let { after } = request;
    for (const shard of shards) {
      do {
        const page = await this.#page(collection.name, { shard, after }, request);
        yield page.rows;
        after = page.next;
      } while (after !== null);
    }
  }

  #page(name: string, { shard, after }: Place, request: ExportRequest): Promise<Page> {
    const { embedding, crdt, columns, filter, token } = request;
    const deadline = { ...deadlineIn(pageTimeoutMs, request.signal), caller: request.caller };
    const wanted = {
      columns: { embedding, crdt, metadata: true, others: columns },
      limit: pageRows,
      byVersions: true,
    } as const;
    return retry(async () => {
      const collection = await this.#router.directory.get(name, deadline);
      return this.#scanner.page({ ...wanted, collection, deadline, filter, token, shards: [shard], after });
    }, patiently(deadline));
  }

  async #checkVersioned(collection: CollectionRow, { signal, filter, caller }: ExportRequest): Promise<void> {
    const deadline = { ...deadlineIn(countTimeoutMs, signal), caller };
    const found = await Promise.all(
      this.#router.nodes.live.map((node) =>
        node
          .read({ collection: collection.name, access: 'read' }, deadline, (client) =>
            hasUnversioned(client, collection, splitTenant(filter).tenant),
          )
          .catch((cause: unknown) => {
            if (isNodeFailure(cause) || hasCode(cause, 'table_busy')) return false; // the export did without this node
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

/**
 * Whether some rows have no version, and so belong to no shard. They were written without the triggers, or their table
 * is still being attached.
 */
async function hasUnversioned(
  client: Pick<pg.ClientBase, 'query'>,
  collection: CollectionRow,
  tenant: string | null,
): Promise<boolean> {
  const { table } = collection;
  const values: unknown[] = [];
  const bind = (value: unknown): string => `$${values.push(value)}`;
  const exported = tenant === null ? 'true' : ofTenantSql(collection, tenant, { alias: 't', bind });
  const { rows } = await readWhole<{ some: boolean }>(
    client,
    `select exists (select from ${quoteTable({ schema: table.schema, name: table.table })} t
      where ${exported}
      and not exists (select from ${versionTable(table)} v where ${isVersionOfSql(table, 'v', 't')})) as some`,
    values,
  );
  return rows[0]!.some;
}
