/** The operations of a transaction as callers send them, their results, and how they are checked. Pure. */
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import type { VersionView } from '#core/model/versioning/version-view.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { checkFields, invalid, isObject, oneOf } from '#core/platform/requests/fields.ts';
import {
  checkPatched,
  checkVerb,
  parseIds,
  parseIfMatch,
  parseItems,
  parsePatch,
  shapeOf,
  storedIds,
  type EmbeddingView,
  type KeyItem,
  type ParsedItem,
  type PatchItem,
  type StoredVector,
  type WriteItem,
} from '#core/quorum/index.ts';
import { parseRowChange, parseRowFilter, plainRow, splitTenant, type Filter } from '#core/rows/index.ts';

/** The fields of each operation, beside `op` and `collection`. */
const fieldsOf = {
  upsert: ['vectors'],
  patch: ['id', 'metadata', 'embedding', 'crdt', 'ifMatch'],
  delete: ['ids', 'filter', 'all'],
  get: ['ids', 'forUpdate'],
  check: ['id', 'exists', 'ifMatch', 'filter'],
} as const;

export type OperationName = keyof typeof fieldsOf;
export const operationNames = Object.keys(fieldsOf) as [OperationName, ...OperationName[]];

export interface Condition {
  readonly exists: boolean;
  readonly ifMatch: string | null;
  readonly filter: Filter | null;
}

export type Operation = { readonly collection: CollectionRow } & (
  | { readonly kind: 'upsert'; readonly items: readonly WriteItem[] }
  | { readonly kind: 'patch'; readonly items: readonly PatchItem[] }
  | { readonly kind: 'delete'; readonly items: readonly KeyItem[] }
  /** A null filter stands for all rows. */
  | {
      readonly kind: 'delete-where';
      readonly items: readonly KeyItem[];
      readonly filter: Filter | null;
      readonly shards?: readonly ShardNumber[];
    }
  | { readonly kind: 'get'; readonly items: readonly KeyItem[]; readonly forUpdate: boolean }
  | { readonly kind: 'check'; readonly items: readonly KeyItem[]; readonly condition: Condition }
);

/** A vector that `get` has read. It is plain JSON, so that it can be stored and passed on. */
export interface TransactionVector extends Omit<
  StoredVector,
  'embedding' | 'metadata' | 'columns' | 'siblings' | 'staleMs'
> {
  readonly embedding: EmbeddingView | null;
  readonly metadata: unknown;
}

/** The rows that one node has written in one collection. */
export interface CommittedRows {
  readonly node: string;
  readonly collection: string;
  /** Each key with the dot of its last write. */
  readonly keys: readonly (readonly [id: string, origin: number, counter: number])[];
  /** In a leased collection: the writer generation of each shard. */
  readonly generations?: Readonly<Record<number, number>>;
}

export interface OperationResult {
  /** The number of rows that were written, deleted or found. */
  readonly count: number;
  /** For upsert, patch and delete. */
  readonly written?: readonly { readonly id: string; readonly version: VersionView }[];
  /** For get. Ids without a row are left out. */
  readonly vectors?: readonly TransactionVector[];
}

export const isWrite = ({ kind }: Operation): boolean => kind !== 'get' && kind !== 'check';

/** Whether an operation only reads. Takes the operation as the caller sent it, before it is checked. */
export const isRead = (operation: unknown): boolean =>
  isObject(operation) && (operation['op'] === 'get' || operation['op'] === 'check');

/**
 * Whether the operation relies on locks, and so must run on the same node as all other transactions that use its keys.
 */
export const needsLock = (operation: Operation): boolean =>
  operation.kind === 'check' ||
  (operation.kind === 'get' && operation.forUpdate) ||
  (operation.kind === 'patch' && operation.items.some(({ ifMatch }) => ifMatch !== null));

/** Returns the kind and the collection name of an operation. Makes only the checks that need no collection. */
export function headOf(operation: unknown): { readonly op: OperationName; readonly collection: string } {
  if (!isObject(operation)) throw invalid('an operation must be an object');
  const op = oneOf('op', operation['op'], operationNames);
  const { collection } = operation;
  if (typeof collection !== 'string') throw invalid('collection: must be the name of a collection');
  checkFields(operation, '', ['op', 'collection', ...fieldsOf[op]]);
  return { op, collection };
}

type Fields = Readonly<Record<string, unknown>>;

/** Parses one operation. Unlike in a batch, one invalid item makes the whole operation fail. */
export async function parseOperation(
  rawOperation: unknown,
  collection: CollectionRow,
  tenant: string | null,
): Promise<Operation> {
  const { op } = headOf(rawOperation);
  const fields = rawOperation as Fields;
  const storedIdOf = storedIds(collection, tenant);
  const key = (): KeyItem => {
    const id = storedIdOf(fields['id']);
    return { id, shard: shardOf(id, collection.definition) };
  };
  const keys = (): KeyItem[] => allOf('ids', parseIds(fields['ids'], collection.definition, storedIdOf));
  switch (op) {
    case 'upsert':
      checkVerb(collection, op);
      return {
        kind: op,
        collection,
        items: allOf('vectors', await parseItems(fields['vectors'], shapeOf(collection, tenant))),
      };
    case 'patch': {
      const { op: _op, collection: _name, id: _id, ifMatch: _ifMatch, ...body } = fields;
      checkPatched(collection, body);
      const target = { id: key().id, ifMatch: ifMatchOf(fields) };
      return { kind: op, collection, items: [parsePatch(body, collection.definition, target)] };
    }
    case 'delete': {
      const { ids, filter, all } = fields;
      if (ids === undefined)
        return {
          kind: 'delete-where',
          collection,
          items: [],
          filter: parseRowChange(collection, { filter, all }, tenant).filter,
        };
      if (filter !== undefined || all !== undefined)
        throw invalid('ids: cannot be sent together with filter or all');
      return { kind: op, collection, items: keys() };
    }
    case 'get':
      return { kind: op, collection, items: keys(), forUpdate: flagOf(fields, 'forUpdate') ?? false };
    case 'check':
      return {
        kind: op,
        collection,
        items: [key()],
        condition: conditionOf(fields, collection, tenant),
      };
  }
}

/** Limits the operation to one shard of its collection, if the caller has named one. */
export function onShard(operation: Operation, shard: number | undefined): Operation {
  if (shard === undefined) return operation;
  const { name, definition } = operation.collection;
  if (!Number.isInteger(shard) || shard < 0 || shard >= definition.shards)
    throw invalid(`shard: ${name} has the shards 0 to ${definition.shards - 1}`);
  const other = operation.items.find((item) => item.shard !== shard);
  if (other !== undefined)
    throw invalid(
      `vector ${JSON.stringify(other.id)} is in shard ${other.shard} of ${name}, not in shard ${shard}`,
    );
  return operation.kind === 'delete-where' ? { ...operation, shards: [shard as ShardNumber] } : operation;
}

function allOf<T>(field: string, parsed: readonly ParsedItem<T>[]): T[] {
  return parsed.map((parsedItem, at) => {
    if (parsedItem.ok) return parsedItem.item;
    throw new PgquorumError(parsedItem.error.code, `${field}.${at}: ${parsedItem.error.detail}`);
  });
}

function flagOf(fields: Fields, name: string): boolean | undefined {
  const value = fields[name];
  if (value === undefined || typeof value === 'boolean') return value;
  throw invalid(`${name}: must be true or false`);
}

function ifMatchOf({ ifMatch }: Fields): string | null {
  if (ifMatch === undefined) return null;
  if (typeof ifMatch !== 'string')
    throw invalid('ifMatch: must be the text of a version, <origin>.<counter>');
  return parseIfMatch(ifMatch);
}

function conditionOf(fields: Fields, collection: CollectionRow, tenant: string | null): Condition {
  const exists = flagOf(fields, 'exists');
  const ifMatch = ifMatchOf(fields);
  const filter = parseRowFilter(collection, fields['filter'], tenant);
  const isAboutRow = ifMatch !== null || splitTenant(filter).rest !== null;
  if (exists === undefined && !isAboutRow)
    throw invalid('a check needs exists, ifMatch or a filter that is not empty');
  if (exists === false && isAboutRow)
    throw invalid('exists: cannot be false together with ifMatch or filter');
  return { exists: exists ?? true, ifMatch, filter: isAboutRow ? filter : null };
}

/** Adds the index of the failed operation to its error. */
export function inOperation(cause: unknown, at: number): unknown {
  if (!isPgquorumError(cause) || 'operation' in cause.extra) return cause;
  const extra = { ...cause.extra, operation: at };
  return new PgquorumError(cause.code, `operations.${at}: ${cause.detail}`, { cause: cause.cause, extra });
}

/** Gives the rows of a result the ids that a tenant knows. */
export const plainOperation = (
  tenant: string | null,
  { written, vectors, ...rest }: OperationResult,
): OperationResult => ({
  ...rest,
  ...(written && { written: written.map((row) => plainRow(tenant, row)) }),
  ...(vectors && { vectors: vectors.map((row) => plainRow(tenant, row)) }),
});
