/**
 * Records on an origin what its change log has received. Each record has a WAL position, and the end of the log at the
 * time when the log had everything up to that position.
 *
 * Kafka acknowledges messages before they are on disk, and can lose them in a power failure. So the slot keeps the WAL
 * for some more time, and lost messages are sent again from that WAL.
 *
 * Invariant: a position is confirmed to the slot only when it is older than `keepMs`, or when a limit in `keptMax` is
 * exceeded. If the log has lost messages whose WAL the slot no longer keeps, all its readers resync from the origin.
 */
import type pg from 'pg';
import { monotonicMs } from '../../platform/runtime.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import { emitResyncEvent, reportGap } from '../resync-state.pg.ts';
import type { Position } from '../../model/changes/change.ts';
import type { ChangeLogAppender } from '../port.ts';

export interface SentOptions {
  readonly origin: number;
  /** How long the log may take to flush acknowledged messages to disk. */
  readonly keepMs?: number | undefined;
  /**
   * Called if the log had lost messages at its end. `lacksMore` says whether the log also lost messages that cannot be
   * sent again, because the slot no longer keeps their WAL.
   */
  readonly onLost?: ((lacksMore: boolean) => void) | undefined;
}

/** Linux writes memory to disk after about 30 seconds, and Kafka relies on that. */
const keepMsDefault = 60_000;
/**
 * Limits for positions that are not confirmed yet. When a limit is exceeded, the oldest position is confirmed early.
 * Otherwise a feed that restarts again and again would never confirm anything, and a heavy load would keep too much
 * WAL.
 */
const keptMax = { positions: 600, bytes: 2n * 1024n ** 3n };

export class SentPositions {
  readonly #client: pg.Client;
  readonly #origin: number;
  readonly #keepMs: number;
  readonly #onLost: SentOptions['onLost'];
  /** The positions that are not yet confirmed to the slot, oldest first. */
  readonly #kept: { readonly position: Position; readonly atMs: number }[] = [];

  constructor(client: pg.Client, { origin, keepMs = keepMsDefault, onLost }: SentOptions) {
    this.#client = client;
    this.#origin = origin;
    this.#keepMs = keepMs;
    this.#onLost = onLost;
  }

  /**
   * Returns the position from which the WAL has to be read. This is `reached`, or an earlier position if the log has
   * lost messages.
   */
  async begin(appender: ChangeLogAppender, reached: Position): Promise<Position> {
    const { rows } = await this.#client.query<{ position: string; log_end: string }>(
      'select position::text as position, log_end from pgquorum.sent order by position',
    );
    const held = rows.findLastIndex((row) => !appender.lacks(row.log_end));
    const isWhole = held === rows.length - 1;
    const from = isWhole ? reached : BigInt(rows[Math.max(held, 0)]!.position);
    if (!isWhole) await this.#goBack(appender, from, held < 0);
    const atMs = monotonicMs();
    for (const row of rows.slice(0, Math.max(held, 0) + 1))
      this.#kept.push({ position: BigInt(row.position), atMs });
    return from;
  }

  async #goBack(appender: ChangeLogAppender, from: Position, lacksMore: boolean): Promise<void> {
    this.#onLost?.(lacksMore);
    const origin = this.#origin;
    const reason = 'the change log has lost messages at its end';
    await transaction(this.#client, async () => {
      await this.#client.query('delete from pgquorum.sent where position >= $1', [String(from)]);
      await this.#client.query('insert into pgquorum.sent (position, log_end) values ($1, $2)', [
        String(from),
        appender.end,
      ]);
      await this.#client.query(
        `update pgquorum.progress set position = $2 where origin = $1 and log = 'capture'`,
        [origin, String(from)],
      );
      if (lacksMore) {
        await reportGap(this.#client, reason);
        await this.#client.query(
          `update pgquorum.source set gap = pg_current_wal_insert_lsn()::text, synced = synced + 1
            where origin = $1 and log = 'capture'`,
          [origin],
        );
      }
      await emitResyncEvent(this.#client, {
        origin,
        happened: lacksMore ? 'log lost' : 'sent again',
        reason,
      });
    });
  }

  /**
   * Records that the log has everything up to `position`. Returns the position up to which the slot may remove WAL, or
   * null if nothing new can be confirmed.
   */
  async save(position: Position, logEnd: string): Promise<Position | null> {
    const atMs = monotonicMs();
    this.#kept.push({ position, atMs });
    let old: Position | null = null;
    for (let first = this.#kept[0]; first !== undefined; first = this.#kept[0]) {
      const isOld = first.atMs <= atMs - this.#keepMs || position - first.position > keptMax.bytes;
      if (!isOld && this.#kept.length <= keptMax.positions) break;
      old = first.position;
      this.#kept.shift();
    }
    await this.#client.query({
      name: 'sent',
      text: `with kept as (insert into pgquorum.sent (position, log_end) values ($2, $3) on conflict (position)
        do update set log_end = excluded.log_end),
          old as (delete from pgquorum.sent where position < $4)
        update pgquorum.progress set position = $2 where origin = $1 and log = 'capture' and position < $2`,
      values: [this.#origin, String(position), logEnd, String(old ?? 0n)],
    });
    return old;
  }
}
