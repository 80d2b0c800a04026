/** What must be true of leases in every history. The message of a failure begins with the name of the law. */
import { isDeepStrictEqual } from 'node:util';
import { leaseVoters, noTopology, type Topology } from '#core/topology/topology.ts';
import type { Fence } from '#core/topology/lease-names.ts';
import { noLeases, type Lease, type LeaseState } from '#core/topology/lease-state.ts';
import type { WriterLease } from '#core/leases/store.ts';
import type { Database } from './database.ts';
import { answerWithinMs } from './network.ts';
import type { Process } from './time.ts';
import type { World } from './world.ts';

export type Law =
  /** Fenced: no write is acknowledged that began after the next holder was granted. */
  | 'fenced'
  /** An acknowledged write was on a majority of its replicas before the next holder was granted. */
  | 'handed on'
  /** A read that begins after a grant does not return an earlier holder. */
  | 'fresh reads'
  /** No transaction commits with an epoch on a node that has already ended that epoch. */
  | 'turn'
  /** All nodes decide the same. The epochs of a resource increase, and each epoch has one holder. */
  | 'epochs'
  /** A holder notices in time that its lease has ended. */
  | 'belief'
  /** A live holder that reaches a majority of the nodes keeps its leases. */
  | 'kept'
  /** After the faults, every call returns, a waiter gets the lease, and no lease stays with a dead process. */
  | 'progress';

export interface Write extends Fence {
  readonly replicas: readonly string[];
  readonly stored: Set<string>;
  readonly beganLate: boolean;
  wasSpreadInTime: boolean;
}

interface Session {
  readonly process: Process;
  readonly begunAtMs: number;
  /** A server has released one of the advisory locks of this session before the TTL was over. */
  hasLostLock: boolean;
}

interface Belief {
  readonly process: Process;
  readonly lease: WriterLease;
  readonly ttlMs: number;
}

export const sessionTtlMsMax = 2000;
/**
 * After a fault, a process may need this long to get its session lock again. It must notice the loss, and the lock of
 * its old connection must expire.
 */
const recoveredWithinMs = answerWithinMs + sessionTtlMsMax;

export class Laws {
  /** The newest state that any Raft member has applied. */
  decided = { index: 0, topology: noTopology, leases: noLeases };
  readonly #world: World;
  readonly #states = new Map<number, LeaseState>();
  readonly #holders = new Map<number, Map<string, string>>();
  /** Maps each resource to the highest epoch whose grant a holder has received. */
  readonly #granted = new Map<string, number>();
  readonly #sessions = new Map<string, Session>();
  #beliefs: Belief[] = [];
  /**
   * For each process and node, the time until which the process may lack its session lock on that node. The key null
   * stands for processes that start later.
   */
  readonly #troubles = new Map<Process | null, Map<string, number>>();
  /** For each process: a fault excuses the loss of its sessions that began before this time. */
  readonly #excusedUntilMs = new Map<Process | null, number>();
  #haveNodesChanged = false;

  constructor(world: World) {
    this.#world = world;
  }

  require(law: Law, holds: boolean, otherwise: string): void {
    const { time } = this.#world;
    if (!holds) time.fail(new Error(`${law}: ${otherwise}, at ${Math.round(time.nowMs)} ms`));
  }

  newSession(process: Process): string {
    const id = `${this.#sessions.size} of ${process.name}`;
    this.#sessions.set(id, { process, begunAtMs: this.#world.time.nowMs, hasLostLock: false });
    return id;
  }

  lockTakenAway(session: string): void {
    this.#sessions.get(session)!.hasLostLock = true;
  }

  /** Records that a fault disturbs the connection between the process and this node for `forMs`. */
  trouble(process: Process | null, node: string, forMs: number): void {
    const { nowMs } = this.#world.time;
    const troubles = this.#troubles.get(process) ?? new Map<string, number>();
    this.#troubles.set(process, troubles);
    troubles.set(node, Math.max(troubles.get(node) ?? 0, nowMs + forMs + recoveredWithinMs));
    // Count only the voters that are not joining or leaving, because the voters may change during the fault.
    const { topology } = this.decided;
    const lasting = leaseVoters(topology).filter(({ change }) => change === null);
    const half = Math.ceil(lasting.length / 2);
    const untilMs = [...troubles.values()].toSorted((a, b) => b - a)[half - 1] ?? 0;
    if (untilMs > nowMs) this.#excusedUntilMs.set(process, untilMs);
  }

  /** Records that the current faults of the nodes also affect a new process. */
  inherit(process: Process): void {
    this.#troubles.set(process, new Map(this.#troubles.get(null)));
    this.#excusedUntilMs.set(process, this.#excusedUntilMs.get(null) ?? -1);
  }

  applied(
    index: number,
    { topology, leases }: { topology: Topology; leases: LeaseState },
    { endsAll = false } = {},
  ): void {
    const known = this.#states.get(index);
    if (known !== undefined)
      return this.require(
        'epochs',
        isDeepStrictEqual(known, leases),
        `two nodes differ after entry ${index}`,
      );
    this.#states.set(index, leases);
    const before = this.decided;
    this.decided = { index, topology, leases };
    this.#haveNodesChanged ||=
      before.index > 0 && leaseVoters(before.topology).length !== leaseVoters(topology).length;
    if (endsAll) return this.#world.note('new era', String(index));
    for (const lease of leases.leases.values()) {
      const { resource, epoch, holder, session } = lease;
      const old = before.leases.leases.get(resource);
      if (old?.epoch === epoch && old.session !== session) this.#world.note('adoption', resource);
      if (old?.epoch === epoch) continue;
      this.require('epochs', epoch > before.index, `${holder} gets ${resource} with the old epoch ${epoch}`);
      this.#holders.set(epoch, (this.#holders.get(epoch) ?? new Map<string, string>()).set(resource, holder));
    }
    for (const lease of before.leases.leases.values())
      if (!leases.sessions.has(lease.session)) this.#endedWithSession(lease);
  }

  /** Called when a holder receives the grant of a lease. */
  granted({ resource, epoch }: Fence, holder: string): void {
    this.#world.note('grant', `${resource} ${epoch} to ${holder}`);
    const decided = this.#holders.get(epoch)?.get(resource);
    this.require('epochs', decided === holder, `${holder} is given epoch ${epoch}, which is of ${decided}`);
    if (epoch <= (this.#granted.get(resource) ?? 0)) return;
    this.#granted.set(resource, epoch);
    this.#beliefs = this.#beliefs.filter((belief) => {
      const isOver = belief.lease.resource === resource && Number(belief.lease.epoch) < epoch;
      if (isOver && !belief.lease.signal.aborted) this.#mustLearn(belief);
      return !isOver;
    });
  }

  believes(belief: Belief): void {
    this.#beliefs.push(belief);
  }

  /** Whether a later holder has already received the grant of this lease. */
  isLate({ resource, epoch }: Fence): boolean {
    return (this.#granted.get(resource) ?? 0) > epoch;
  }

  begin(fence: Fence, replicas: readonly string[]): Write {
    const beganLate = this.isLate(fence);
    if (beganLate) this.#world.note('write of an earlier holder');
    return { ...fence, replicas, stored: new Set(), beganLate, wasSpreadInTime: false };
  }

  stored(write: Write, node: string): void {
    write.stored.add(node);
    write.wasSpreadInTime ||= write.stored.size * 2 > write.replicas.length && !this.isLate(write);
  }

  acknowledged({ resource, epoch, beganLate, wasSpreadInTime }: Write): void {
    this.#world.note('acknowledged write');
    const what = `a write under epoch ${epoch} of ${resource} is acknowledged`;
    this.require('fenced', !beganLate, `${what}, and began after the next grant`);
    this.require('handed on', wasSpreadInTime, `${what}, and reached its replicas after the next grant`);
  }

  committed({ name, leases }: Database, { resource, epoch }: Fence): void {
    const isHeld = leases.leases.get(resource)?.epoch === epoch;
    this.require('turn', isHeld, `${name} commits under epoch ${epoch} of ${resource}, which it has ended`);
  }

  /**
   * Checks a lease that has ended with its session. If the servers have released its locks only after the TTL, the
   * holder must already have noticed the loss. This is guaranteed only if the set of voters has not changed.
   */
  #endedWithSession({ resource, epoch, session }: Lease): void {
    const { process, begunAtMs, hasLostLock } = this.#sessions.get(session)!;
    this.#world.note(
      process.isDead ? 'takeover from a dead process' : 'takeover from a living process',
      session,
    );
    const isExcused = process.isDead || begunAtMs <= (this.#excusedUntilMs.get(process) ?? -1);
    this.require(
      'kept',
      isExcused,
      `session ${session} loses ${resource}, and has always reached most nodes`,
    );
    const { lease } =
      this.#beliefs.find(
        (belief) => belief.lease.resource === resource && belief.lease.epoch === `${epoch}`,
      ) ?? {};
    if (lease === undefined || hasLostLock || this.#haveNodesChanged) return;
    process.run(() => {
      this.#world.note('loss by the TTL', session);
      this.require('belief', !lease.isHeld, `session ${session} has expired, and believes in ${resource}`);
    });
  }

  /**
   * Checks that a holder notices the end of its lease at most one TTL after the next grant, however the lease has
   * ended. If most nodes answer slowly or not at all, the holder may need three TTLs.
   */
  #mustLearn({ process, lease, ttlMs }: Belief): void {
    const { time } = this.#world;
    const grantedAtMs = time.nowMs;
    const check = (ttls: number): void => {
      const isExcused = ttls === 1 && (this.#excusedUntilMs.get(process) ?? 0) >= grantedAtMs;
      const what = `${process.name} believes in epoch ${lease.epoch}, ${ttls} TTLs after the next grant`;
      if (!isExcused) this.require('belief', !lease.isHeld, what);
    };
    this.#world.note('grant while an earlier holder believes', process.name);
    for (const ttls of [1, 3]) process.timers.after(ttls * ttlMs, () => check(ttls));
  }
}
