/**
 * Restores the losing write of a conflict. Writes it again as a new version that has seen all other versions of the
 * key, whatever the row is now. The replaced row is kept as a new conflict record, so a restore loses no data. This is
 * one transaction on the shard's primary. It locks in the same order as users' writes: row, version, record.
 */
import type pg from 'pg';
import { readCollection } from '../../tables/catalog.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import {
  conflictColumns,
  conflictJsonSql,
  lossId,
  type ConflictJson,
} from '../../model/changes/conflict-record.ts';
import type { VersionColumns } from '../../model/versioning/version-view.ts';
import type { CrdtState } from '../../model/crdt/state.ts';
import { asLoser } from '../../model/versioning/merge-columns.ts';
import { versionFrom } from '../../model/versioning/version.ts';
import { checkIfMatch, parseIfMatch } from '../../quorum/index.ts';
import { LockedKey, type LockedVersion, type RowTexts } from './locked-key.pg.ts';
import {
  readRecord,
  type RecordCall,
  type RecordTransactions,
  type DecisionAnswer,
  type Decided,
} from './record-transaction.pg.ts';
import { storedColumns } from '../../model/columns/state.ts';

export interface RestoreResult extends DecisionAnswer {
  readonly id: string;
  readonly collection: string;
  readonly key: string;
  readonly deleted: boolean;
  /** The id of the conflict record that keeps the replaced row. Null if nothing was replaced. */
  readonly replaced: string | null;
}

export interface RestoreOptions extends RecordCall {
  /** `<origin>.<counter>`: restores only if this is the current version of the key. */
  readonly ifMatch: string | null;
}

export class ConflictRestorer {
  readonly #transactions: RecordTransactions;

  constructor(transactions: RecordTransactions) {
    this.#transactions = transactions;
  }

  async restore(options: RestoreOptions): Promise<RestoreResult> {
    const ifMatch = parseIfMatch(options.ifMatch);
    const { done, answer } = await this.#transactions.run(options, (client, record) =>
      restoreOn(client, record, ifMatch),
    );
    const { id, collection, key, deleted, replaced } = done;
    return { id, collection, key, deleted, replaced, ...answer };
  }
}

type Restored = Omit<RestoreResult, keyof DecisionAnswer> & Decided;

/** Restores the losing write of one record. The caller provides the transaction (record-transaction.pg.ts). */
async function restoreOn(
  client: pg.ClientBase,
  unlocked: ConflictJson,
  ifMatch: string | null,
): Promise<Restored> {
  const { id } = unlocked;
  const collection = await readCollection(client, unlocked.collection);
  if (collection === null)
    throw new PgquorumError('collection_not_found', `collection ${unlocked.collection}`);
  const locked = await LockedKey.lock(client, collection.table, unlocked.key_texts);
  const { row, version: current } = locked;
  checkIfMatch(ifMatch, current);
  const record = (await readRecord(client, id, ' for update')) ?? unlocked;
  const stands = record.loser_deleted && row === null;
  if (!record.loser_deleted) await locked.put(restoredValues(record, row));
  else if (!stands) await locked.remove();
  const version = stands ? current : await locked.versionNow();
  if (version === null)
    throw new PgquorumError(
      'not_resolvable',
      'the key was never written on this node, and the losing write was a delete',
    );
  const replaced =
    current === null || isSame(current, version)
      ? null
      : await recordReplaced({ client, record, current, row, version });
  await client.query(
    `update pgquorum.conflict c set state = 'restored', state_hlc = greatest(pgquorum.now_hlc(), c.state_hlc + 1),
      state_origin = n.number, applied = false from pgquorum.node n where c.id = $1`,
    [id],
  );
  return {
    id,
    collection: record.collection,
    key: record.key,
    deleted: record.loser_deleted,
    version,
    fresh: !stands,
    replaced,
  };
}

/** Restores all that the loser of the record has lost. With merged columns, one version may have several records. */
export async function restoreVersionOn(client: pg.ClientBase, record: ConflictJson): Promise<void> {
  const records = [record];
  if (storedColumns(record.loser_crdt) !== undefined) {
    const { rows } = await client.query<{ other: ConflictJson }>(
      `select ${conflictJsonSql('c')} as other from pgquorum.conflict c where c.collection = $1 and c.key = $2
        and c.state = 'open' and c.kind <> 'clash' and c.loser_origin = $3 and c.loser_counter = $4 and c.id <> $5`,
      [record.collection, record.key, record.loser_origin, record.loser_counter, record.id],
    );
    records.push(...rows.map(({ other }) => other));
  }
  for (const loss of records) await restoreOn(client, loss, null);
}

/**
 * The values to write back. If only some columns of the losing write have lost and the others were merged, only the
 * lost columns are written.
 */
function restoredValues(
  { loser_row: values, loser_crdt: crdt }: ConflictJson,
  row: RowTexts | null,
): RowTexts {
  const lost = row === null ? undefined : storedColumns(crdt)?.lost;
  const entries = Object.entries((values ?? {}) as RowTexts);
  return Object.fromEntries(entries.filter(([name]) => lost?.includes(name) ?? true));
}

const isSame = (a: VersionColumns, b: VersionColumns): boolean =>
  a.origin === b.origin && a.counter === b.counter;

interface ReplacedOptions {
  readonly client: pg.ClientBase;
  readonly record: ConflictJson;
  readonly current: LockedVersion;
  readonly row: RowTexts | null;
  readonly version: LockedVersion;
}

async function recordReplaced({ client, record, current, row, version }: ReplacedOptions): Promise<string> {
  // If only some columns were restored, undoing the restore also writes only those columns.
  const lost = storedColumns(record.loser_crdt)?.lost;
  const fields = [current.epoch, current.hlc, current.origin, current.counter] as const;
  const crdt = (current.crdt ?? null) as CrdtState;
  const loser = asLoser(versionFrom(fields, { ...current, crdt }), lost ?? null);
  const id = lossId(record.collection, record.key, loser);
  const replaced: ConflictJson = {
    id,
    collection: record.collection,
    key: record.key,
    key_texts: record.key_texts,
    shard: current.shard,
    kind: 'replaced',
    loser_epoch: current.epoch,
    loser_hlc: current.hlc,
    loser_origin: current.origin,
    loser_counter: current.counter,
    loser_clock: current.clock,
    loser_deleted: current.deleted,
    loser_request: current.request,
    loser_crdt: loser.crdt,
    loser_row: current.deleted ? null : row,
    winner_hlc: version.hlc,
    winner_origin: version.origin,
    winner_counter: version.counter,
    state: 'superseded',
    state_hlc: version.hlc,
    state_origin: version.origin,
    decided_by: 'restore',
    reason: `conflict ${record.id} was restored`,
  };
  const columns = conflictColumns.join(', ');
  await client.query(
    `insert into pgquorum.conflict (${columns}, applied) select ${columns}, false
      from jsonb_populate_record(null::pgquorum.conflict, $1::jsonb) on conflict do nothing`,
    [JSON.stringify(replaced)],
  );
  return id;
}
