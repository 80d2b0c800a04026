/**
 * Keeps the writes of a former lease holder from being acknowledged. Pure.
 *
 * The node that commits a write checks the lease in its transaction. That node may not know yet that the lease has a
 * new holder. So beyond ONE, a majority of all nodes is asked too, after the write has reached its replicas. If they
 * confirm the lease, any next holder gets the lease after that moment, so its reads at QUORUM find the write.
 *
 * In a leased collection, the lease of the shard's writer is checked in the same way. The request need not name that
 * lease: the gateway adds it.
 */
import { notHeldText, type Fence, type Lease } from '../../topology/index.ts';
import type { LeaseReader, LeasesRead, LeaseTimers } from '../../leases/index.ts';
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { monotonicMs } from '../../platform/runtime.ts';

/** A write that is on enough replicas. */
export interface FencedWrite {
  /**
   * In a leased collection: the name of the shard's lease, and the writer generation of the commit. `own` is the lease
   * that replaces the writer lease if the collection gets a replication factor.
   */
  readonly writer?:
    { readonly resource: string; readonly own?: string; readonly generation: number | undefined } | undefined;
  /** The nodes that have the write. */
  readonly acks: readonly string[];
}

/** If a lease was confirmed within this time, it is not checked before a write. */
const trustedMs = 500;
const rememberedMax = 10_000;

export class Fencing {
  readonly #reader: LeaseReader;
  readonly #timers: Pick<LeaseTimers, 'now'>;
  /** The epoch that was last read for each lease, and when, by resource. */
  readonly #confirmed = new Map<string, { readonly epoch: number; readonly atMs: number }>();

  constructor(reader: LeaseReader, timers: Pick<LeaseTimers, 'now'> = { now: monotonicMs }) {
    this.#reader = reader;
    this.#timers = timers;
  }

  /**
   * Called before anything is written. Throws `fenced` if the lease is no longer held. Safety does not depend on this
   * check. It only avoids committing writes that `confirmLeases` would refuse.
   */
  async checkLease(fence: Fence): Promise<void> {
    const known = this.#confirmed.get(fence.resource);
    if (known?.epoch === fence.epoch && this.#timers.now() < known.atMs + trustedMs) return;
    const lease = (await this.#read(fence, [])).get(fence.resource);
    if (lease?.epoch !== fence.epoch) throw fenced(fence, lease, 'nothing was written');
  }

  /** Called after the replication. Returns for each write why it must not be acknowledged, or null. */
  async confirmLeases(
    fence: Fence | undefined,
    writes: readonly FencedWrite[],
  ): Promise<(PgquorumError | null)[]> {
    let leases: LeasesRead;
    try {
      leases = await this.#read(
        fence,
        writes.flatMap(({ writer }) =>
          writer === undefined ? [] : [writer.resource, writer.own ?? writer.resource],
        ),
      );
    } catch (cause) {
      if (!isPgquorumError(cause)) throw cause;
      const detail = `the write is committed, but its lease could not be confirmed: ${cause.detail}`;
      return writes.map(() => new PgquorumError('write_outcome_unknown', detail, { cause }));
    }
    if (fence !== undefined && leases.get(fence.resource)?.epoch !== fence.epoch) {
      const error = fenced(fence, leases.get(fence.resource), 'the write was committed before, and is kept');
      return writes.map(() => error);
    }
    return writes.map((write) => (isOnWriter(write, leases) ? null : writerChanged()));
  }

  async #read(fence: Fence | undefined, others: readonly string[]): Promise<LeasesRead> {
    if (fence === undefined) return this.#reader.read(others);
    const { resource } = fence;
    const atMs = this.#timers.now();
    const leases = await this.#reader.read([resource, ...others]);
    if (this.#confirmed.size >= rememberedMax) this.#confirmed.clear();
    this.#confirmed.set(resource, { epoch: leases.get(resource)?.epoch ?? 0, atMs });
    return leases;
  }
}

/**
 * Whether the current writer of the shard has the write. A write that this request has committed must belong to the
 * current writer generation. A repeated request has no generation, so the writer must be among the nodes that have
 * acknowledged it.
 */
function isOnWriter({ writer, acks }: FencedWrite, leases: LeasesRead): boolean {
  if (writer === undefined) return true;
  const lease = leases.get(writer.own ?? writer.resource) ?? leases.get(writer.resource);
  if (lease === undefined) return false;
  return writer.generation === undefined
    ? acks.includes(lease.holder)
    : lease.generation?.epoch === writer.generation;
}

const fenced = (fence: Fence, lease: Lease | undefined, outcome: string): PgquorumError =>
  new PgquorumError('fenced', `${notHeldText(fence, lease)}; ${outcome}`);

const writerChanged = (): PgquorumError =>
  new PgquorumError(
    'write_outcome_unknown',
    'another node took over the shard while the write was on its way; the write is either in the row, or in a ' +
      'conflict record',
  );
