/**
 * Reads one logical replication slot as a stream of raw pgoutput messages. Data and keepalives wait in one queue, so
 * that their order is kept. Messages are copied before they are queued, because the driver uses its buffer again.
 *
 * Invariants: a slot has one reader, which holds an advisory lock on the replication connection. The stream never
 * confirms more than its caller did. The stream buffers about `aheadBytesMax` at most: beyond that it pauses the
 * socket, but still answers the server.
 */
import type pg from 'pg';
import { publicationName, publicationNames, thinPublicationName, type EdgeKind } from '../../model/names.ts';
import type { Limiter } from '../../platform/bandwidth/limiter.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { clearTimer, monotonicMs, setRepeatingTimer, setTimer, type Timer } from '../../platform/runtime.ts';
import { isConnectionError } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { withConnection, clientConfig, closeClient, openCounted } from '../../postgres/connect.pg.ts';
import { DialedClient } from '../../postgres/driver/dialed-client.pg.ts';
import { destroySocket, socketOf } from '../../postgres/driver/fields.pg.ts';
import {
  muteKeepalives,
  type SendStatus,
  startReplication,
  xLogDataHeaderBytes,
} from '../../postgres/driver/replication.pg.ts';
import { quoteName, quoteText } from '../../postgres/identifier.ts';
import { locks } from '../../postgres/locks.ts';
import { holdsLockSql } from '../../postgres/lock-owners.pg.ts';
import { hasCondition, type Condition } from '../../postgres/sqlstate.ts';
import { lsnFromText, lsnText } from '../lsn.ts';
import { requireConfirmedOn } from './confirmed.pg.ts';
import { watchSlotCreation, type SlotWait } from './create-slot.pg.ts';
import { KeepaliveLimit } from './keepalives.ts';
import { maySkipReplicated } from './origins.pg.ts';
import { readPublicationsId } from './publication.pg.ts';

export type SlotMessage =
  { readonly kind: 'data'; readonly message: Buffer } | { readonly kind: 'keepalive'; readonly lsn: bigint };

export interface SlotOptions {
  readonly node: NodeAddress;
  readonly slot: string;
  /** Everything up to this position is already stored durably. */
  readonly from: bigint;
  /** Identifies the publications for which the slot was created. Null disables the check. */
  readonly publication: number | null;
  /** Selects the publication that the stream reads. Default: `full`. */
  readonly kind?: EdgeKind | undefined;
  /**
   * If set, `slot` is created as a temporary copy of one of these slots: the newest that still has everything after
   * `from`. The copy is dropped with the connection.
   */
  readonly copyOf?: readonly string[] | undefined;
  /**
   * If set, `slot` is created as a temporary slot, and the stream begins at its start instead of `from`. Abort the
   * signal before the stream is closed, or the server goes on creating the slot.
   */
  readonly temporary?: SlotWait | undefined;
  /**
   * Set if only the caller may read the slot. Any other reader is then a leftover of an earlier process, and is
   * terminated.
   */
  readonly sole?: boolean | undefined;
  /** If set, the stream reads only from a server that was confirmed to be this node since it started. */
  readonly confirmed?: Pick<ClusterNode, 'name' | 'number'> | undefined;
  /** If set, the slot also keeps the WAL before `from` until the caller confirms a position. */
  readonly keepsBefore?: boolean | undefined;
  /** If set, the stream also has the writes that replication applied. */
  readonly withApplied?: boolean | undefined;
  readonly aheadBytesMax?: number;
  readonly statusIntervalMs?: number;
  readonly beginsWithinMs?: number;
  /** Limits the reading speed. */
  readonly limiter?: Limiter | undefined;
}

/** How long to wait for a leftover reader of the slot to end after it was terminated. */
const leftReaderWithinMs = 10_000;
/**
 * How long the start of the stream may take, with all checks before it. The limit is needed because no error arrives if
 * the server stops answering.
 */
const beginsWithinMsDefault = 30_000;

/** How long keepalives stay on after a caller has waited for an LSN. */
const awakeMs = 30_000;

/** How soon a raised speed limit takes effect. */
const limitCheckMs = 250;

/** Copies messages into large blocks, with one allocation for hundreds of rows. */
class Arena {
  private block = Buffer.allocUnsafeSlow(256 * 1024);
  private used = 0;

  /** Copies `bytes` and returns the copy without its first `skipped` bytes. */
  copy(bytes: Buffer, skipped: number): Buffer {
    if (bytes.length > 64 * 1024) return Buffer.from(bytes.subarray(skipped));
    if (this.used + bytes.length > this.block.length) {
      this.block = Buffer.allocUnsafeSlow(256 * 1024);
      this.used = 0;
    }
    const start = this.used;
    this.block.set(bytes, start);
    this.used += bytes.length;
    return this.block.subarray(start + skipped, this.used);
  }
}

export class SlotStream {
  private options: SlotOptions;
  private readonly client: pg.Client;
  private readonly queue: SlotMessage[] = [];
  private head = 0;
  private queuedBytes = 0;
  /**
   * `paused` is true if too much is queued. `held` is set while the speed limit requires a pause. The socket is read
   * only if neither applies.
   */
  private paused = false;
  private held: Timer | null = null;
  private failure: unknown = null;
  private readonly failed = Promise.withResolvers<void>();
  /** Null until the stream has started. */
  private send: SendStatus | null = null;
  private ended = false;
  private wake: (() => void) | null = null;
  private confirmed: bigint;
  private statusTimer: Timer | null = null;
  private readonly aheadBytesMax: number;
  private lastMessageMs = monotonicMs();
  /** Process id of the walsender. */
  private pid = 0;
  private askedForWork = false;
  private awakeUntilMs = 0;
  private skippedStatus = false;
  private readonly arena = new Arena();
  private readonly keepalives = new KeepaliveLimit({
    mute: (lsn, wantsReply) => muteKeepalives(this.client, lsn, wantsReply),
    unmute: () => this.sendStatus(),
  });
  /** Whether the server leaves out writes that are tagged with a replication origin. */
  skipsReplicated = false;

  constructor(options: SlotOptions) {
    this.options = options;
    this.confirmed = options.from;
    this.aheadBytesMax = options.aheadBytesMax ?? 8 * 1024 * 1024;
    this.client = new DialedClient(
      clientConfig(options.node, { application: `pgquorum ${options.slot}`, replication: true }),
    );
    this.client.on('error', (cause) => this.fail(cause));
  }

  /** Bytes queued for `next`. At most `aheadBytesMax`, plus what one read of the socket adds. */
  get bytesAhead(): number {
    return this.queuedBytes;
  }

  /** Resolves when the stream has started. Rejects with `slot_in_use` or `position_lost` if it may not start. */
  async open(): Promise<void> {
    const { slot } = this.options;
    const started = Promise.withResolvers<void>();
    this.stream(started.resolve).then(
      () =>
        this.fail(
          new PgquorumError('node_unreachable', `the server closed the replication stream of slot ${slot}`),
        ),
      (cause: unknown) => this.fail(cause),
    );
    const late = setTimer(
      () =>
        this.fail(
          new PgquorumError(
            'node_unreachable',
            `the server did not start the replication stream of slot ${slot} in time`,
          ),
        ),
      this.options.beginsWithinMs ?? beginsWithinMsDefault,
    );
    await Promise.race([started.promise, this.failed.promise]).finally(() => clearTimer(late));
    if (this.failure !== null) {
      await this.close();
      throw this.failure;
    }
    this.lastMessageMs = monotonicMs();
    this.statusTimer = setRepeatingTimer(() => void this.checkAlive(), this.options.statusIntervalMs ?? 5000);
  }

  /** Connects, checks the slot, and reads it until the stream ends. */
  private async stream(started: () => void): Promise<void> {
    const { node, slot, temporary } = this.options;
    const client = await openCounted(node, this.client);
    // The stream may have been closed while this waited for a free connection.
    if (this.ended) return destroySocket(client);
    if (this.options.confirmed !== undefined) await requireConfirmedOn(client, this.options.confirmed);
    if (temporary !== undefined) await this.createTemporary(client, temporary);
    await this.copySlot(client);
    await this.lock(client);
    await this.checkSlot(client);
    this.skipsReplicated = this.options.withApplied !== true && (await maySkipReplicated(client));
    // Never set the pgoutput option `messages`. Every role can emit a logical message of up to 1 GB, with any content.
    const publication = this.options.kind === 'thin' ? thinPublicationName : publicationName;
    const options = [`proto_version '1'`, `publication_names '${publication}'`, `binary 'true'`];
    // If no other program uses replication origins, the server need not send what replication applied. This only saves
    // bytes: the reader would skip such writes anyway, because their versions have `applied` set.
    if (this.skipsReplicated) options.push(`origin 'none'`);
    const from = lsnText(this.options.from);
    const command = `START_REPLICATION SLOT ${quoteName(slot)} LOGICAL ${from} (${options.join(', ')})`;
    await startReplication(client, command, {
      started: (sendStatus) => {
        this.send = sendStatus;
        started();
      },
      data: (chunk) => {
        const message = this.arena.copy(chunk, xLogDataHeaderBytes);
        this.keepalives.onData();
        this.enqueue({ kind: 'data', message }, message.length);
      },
      keepalive: (lsn, wantsReply) => {
        this.enqueue({ kind: 'keepalive', lsn }, 0);
        if (!wantsReply) return this.ended ? undefined : this.keepalives.onKeepalive(lsn);
        // A server that shuts down waits until the reader reports its true position, so stop muting keepalives.
        this.awakeUntilMs = monotonicMs() + awakeMs;
        this.keepalives.stop();
        this.sendStatus();
      },
    });
  }

  /**
   * Takes the advisory lock of the slot. Every role that can connect can take this lock, so only sessions of pgquorum's
   * own role count as readers. If another role holds the lock and two readers pass this check, Postgres still allows
   * only one of them on the slot.
   */
  private async lock(client: pg.Client): Promise<void> {
    const { slot, sole } = this.options;
    const key = locks.slot(quoteText(slot));
    const deadline = monotonicMs() + leftReaderWithinMs;
    let strangers = 0;
    const mayRead = async (): Promise<boolean> => {
      const { rows } = await client.query<{ locked: boolean; pid: number }>(
        `select pg_try_advisory_lock(${key}) as locked, pg_backend_pid() as pid`,
      );
      this.pid = rows[0]!.pid;
      if (rows[0]!.locked) return true;
      const isReadSql = `select from pg_locks l join pg_stat_activity a on a.pid = l.pid and a.usename = current_user
        where ${holdsLockSql(key)}`;
      const isRead = (await client.query(isReadSql)).rowCount !== 0;
      // Check twice, because a reader may have left between the two queries.
      if (!isRead) return ++strangers > 1 || mayRead();
      if (sole !== true || monotonicMs() > deadline)
        throw new PgquorumError('slot_in_use', `another process reads slot ${slot}`);
      await client.query(isReadSql.replace('select', 'select pg_terminate_backend(l.pid)'));
      return false;
    };
    await until(mayRead, { everyMs: 20 });
  }

  private async createTemporary(client: pg.Client, wait: SlotWait): Promise<void> {
    const slot = quoteText(this.options.slot);
    const sql = `select lsn::text from pg_create_logical_replication_slot(${slot}, 'pgoutput', true)`;
    const { rows } = await watchSlotCreation(client, wait, () => client.query<{ lsn: string }>(sql));
    this.confirmed = lsnFromText(rows[0]!.lsn);
    this.options = { ...this.options, from: this.confirmed };
  }

  /**
   * Creates the temporary copy of a slot, which is possible while others read that slot. The copy decodes everything
   * from its start position, so the newest slot is the cheapest to copy. That slot may advance beyond `from` or be
   * dropped after it was chosen. Then another slot is chosen.
   */
  private async copySlot(client: pg.Client): Promise<void> {
    const { slot, from, copyOf } = this.options;
    if (copyOf === undefined) return;
    const usable = async (names: readonly string[]): Promise<string[]> => {
      const { rows } = await client.query<{ name: string }>(
        `select slot_name as name from pg_replication_slots where slot_name in (${names.map(quoteText).join(', ')})
           and database = current_database() and plugin = 'pgoutput' and wal_status <> 'lost'
           and confirmed_flush_lsn <= ${quoteText(lsnText(from))}::pg_lsn order by confirmed_flush_lsn desc`,
      );
      return rows.map(({ name }) => name);
    };
    for (const source of await usable(copyOf)) {
      try {
        const { rows } = await client.query<{ lsn: string }>(
          `select lsn::text from pg_copy_logical_replication_slot(${quoteText(source)}, ${quoteText(slot)}, true)`,
        );
        if (lsnFromText(rows[0]!.lsn) <= from) return;
      } catch (cause) {
        if (isConnectionError(cause) || (await usable([source])).length > 0) throw cause;
        continue;
      }
      await client.query(`select pg_drop_replication_slot(${quoteText(slot)})`);
    }
    throw new PgquorumError('position_lost', `no slot has the changes after ${lsnText(from)} any more`);
  }

  /**
   * Checks that the slot has everything after `from`, and that the publication is the one for which the slot was
   * created. The names alone do not prove this, because both may have been dropped and created again.
   */
  private async checkSlot(client: pg.Client): Promise<void> {
    const { slot, from, publication } = this.options;
    const found = await client.query<{
      confirmed: string | null;
      status: string | null;
      here: boolean;
      plugin: string;
      in_use: boolean | null;
    }>(
      `select confirmed_flush_lsn::text as confirmed, wal_status as status, database = current_database() as here,
        plugin, active_pid <> pg_backend_pid() as in_use from pg_replication_slots
        where slot_name = ${quoteText(slot)}`,
    );
    const row = found.rows[0];
    const lost = (why: string) => new PgquorumError('position_lost', `slot ${slot} ${why}`);
    if (row === undefined) throw lost('is missing: it was dropped, or a failover left it behind');
    if (!row.here || row.plugin !== 'pgoutput') throw lost('belongs to another database or plugin');
    if (row.status === 'lost' || row.confirmed === null)
      throw lost('was invalidated: the server removed WAL that it needed');
    if (lsnFromText(row.confirmed) > from)
      throw lost(
        `begins at ${row.confirmed}, but changes are needed from ${lsnText(from)}: the slot was dropped and ` +
          'created again, or another client read it',
      );
    if (this.options.keepsBefore === true) this.confirmed = lsnFromText(row.confirmed);
    if (row.in_use === true)
      throw new PgquorumError('slot_in_use', `slot ${slot} is still active for another process`);
    const id = await readPublicationsId(client);
    const names = publicationNames.join(' or ');
    if (id === null) throw lost(`no longer has the publication ${names}`);
    if (publication !== null && id !== publication)
      throw lost(`was created for an earlier publication ${names}, which was dropped and created again`);
  }

  private enqueue(message: SlotMessage, bytes: number): void {
    this.lastMessageMs = monotonicMs();
    const last = this.queue.length > this.head ? this.queue[this.queue.length - 1] : undefined;
    if (message.kind === 'keepalive' && last?.kind === 'keepalive')
      this.queue[this.queue.length - 1] = message;
    else this.queue.push(message);
    this.queuedBytes += bytes;
    if (!this.paused && this.queuedBytes > this.aheadBytesMax) {
      this.paused = true;
      socketOf(this.client).pause();
    }
    if (bytes > 0) this.spend(bytes);
    this.wake?.();
  }

  /**
   * Counts bytes that were read for this stream, from the slot or by re-reading rows, and pauses reading if the speed
   * limit requires it.
   */
  spend(bytes: number): void {
    this.options.limiter?.spend(bytes);
    if (this.held === null) this.hold();
  }

  private hold(): void {
    const waitMs = this.options.limiter?.waitMs() ?? 0;
    if (waitMs > 0 && !this.ended) {
      socketOf(this.client).pause();
      this.held = setTimer(() => this.hold(), Math.min(waitMs, limitCheckMs));
      return;
    }
    if (this.held === null) return;
    this.held = null;
    this.lastMessageMs = monotonicMs();
    if (!this.paused) socketOf(this.client).resume();
  }

  /**
   * Returns the next message, or null if the stream was ended by `close` or the signal. Rejects if the stream failed.
   */
  async next(signal: AbortSignal): Promise<SlotMessage | null> {
    for (;;) {
      const message = this.poll();
      if (message !== null) return message;
      if (this.ended || signal.aborted) return null;
      if (this.failure !== null) throw this.failure;
      await new Promise<void>((resolve) => {
        const woken = () => {
          signal.removeEventListener('abort', woken);
          this.wake = null;
          resolve();
        };
        this.wake = woken;
        signal.addEventListener('abort', woken, { once: true });
      });
    }
  }

  /** Returns a message that is already queued, without waiting. */
  poll(): SlotMessage | null {
    const message = this.queue[this.head];
    if (message === undefined) return null;
    this.head += 1;
    if (this.head > 1024 && this.head * 2 > this.queue.length) {
      this.queue.splice(0, this.head);
      this.head = 0;
    }
    if (message.kind === 'data') {
      this.queuedBytes -= message.message.length;
      if (this.paused && this.queuedBytes < this.aheadBytesMax / 2) {
        this.paused = false;
        this.lastMessageMs = monotonicMs();
        if (this.held === null) socketOf(this.client).resume();
      }
    }
    return message;
  }

  /** Tells the server that everything before `lsn` is stored durably elsewhere, so it may remove that WAL. */
  confirm(lsn: bigint): void {
    if (lsn <= this.confirmed) return;
    this.confirmed = lsn;
    if (!this.keepalives.isIdle) this.sendStatus();
  }

  /**
   * An idle stream gets no keepalives, and confirms its position only at every second status interval. Changes still
   * arrive without delay.
   */
  setIdle(mayIdle: boolean): void {
    if (!this.ended) this.keepalives.setIdle(mayIdle && monotonicMs() >= this.awakeUntilMs);
  }

  /** Call this when somebody waits for a position. It keeps the stream from being idle for a while. */
  expedite(): void {
    this.awakeUntilMs = monotonicMs() + awakeMs;
    this.setIdle(false);
  }

  /**
   * Asks the server for an answer with every status message. If the server stays silent, the stream fails, because its
   * machine may be gone.
   */
  private async checkAlive(): Promise<void> {
    const silentMs = monotonicMs() - this.lastMessageMs;
    const isSilent = silentMs > 4 * (this.options.statusIntervalMs ?? 5000);
    if (!isSilent || this.paused || this.held !== null) {
      // An idle stream needs no reply while heartbeats arrive, because they show that the server is alive.
      const wantsReply = !this.keepalives.isIdle || silentMs > (this.options.statusIntervalMs ?? 5000);
      this.skippedStatus = !wantsReply && !this.skippedStatus;
      if (!this.skippedStatus) this.sendStatus(wantsReply);
      return;
    }
    if (this.askedForWork) return;
    this.askedForWork = true;
    const works = await this.serverWorks();
    this.askedForWork = false;
    if (works) this.lastMessageMs = monotonicMs();
    else
      this.fail(
        new PgquorumError(
          'node_unreachable',
          `the server of slot ${this.options.slot} has been silent for ${Math.round(silentMs)} ms`,
        ),
      );
  }

  /**
   * Whether the walsender is busy. A server sends nothing while it decodes one change, which takes minutes if the
   * change is huge. If the reader disconnected then, decoding would start again from the beginning. A walsender whose
   * connection has silently broken does not count as busy, because it waits for the client.
   */
  private async serverWorks(): Promise<boolean> {
    const options = { application: 'pgquorum sign of life', answerWithinMs: 5000 };
    const work = `select from pg_stat_activity where pid = $1 and state = 'active'
      and coalesce(wait_event_type, '') not in ('Activity', 'Client')`;
    try {
      return await withConnection(
        this.options.node,
        options,
        async (client) => (await client.query(work, [this.pid])).rowCount === 1,
      );
    } catch {
      return false; // the server does not answer on this connection either
    }
  }

  private sendStatus(ping = false): void {
    if (this.ended) return;
    this.send?.(lsnText(this.confirmed), ping).catch((cause: unknown) => this.fail(cause));
    this.keepalives.afterStatus();
  }

  private fail(cause: unknown): void {
    this.failure ??=
      undecodable(this.options.slot, cause) ??
      cause ??
      new PgquorumError('node_unreachable', 'the replication stream ended');
    this.failed.resolve();
    this.wake?.();
  }

  async close(): Promise<void> {
    if (this.ended) return;
    this.keepalives.stop();
    this.sendStatus();
    this.ended = true;
    if (this.statusTimer !== null) clearTimer(this.statusTimer);
    if (this.held !== null) clearTimer(this.held);
    socketOf(this.client).resume();
    await closeClient(this.client);
    this.wake?.();
  }
}

/* Recognizes the errors of a server that cannot decode the next change of a slot. */

/**
 * SQLSTATE classes of decoding errors that a retry does not fix. Examples: a value whose text would be too long, or a
 * type that has no text form or was dropped with its extension.
 */
const lasting: readonly Condition[] = [
  'any_feature_not_supported',
  'any_data_exception',
  'any_syntax_error_or_access_rule_violation',
  'any_program_limit_exceeded',
  'any_internal_error',
];

/**
 * Returns `position_lost` if the server cannot decode the next change: the slot can never get past it, so a new slot is
 * needed. Returns null for any other error.
 */
function undecodable(slot: string, cause: unknown): PgquorumError | null {
  // A missing privilege is not permanent, because it can be granted again.
  if (!hasCondition(cause, ...lasting) || hasCondition(cause, 'insufficient_privilege')) return null;
  return new PgquorumError(
    'position_lost',
    `the server cannot decode the next change of slot ${slot} (${(cause as Error).message})`,
    { cause },
  );
}
