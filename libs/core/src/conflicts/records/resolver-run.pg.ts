/**
 * Resolves one key with a custom resolver. Reads the competing versions, calls the resolver without holding any lock,
 * and writes the result only if the same versions still compete. So no write of a user is ignored, even if the resolver
 * takes long. If two processes work on one key at the same time, the second finds nothing left to resolve.
 */
import type pg from 'pg';
import { keyText } from '../../model/changes/change.ts';
import { isLockConflict, isStatementError } from '../../postgres/classify.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import type { CollectionTable } from '../../tables/definition.ts';
import { PgquorumError, hasCode } from '../../platform/errors/error.ts';
import { compareVersions, type Version } from '../../model/versioning/version.ts';
import { LockedKey, type LockedVersion, type RowTexts } from './locked-key.pg.ts';
import {
  completedRecordSql,
  recordFromJson,
  type ConflictJson,
} from '../../model/changes/conflict-record.ts';
import { resolveLocked, type ResolvedRow } from './resolution.pg.ts';
import { saveAttempt } from './resolver-attempts.pg.ts';
import { rowValues, verdictOf } from './resolver-values.ts';
import { decidedByResolver, ResolverFailure, sideVersion, type Resolver } from './resolver.ts';
import type { TableColumn } from '../../tables/row-statements.ts';

/** Shorter than deadlock_timeout, so that a deadlock aborts this transaction and not a user's. */
const lockTimeoutMs = 300;
const statementTimeoutMs = 10_000;

export interface RunOptions {
  readonly client: pg.ClientBase;
  readonly table: CollectionTable;
  readonly key: readonly string[];
  readonly resolver: Resolver;
  readonly node: string;
}

export type RunOutcome =
  | { readonly kind: 'resolved'; readonly records: number }
  | { readonly kind: 'failed'; readonly error: string }
  /** The key has changed meanwhile, or is locked. Try again later. */
  | { readonly kind: 'later' };

interface Loser {
  readonly id: string;
  readonly kind: string;
  readonly version: Version;
  readonly row: RowTexts | null;
}

interface Competing {
  readonly columns: readonly TableColumn[];
  readonly shard: number;
  readonly winner: LockedVersion;
  readonly row: RowTexts | null;
  /** Greatest version first. The resolver gets them in this order, which is the same on every node. */
  readonly losers: readonly Loser[];
}

export async function runResolver(options: RunOptions): Promise<RunOutcome> {
  const competing = await unlessLocked(options.client, async () => {
    const locked = await LockedKey.lock(options.client, options.table, options.key);
    return readCompeting(options, locked);
  });
  if (competing === 'busy' || competing === null) return { kind: 'later' };
  try {
    const result = await fold(options, competing);
    const done = await unlessLocked(options.client, () => write(options, competing, result));
    return done === 'busy' || done === null ? { kind: 'later' } : { kind: 'resolved', records: done };
  } catch (cause) {
    const error = failureText(cause);
    if (error === null) throw cause;
    await saveAttempt(options.client, {
      records: competing.losers.map(({ id }) => id),
      resolver: options.resolver.name,
      version: options.resolver.version,
      error,
    });
    return { kind: 'failed', error };
  }
}

/** Returns null if there is nothing to resolve. */
async function readCompeting(
  { client, table, key }: RunOptions,
  locked: LockedKey,
): Promise<Competing | null> {
  const { rows } = await client.query<{ record: ConflictJson }>(
    `select ${completedRecordSql('c')} as record from pgquorum.conflict c where c.collection = $1 and c.key = $2
      and c.state = 'open' order by c.id for update`,
    [table.collection, keyText(key)],
  );
  const winner = locked.version;
  if (winner === null || rows.length === 0 || winner.deleted !== (locked.row === null)) return null;
  const losers = rows.map(({ record }): Loser => {
    const { loser } = recordFromJson(record);
    return {
      id: record.id,
      kind: record.kind,
      version: loser,
      row: record.loser_deleted ? null : (record.loser_row as RowTexts | null),
    };
  });
  losers.sort((a, b) => compareVersions(b.version, a.version));
  return { columns: locked.columns, shard: winner.shard, winner, row: locked.row, losers };
}

/** Calls the resolver for one loser after the other. The result of each call is `ours` in the next. */
async function fold(
  { resolver, table, key, node }: RunOptions,
  { columns, winner, row, losers, shard }: Competing,
): Promise<ResolvedRow> {
  let ours = {
    row,
    version: {
      origin: winner.origin,
      counter: winner.counter,
      hlc: winner.hlc,
      clock: winner.clock,
      deleted: winner.deleted,
    },
  };
  let kept = true;
  const values = (texts: RowTexts | null) => (texts === null ? null : rowValues(texts, columns));
  for (const loser of losers) {
    const theirs = { row: loser.row, version: sideVersion(loser.version) };
    const result = await resolver.resolve(
      { ...ours, row: values(ours.row) },
      { ...theirs, row: values(theirs.row) },
      {
        collection: table.collection,
        key: keyText(key),
        shard,
        conflict: loser.id,
        kind: loser.kind,
        node,
      },
    );
    const verdict = verdictOf({ result, columns, table, sides: [ours.row, theirs.row] });
    if (verdict.kind === 'ours') continue;
    kept = false;
    if (verdict.kind === 'theirs') ours = theirs;
    else {
      const made = verdict.kind === 'row' ? verdict.row : null;
      ours = { row: made, version: { ...ours.version, deleted: made === null } };
    }
  }
  if (kept) return { kind: 'keep' };
  return ours.row === null ? { kind: 'deleted' } : { kind: 'row', row: ours.row };
}

/** Returns the number of resolved records. Null if other versions compete now. */
async function write(options: RunOptions, before: Competing, result: ResolvedRow): Promise<number | null> {
  const { client, table, key, resolver } = options;
  const locked = await LockedKey.lock(client, table, key);
  const now = await readCompeting(options, locked);
  if (now === null || !isSameCompetition(before, now)) return null;
  const { records } = await resolveLocked(locked, {
    table,
    key,
    row: result,
    decidedBy: decidedByResolver(resolver),
    reason:
      `${resolver.name} resolved ` +
      `${now.losers.length === 1 ? 'one losing write' : `${now.losers.length} losing writes`}`,
  });
  await client.query(
    'update pgquorum.conflict set attempt = null where id = any($1::uuid[]) and attempt is not null',
    [records],
  );
  return records.length;
}

const isSameCompetition = (a: Competing, b: Competing): boolean =>
  a.winner.origin === b.winner.origin &&
  a.winner.counter === b.winner.counter &&
  a.losers.length === b.losers.length &&
  a.losers.every((loser, at) => loser.id === b.losers[at]!.id);

/** Returns `busy` if another transaction has locked the key. */
async function unlessLocked<T>(client: pg.ClientBase, work: () => Promise<T>): Promise<T | 'busy'> {
  const settings = { lock_timeout: lockTimeoutMs, statement_timeout: statementTimeoutMs };
  try {
    return await transactionWith(client, { settings }, work);
  } catch (cause) {
    if (isLockConflict(cause)) return 'busy';
    throw cause;
  }
}

/**
 * Describes a failure of the resolver. Returns null if neither the resolver nor its result is at fault. Such an error
 * ends the loop of the resolvers, which is then restarted.
 */
function failureText(cause: unknown): string | null {
  if (cause instanceof ResolverFailure) return cause.message;
  if (cause instanceof PgquorumError)
    return hasCode(cause, 'not_resolvable', 'conflict_not_found') ? cause.detail : null;
  return isStatementError(cause) ? `its result cannot be written: ${(cause as Error).message}` : null;
}
