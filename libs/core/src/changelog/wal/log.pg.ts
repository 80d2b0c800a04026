/**
 * The change log of an origin, read directly from its WAL. It reads the messages of a slot, joins them by transaction,
 * and returns them as batches.
 *
 * A position is the end LSN of a commit, or the LSN of a keepalive, with which an idle reader advances. LSNs inside
 * transactions are not used, because they are not monotonic.
 */
import type pg from 'pg';
import { beforeAll, type LogBatch, type Position } from '../../model/changes/change.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import type { EdgeKind } from '../../model/names.ts';
import type { Limiter } from '../../platform/bandwidth/limiter.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { connect } from '../../postgres/connect.pg.ts';
import type { Querying } from '../../postgres/driver/statements.pg.ts';
import { lsnFromText } from '../lsn.ts';
import type { ChangeLogReader, HeldPositions } from '../port.ts';
import { OriginCatalog } from './catalog.pg.ts';
import { TransactionJoin, type Joined, type RelationUsage } from './join.ts';
import { OriginSession, type OriginSessionOptions } from './origin-session.pg.ts';
import { parsePgoutput, type PgoutputMessage, type Tuple } from './pgoutput.ts';
import { PublicationCheck } from './publication.pg.ts';
import { ReplicaFallback, type ReplicaFallbackOptions } from './replica-fallback.pg.ts';
import { reasonOf, Rereader } from './rereader.pg.ts';
import { SlotStream } from './slot.pg.ts';
import { SpilledRows } from './spilled-rows.ts';

export interface WalOptions extends OriginSessionOptions {
  readonly origin: NodeNumber;
  /** See SlotOptions. */
  readonly publication: number | null;
  /** See SlotOptions. */
  readonly kind?: EdgeKind;
  readonly transactionBytesMax: number;
  /**
   * Set for a reader that has the earlier rows: it gets deltas and operations on CRDT fields as they are in the WAL
   * (model/changes/delta.ts). For other readers whole rows are read from the tables as well.
   */
  readonly deltas?: boolean;
  /** If set, `slot` is the name of a temporary copy of one of these slots. See SlotOptions. */
  readonly copyOf?: readonly string[];
  /** See SlotOptions. */
  readonly sole?: boolean;
  /** See SlotOptions. */
  readonly confirmed?: boolean;
  /** See SlotOptions. */
  readonly keepsBefore?: boolean;
  /** How many bytes the stream may buffer ahead of its consumer, not counting the transaction that is being joined. */
  readonly aheadBytesMax?: number;
  /** Limits the reading speed. */
  readonly limiter?: Limiter | undefined;
  /**
   * Set for readers outside the cluster. If the origin has deleted a row because the shard has moved, the row is then
   * read from another replica.
   */
  readonly fallback?: ReplicaFallbackOptions;
  /** Called with keys whose row was removed without firing the triggers. */
  readonly onRowless?: (collection: string, keys: readonly string[]) => void;
}

/** How many keys are read in one statement, and returned at once from a large transaction. */
const chunkKeys = 1000;
/** How many bytes the states of one chunk of keys may use. */
const chunkBytes = 8 * 1024 * 1024;

interface OpenTransaction {
  readonly join: TransactionJoin;
  readonly xid: number;
  readonly commitLsn: bigint;
  readonly commitTimeMs: number;
  /** Whether a part of the transaction was returned. Then a position must follow, even if the rest is empty. */
  hasParts: boolean;
}

export class WalChangeLog implements ChangeLogReader {
  readonly origin: NodeNumber;
  private readonly options: WalOptions;
  private stream: SlotStream | null = null;

  constructor(options: WalOptions) {
    this.options = options;
    this.origin = options.origin;
  }

  /** Bytes that the stream has buffered and the consumer has not read yet. */
  get bytesAhead(): number {
    return this.stream?.bytesAhead ?? 0;
  }

  async *read({ from, signal }: { from: Position; signal: AbortSignal }): AsyncGenerator<LogBatch> {
    const { node, slot, publication } = this.options;
    if (from === beforeAll)
      throw new PgquorumError('invariant_broken', `slot ${slot} cannot be read without a start position`);
    await using session = new OriginSession(this.options);
    await session.own();
    const { aheadBytesMax, confirmed, copyOf, keepsBefore, kind, origin, limiter, sole } = this.options;
    const stream = new SlotStream({
      node,
      slot,
      from,
      publication,
      kind,
      copyOf,
      keepsBefore,
      limiter,
      sole,
      confirmed: confirmed === true ? { name: node.name, number: origin } : undefined,
      ...(aheadBytesMax === undefined ? {} : { aheadBytesMax }),
    });
    try {
      await stream.open();
      this.stream = stream;
      using reading = new Reading({ ...this.options, stream, session, signal, from });
      await reading.begin();
      yield* reading.batches();
    } catch (cause) {
      if (!signal.aborted) throw cause;
    } finally {
      // After an abort the consumer may still confirm batches that it is processing, so the stream stays open until
      // `close`.
      if (!signal.aborted) await this.close();
    }
  }

  confirm(position: Position): void {
    this.stream?.confirm(position);
  }

  expedite(): void {
    this.stream?.expedite();
  }

  async positions(): Promise<HeldPositions> {
    const client = await connect(this.options.node, {
      application: `pgquorum ${this.options.slot} positions`,
    });
    try {
      const rows = await client.query<{ first: string | null; end: string }>(
        'select (select confirmed_flush_lsn::text from pg_replication_slots where slot_name = $1) as first, ' +
          'pg_current_wal_flush_lsn()::text as end',
        [this.options.slot],
      );
      const { first, end } = rows.rows[0]!;
      if (first === null)
        throw new PgquorumError('position_lost', `the slot ${this.options.slot} does not exist`);
      return { first: lsnFromText(first), end: lsnFromText(end) };
    } finally {
      await client.end();
    }
  }

  async close(): Promise<void> {
    const stream = this.stream;
    this.stream = null;
    await stream?.close();
  }
}

/** One pass of reading the slot, from its start to its end. */
class Reading {
  private readonly options: WalOptions & {
    readonly stream: SlotStream;
    readonly session: OriginSession;
    readonly signal: AbortSignal;
    readonly from: Position;
  };
  private readonly catalog: OriginCatalog;
  private readonly published: PublicationCheck;
  private readonly rereader: Rereader;
  private readonly usages = new Map<number, RelationUsage>();
  private readonly types = new Map<number, string>();
  private transaction: OpenTransaction | null = null;
  private spilled: SpilledRows | null = null;
  /** The newest position that was reached without any change to return, and is not yet reported to the consumer. */
  private passed: Position | null = null;
  /**
   * The newest position that was returned, or that waits in the rereader. While the origin is idle, keepalives may
   * carry this position or an older one.
   */
  private reached: Position;

  constructor(options: Reading['options']) {
    this.options = options;
    this.reached = options.from;
    const { session } = options;
    const query = (sql: string | pg.QueryConfig, values?: unknown[]) =>
      session.short((client) => client.query(sql, values));
    this.catalog = new OriginCatalog({ query } as Querying);
    this.published = new PublicationCheck(session, options);
    this.rereader = new Rereader({
      ...options,
      sql: () => session.own(),
      catalog: this.catalog,
      fallback: options.fallback === undefined ? null : new ReplicaFallback(options.fallback),
      bytesMax: Math.min(chunkBytes, options.transactionBytesMax),
      keysMax: chunkKeys,
      spend: (bytes) => options.stream.spend(bytes),
    });
  }

  [Symbol.dispose](): void {
    this.spilled?.close();
    this.spilled = null;
  }

  async begin(): Promise<void> {
    await this.published.run(monotonicMs());
    await this.catalog.reload();
  }

  async *batches(): AsyncGenerator<LogBatch> {
    const { stream, signal } = this.options;
    const { failed } = this.published;
    const ended = AbortSignal.any([signal, failed]);
    for (;;) {
      if (this.rereader.isFull) yield* this.rereader.drain();
      let message = stream.poll();
      if (message === null && !this.rereader.isEmpty) {
        yield* this.rereader.drain(); // messages that arrive meanwhile share the next re-read query
        continue;
      }
      if (message === null) {
        if (this.passed !== null) yield this.passedBatch();
        this.options.session.closeIfIdle();
        stream.setIdle(this.options.session.isIdle);
        message = await stream.next(ended);
      }
      failed.throwIfAborted();
      if (message === null || signal.aborted) return;
      // On an idle stream, the heartbeats of the origin wake this loop, so the publication is still checked.
      this.published.startIfDue(monotonicMs());
      if (message.kind === 'keepalive') {
        if (this.transaction === null && message.lsn > this.reached) this.passed = message.lsn;
        continue;
      }
      const handled = this.handle(parsePgoutput(message.message));
      const batch = handled instanceof Promise ? await handled : handled;
      if (batch !== null) yield batch;
    }
  }

  /** Returns null if there is nothing to return yet. Waits only if it has to query the origin. */
  private handle(message: PgoutputMessage): LogBatch | null | Promise<LogBatch | null> {
    switch (message.kind) {
      case 'row': {
        const { join } = this.current();
        const usage = this.usages.get(message.relationId);
        if (usage === undefined)
          throw new PgquorumError(
            'invariant_broken',
            `a row of relation ${message.relationId} came before its description`,
          );
        addRow(join, usage, message.tuple);
        if (!join.full) return null;
        return usage.kind === 'schema' ? this.schemaChanged(join.take()) : this.finish(join.take(), null);
      }
      case 'begin':
        this.transaction = {
          join: new TransactionJoin({
            bytesMax: this.options.transactionBytesMax,
            chunkKeys,
            deltas: this.options.deltas === true,
            spill: () => (this.catalog.replicatesSchema ? (this.spilled = new SpilledRows()) : null),
          }),
          hasParts: false,
          xid: message.xid,
          commitLsn: message.commitLsn,
          commitTimeMs: message.commitTimeMs,
        };
        return null;
      case 'commit':
        return this.commit(message.endLsn);
      case 'relation':
        return this.catalog.reloadFor(this.current().xid).then(async () => {
          this.usages.set(message.relation.id, await this.catalog.usageOf(message.relation, this.types));
          return null;
        });
      case 'type':
        this.types.set(message.oid, message.name);
        return null;
      case 'origin':
      case 'ignored':
        return null;
    }
  }

  /** Ends the current batch at a schema change, because rows are never joined across one. */
  private async schemaChanged(joined: Joined): Promise<LogBatch | null> {
    await this.catalog.waitFor(this.current().xid, this.options.signal);
    return this.finish(joined, null);
  }

  private current(): OpenTransaction {
    if (this.transaction === null)
      throw new PgquorumError('invariant_broken', 'a row came outside of a transaction');
    return this.transaction;
  }

  private commit(endLsn: bigint): LogBatch | null {
    const joined = this.current().join.take();
    const isSkipped = isEmpty(joined) && !this.current().hasParts;
    const batch = isSkipped ? null : this.finish(joined, endLsn);
    this.transaction = null;
    this[Symbol.dispose]();
    if (isSkipped) this.passed = endLsn;
    else this.reached = endLsn;
    return batch;
  }

  private finish(joined: Joined, position: Position | null): LogBatch | null {
    const { xid, commitLsn, commitTimeMs } = this.current();
    this.current().hasParts = true;
    if (joined.changes.length + joined.reread.length + joined.rereadConflicts.length > 0) {
      this.options.session.expectUse();
      this.options.stream.setIdle(false);
    }
    this.passed = null; // an older position must not come between the parts of a transaction
    return this.rereader.add({ joined, xid, position, commitLsn, commitTimeMs });
  }

  private passedBatch(): LogBatch {
    const position = this.passed!;
    this.passed = null;
    this.reached = position;
    return {
      origin: this.options.origin,
      changes: [],
      position,
      commitTimeMs: 0,
      commitLsn: position,
      bytes: 0,
    };
  }
}

const isEmpty = (joined: Joined): boolean =>
  joined.changes.length + joined.reread.length + joined.rereadConflicts.length === 0 &&
  joined.gaps.size + joined.unversioned.length + joined.requests.length === 0 &&
  !joined.heartbeat &&
  !joined.tooLarge;

/**
 * If a row cannot be read, records a gap for its collection, so that the readers copy that collection. The other
 * collections continue.
 */
function addRow(join: TransactionJoin, usage: RelationUsage, tuple: Tuple): void {
  try {
    join.add(usage, tuple);
  } catch (cause) {
    if (usage.kind !== 'rows' && usage.kind !== 'versions') throw cause;
    join.miss(usage.table.collection, reasonOf(cause));
  }
}
