/**
 * Stores the resync state of the edges into a node. An edge is the replication from one origin. It has one of four
 * states:
 * - `creating`: the cluster has decided to open the edge, but the edge has no log position yet.
 * - `ready`
 * - `resync` in phase `noting`: nothing is read, because no valid position is known.
 * - `resync` in phase `copying`: the log is read from a newly noted (stored) position, and the states of the origin are
 *   copied at the same time.
 *
 * Invariant: an edge leaves `resync` only in a transaction which finds that all states of the origin were copied after
 * the position was noted. A caller that reports a lost position also says which position it means (`synced`). So a late
 * report does not discard a newer position.
 */
import type pg from 'pg';
import { anyCollection, type StatePlace } from '../model/changes/change.ts';
import { emitEvent } from '../jobs/events/log.pg.ts';
import type { EdgeKind } from '../model/names.ts';
import { transaction } from '../postgres/transaction.pg.ts';

export interface SourceId {
  readonly origin: number;
  readonly log: string;
}

/** Where copying continues. */
export interface Cursor extends StatePlace {
  readonly collection: string;
}

export interface Resync {
  readonly phase: 'noting' | 'copying';
  readonly reason: string;
  readonly cursor: Cursor | null;
  readonly copied: number;
  /** Identifies this resync among all resyncs of the edge. */
  readonly startedAt: string;
}

export interface SourceState {
  readonly state: string;
  readonly synced: string;
  readonly gap: string;
  /**
   * The name of the slot. It is stored, not derived, because the slot keeps its name when a node gets another number.
   */
  readonly slot: string | null;
  /** The Raft log index of the cluster decision that created the edge. */
  readonly since: number;
  /** `kind` is the edge kind that the cluster has decided. `readKind` is the kind with which the log is read now. */
  readonly kind: EdgeKind;
  readonly readKind: EdgeKind;
  readonly resync: Resync | null;
  /** Whether there are collections for which changes were missed. */
  readonly missed: boolean;
}

type Client = Pick<pg.ClientBase, 'query'>;

export async function readSourceState(
  client: Client,
  { origin, log }: SourceId,
): Promise<SourceState | null> {
  const { rows } = await client.query<{
    state: string;
    synced: string;
    gap: string;
    slot: string | null;
    since: number;
    kind: EdgeKind;
    read_kind: EdgeKind;
    phase: Resync['phase'] | null;
    reason: string;
    collection: string | null;
    shard: number;
    after_key: string[] | null;
    copied: string;
    started_at: string;
    missed: boolean;
  }>({
    name: 'source state',
    text: `select s.state, s.synced::text, s.gap, s.slot, r.phase, r.reason, r.collection, r.shard, r.after_key,
      r.copied::text, r.started_at::text, s.since::float8, s.kind, s.read_kind,
       exists (select from pgquorum.pause p where p.origin = s.origin and p.missed) as missed
     from pgquorum.source s left join pgquorum.resync r on r.origin = s.origin and r.log = s.log and s.state = 'resync'
     where s.origin = $1 and s.log = $2`,
    values: [origin, log],
  });
  const row = rows[0];
  if (row === undefined) return null;
  const {
    state,
    synced,
    gap,
    slot,
    phase,
    reason,
    collection,
    shard,
    after_key: after,
    copied,
    missed,
  } = row;
  const cursor = collection === null ? null : { collection, shard, after };
  return {
    state,
    synced,
    gap,
    slot,
    since: row.since,
    kind: row.kind,
    readKind: row.read_kind,
    missed,
    resync:
      phase === null ? null : { phase, reason, cursor, copied: Number(copied), startedAt: row.started_at },
  };
}

export interface BeginOptions extends SourceId {
  readonly reason: string;
  /**
   * `noting` if the position is lost. `copying` if reading continues at the current position and only missed states
   * have to be copied.
   */
  readonly phase: Resync['phase'];
  /**
   * The value that `SourceState.synced` had when the position was found lost. If that value has changed since, no
   * resync begins. Null skips this check.
   */
  readonly synced: string | null;
  /** If true, restarts a running copy, because the part that is already copied may be incomplete. */
  readonly again?: boolean;
  /** Whether this node may have lost data that it had received from the origin. */
  readonly wentBack?: boolean;
}

/**
 * Returns false if there was nothing to start: a resync was already running, or another position was noted meanwhile.
 */
export const beginResync = (client: Client, options: BeginOptions): Promise<boolean> =>
  transaction(client, () => beginResyncWithin(client, options));

/** Like `beginResync`, but inside the caller's transaction. */
export async function beginResyncWithin(client: Client, options: BeginOptions): Promise<boolean> {
  const { origin, log, reason, phase, synced, wentBack = false } = options;
  const found = await client.query<{ synced: string; phase: string | null; went_back: boolean | null }>(
    `select s.synced::text, r.phase, r.went_back or s.awaited is not null as went_back from pgquorum.source s
      left join pgquorum.resync r on r.origin = s.origin and r.log = s.log
     where s.origin = $1 and s.log = $2 and s.state <> 'creating' for update of s`,
    [origin, log],
  );
  const row = found.rows[0];
  const moved = synced !== null && row?.synced !== synced;
  const replaces = phase === 'noting' || options.again === true;
  const begins = row !== undefined && !moved && row.phase !== 'noting' && (row.phase === null || replaces);
  if (begins) {
    await client.query(
      `update pgquorum.source set state = 'resync', problem = null, problem_since = null, awaited = null
        where origin = $1 and log = $2`,
      [origin, log],
    );
    await client.query('delete from pgquorum.resync where origin = $1 and log = $2', [origin, log]);
    // If the previous resync had to restore lost data (`went_back`), the new resync inherits that task, because the
    // previous one has not finished.
    const lacksOwn = wentBack || row.went_back === true;
    await client.query(
      'insert into pgquorum.resync (origin, log, reason, phase, went_back) values ($1, $2, $3, $4, $5)',
      [origin, log, reason, phase, lacksOwn],
    );
    await emitResyncEvent(client, { origin, happened: 'started', reason, wentBack: lacksOwn });
  }
  if (!begins && wentBack)
    await client.query('update pgquorum.resync set went_back = true where origin = $1 and log = $2', [
      origin,
      log,
    ]);
  return begins;
}

export interface PinnedPosition {
  readonly slot: string | null;
  readonly publication: number | null;
  readonly logId: string;
  readonly position: bigint;
  readonly gap?: string;
}

/** Call this in a transaction. */
export async function storePosition(
  client: Client,
  { origin, log }: SourceId,
  noted: PinnedPosition,
): Promise<void> {
  await client.query('delete from pgquorum.progress where origin = $1 and log = $2', [origin, log]);
  await client.query('insert into pgquorum.progress (origin, log, position) values ($1, $2, $3)', [
    origin,
    log,
    String(noted.position),
  ]);
  await client.query(
    `update pgquorum.source set slot = $3, publication = $4, log_id = $5, gap = coalesce($6, gap),
        synced = synced + 1, problem = null, problem_since = null
       where origin = $1 and log = $2`,
    [origin, log, noted.slot, noted.publication, noted.logId, noted.gap ?? null],
  );
}

/**
 * Stores the position from which the log is read from now on, and starts copying. Everything that the origin commits
 * after this position arrives through the log.
 */
export async function savePinnedPosition(
  client: Client,
  { origin, log }: SourceId,
  noted: PinnedPosition,
): Promise<void> {
  await transaction(client, async () => {
    await storePosition(client, { origin, log }, noted);
    await client.query(
      `update pgquorum.resync set phase = 'copying', collection = null, shard = null, after_key = null, copied = 0,
        written = 0, refused = 0 where origin = $1 and log = $2`,
      [origin, log],
    );
  });
}

export interface Copied {
  readonly read: number;
  readonly written: number;
  readonly refused: number;
}

/** Returns false if this resync was replaced or has ended. */
export async function saveCursor(
  client: Client,
  { origin, log }: SourceId,
  { startedAt, cursor, copied }: { startedAt: string; cursor: Cursor; copied: Copied },
): Promise<boolean> {
  const saved = await client.query(
    `update pgquorum.resync set collection = $4, shard = $5, after_key = $6, copied = copied + $7,
      written = written + $8, refused = refused + $9
     where origin = $1 and log = $2 and started_at = $3::timestamptz and phase = 'copying'`,
    [
      origin,
      log,
      startedAt,
      cursor.collection,
      cursor.shard,
      cursor.after === null ? null : JSON.stringify(cursor.after),
      copied.read,
      copied.written,
      copied.refused,
    ],
  );
  return saved.rowCount === 1;
}

/**
 * With Kafka: call this before applying a batch that follows a gap in the topic. This begins a resync, unless this node
 * knows the gap already. Returns whether a resync began.
 */
export const resyncForGap = (
  client: Client,
  { gap, ...options }: SourceId & { readonly gap: string; readonly reason: string },
): Promise<boolean> =>
  transaction(client, async () => {
    const { rowCount } = await client.query(
      'update pgquorum.source set gap = $3 where origin = $1 and log = $2 and gap <> $3',
      [options.origin, options.log, gap],
    );
    return (
      rowCount === 1 && beginResyncWithin(client, { ...options, phase: 'copying', synced: null, again: true })
    );
  });

/** Tells the consumers outside the cluster that the log of this node may lack changes of any collection. */
export async function reportGap(client: Client, reason: string): Promise<void> {
  await client.query('select pgquorum.report_gap($1, $2)', [anyCollection, reason]);
}

export async function saveTotal(client: Client, { origin, log }: SourceId, total: number): Promise<void> {
  await client.query('update pgquorum.resync set total = $3 where origin = $1 and log = $2', [
    origin,
    log,
    total,
  ]);
}

/** Ends the resync. The edge is then complete, as if it had never missed a change. */
export async function finishResync(
  client: Client,
  { origin, log }: SourceId,
  startedAt: string,
): Promise<boolean> {
  return transaction(client, async () => {
    const gone = await client.query<{ reason: string; copied: string; written: string; refused: string }>(
      `delete from pgquorum.resync where origin = $1 and log = $2 and started_at = $3::timestamptz and phase = 'copying'
        returning reason, copied::text, written::text, refused::text`,
      [origin, log, startedAt],
    );
    const row = gone.rows[0];
    if (row !== undefined) {
      await client.query(
        `update pgquorum.source set state = 'ready', problem = null, problem_since = null where origin = $1
          and log = $2`,
        [origin, log],
      );
      const { reason, copied, written, refused } = row;
      await emitResyncEvent(client, {
        origin,
        happened: 'finished',
        reason,
        copied: Number(copied),
        written: Number(written),
        refused: Number(refused),
      });
    }
    return row !== undefined;
  });
}

export async function emitResyncEvent(
  client: Client,
  { origin, ...body }: { readonly origin: number } & Readonly<Record<string, unknown>>,
): Promise<void> {
  const { rows } = await client.query<{ number: number }>('select number from pgquorum.node');
  await emitEvent(client, 'resync', { from: origin, to: rows[0]!.number, ...body });
}

/**
 * The reason that is stored with a pause of replication, while a node copies a collection that was created in its
 * absence.
 */
export const createdWhileAbsent = 'the collection was created while this node could not take part';
