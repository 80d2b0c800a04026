/** Builds one page of a list of rows, with a cursor for the next page. Filling a page may take several scans. */
import type { CollectionRow } from '../tables/catalog.pg.ts';
import { checkId } from '../tables/row-address.ts';
import { isOfTenant, plainId } from '../tables/tenants.ts';
import { versionView, type NameOfNode, type VersionView } from '../model/versioning/version-view.ts';
import { invalid } from '../platform/requests/fields.ts';
import { JsonText } from '../platform/requests/json-text.ts';
import { remainingMs } from '../postgres/deadline.ts';
import { chosenColumnsSql, type Include } from './filters/fields.ts';
import { jsonOfEmbedding, type EmbeddingView } from '../quorum/index.ts';
import type { PageRow } from './page.pg.ts';
import type { RowScanner, Scan } from './scanner.pg.ts';

const listBytesMax = 16 * 1024 * 1024;

export interface ListedVector {
  readonly id: string;
  readonly embedding?: JsonText<EmbeddingView> | null;
  readonly metadata?: JsonText | null;
  readonly columns?: JsonText;
  readonly crdt?: unknown;
  readonly version?: VersionView | null;
}

export interface ListRequest extends Omit<Scan, 'shards' | 'level'> {
  readonly limit: number;
  readonly cursor: string | undefined;
  readonly include: readonly (Include | 'columns')[];
  readonly fields: readonly string[] | null;
  readonly nameOf: NameOfNode;
  /** The tenant of the filter. */
  readonly tenant: string | null;
}

/**
 * Once half of the timeout has passed, returns the rows found so far with a cursor. So a list does not time out on a
 * large table.
 */
export async function listRows(
  scanner: RowScanner,
  request: ListRequest,
): Promise<{ items: ListedVector[]; nextCursor?: string }> {
  const { collection, deadline, limit, include } = request;
  const columns = {
    embedding: include.includes('embedding') ? 'numbers' : null,
    metadata: include.includes('metadata'),
    crdt: include.includes('crdt'),
    others: include.includes('columns'),
    fields: request.fields,
  } as const;
  chosenColumnsSql(collection, request.fields, () => '$1');
  const rows: PageRow[] = [];
  let after = request.cursor === undefined ? null : parseCursor(request.cursor, request);
  let bytes = 0;
  do {
    // One more row shows whether there is another page.
    const page = await scanner.page({ ...request, columns, after, limit: limit + 1 - rows.length });
    rows.push(...page.rows);
    // A cursor reveals its key, so check that the key belongs to the tenant. `plainId` throws if it does not.
    if (page.next !== null) plainId(request.tenant, page.next);
    for (const row of page.rows)
      bytes += (row.embedding?.length ?? 0) + (row.metadata?.length ?? 0) + (row.columns?.length ?? 0);
    after = rows.length > limit ? rows[limit - 1]!.id : page.next;
  } while (
    after !== null &&
    rows.length <= limit &&
    bytes < listBytesMax &&
    remainingMs(deadline) > deadline.timeoutMs / 2
  );
  const items = rows.slice(0, limit).map((row) => listed(row, request));
  return after === null ? { items } : { items, nextCursor: makeCursor(collection, after) };
}

function listed(row: PageRow, { include, nameOf, tenant }: ListRequest): ListedVector {
  const { id, embedding, metadata, columns, crdt } = row;
  return {
    id: plainId(tenant, id),
    ...(include.includes('embedding') && {
      embedding: embedding === null ? null : jsonOfEmbedding(embedding as string),
    }),
    ...(include.includes('metadata') && { metadata: metadata === null ? null : new JsonText(metadata) }),
    ...(columns != null && { columns: new JsonText(columns) }),
    ...(crdt !== undefined && { crdt }),
    ...(include.includes('version') && { version: row.hlc === null ? null : versionView(row, nameOf) }),
  };
}

/** A cursor is a key. It stays valid when that row is deleted. */
const makeCursor = ({ name }: CollectionRow, id: string): string =>
  Buffer.from(`${name}/${id}`).toString('base64url');

function parseCursor(cursor: string, { collection, tenant }: ListRequest): string {
  const id = Buffer.from(cursor, 'base64url')
    .toString()
    .slice(collection.name.length + 1);
  try {
    checkId(collection.table, id);
    if (makeCursor(collection, id) === cursor && isOfTenant(tenant, id)) return id;
  } catch {
    // The cursor holds no valid key of this collection. It is refused below.
  }
  throw invalid('cursor: must be a cursor from an earlier answer of this list');
}
