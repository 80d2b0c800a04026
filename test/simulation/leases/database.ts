/**
 * A model of the database of one node, as migrations/000012_leases.sql and leases/network.pg.ts use it. It has the
 * tables, the advisory locks of sessions, and the advisory lock that orders fenced commits and changes of holder. The
 * code calls that last lock the "turn".
 */
import { lastNodeChange, noTopology, presentNodes, type Topology } from '#core/topology/topology.ts';
import { blank, Disk } from '#core/raft/core/simulation/disk.testing.ts';
import type { Fence } from '#core/topology/lease-names.ts';
import type { LeaseQuery, Report } from '#core/leases/port.ts';
import { noLeases, type LeaseState, type SessionState } from '#core/topology/lease-state.ts';
import type { Member } from './member.ts';
import type { World } from './world.ts';

/** The server's end of a connection. */
export interface Backend {
  /** The id of the lease session whose advisory lock this backend holds exclusively. */
  holds: string | null;
  /** The ids of the lease sessions whose locks this backend holds in shared mode, once for each acquisition. */
  readonly shares: string[];
  end(options: { readonly isReported: boolean }): void;
}

/** The nodes to which the lease code keeps connections: all that are not lost. */
export const leaseNodes = (topology: Topology) =>
  presentNodes(topology).filter(({ change }) => change !== 'lost');

const backupsMax = 12;

export class Database {
  readonly name: string;
  readonly number: number;
  disk = new Disk(blank);
  topology = noTopology;
  leases = noLeases;
  leader: number | null = null;
  isCurrent = false;
  isUp = true;
  /** The server has restarted since its Raft member last took part in the group, so it may have lost writes. */
  mayHaveLost = false;
  /** The database was restored from a backup, and its Raft member has not taken part in the group since. */
  isRestored = false;
  /** The server is down for longer than the other Raft members wait for it. */
  isAway = false;
  member: Member | undefined;
  /** Until this time, the Raft member of this node writes nothing to the tables. */
  stalledUntilMs = 0;
  readonly backends = new Set<Backend>();
  readonly #world: World;
  readonly #backups: ({ readonly written: Disk['written'] } & Pick<Database, 'topology' | 'leases'>)[] = [];
  /** Counts the stops of the server. A stop aborts all open transactions. */
  #stops = 0;
  #sharingTurn = 0;
  #wantsTurn: (() => void) | undefined;
  #behindTurn: (() => void)[] = [];

  constructor(world: World, name: string, number: number) {
    this.#world = world;
    this.name = name;
    this.number = number;
  }

  report({ resources, session }: LeaseQuery, topologyIndex: number): Report {
    const { topology, leases } = this;
    return {
      member: this.number,
      index: leases.index,
      isCurrent: this.isCurrent,
      leader: this.leader,
      leases: resources.flatMap((resource) => leases.leases.get(resource) ?? []),
      session: leases.sessions.get(session ?? '') ?? null,
      topology:
        topology.index > topologyIndex
          ? { index: topology.index, nodes: leaseNodes(topology), changed: lastNodeChange(topology) }
          : null,
    };
  }

  hold(backend: Backend, session: string): boolean {
    if ([...this.backends].some(({ holds, shares }) => holds === session || shares.includes(session)))
      return false;
    backend.holds = session;
    return true;
  }

  seize(backend: Backend, own: string): SessionState[] {
    const held = new Set([own, ...[...this.backends].map(({ holds }) => holds)]);
    const free = [...this.leases.sessions.values()].filter(({ id }) => !held.has(id));
    backend.shares.push(...free.map(({ id }) => id));
    return free;
  }

  storeTopology(topology: Topology): void {
    if (topology.index > this.topology.index) this.topology = topology;
  }

  /**
   * Stores a new state of the leases. If that ends a lease, it first waits for the advisory lock that commits share.
   */
  storeLeases(state: LeaseState, done: () => void): void {
    if (state.index <= this.leases.index) return done();
    const store = (): void => {
      this.leases = state;
      done();
    };
    const ends = [...this.leases.leases.values()].some(
      ({ resource, epoch }) => state.leases.get(resource)?.epoch !== epoch,
    );
    if (ends) this.takeTurn(store);
    else store();
  }

  /**
   * Runs a transaction that calls pgquorum.fence, and stays open for `openMs`. A real change of holder waits up to one
   * second for running commits. Commits in this model are always faster than that.
   */
  transact(fence: Fence, openMs: number, ended: (isCommitted: boolean) => void): void {
    const { time, random, laws } = this.#world;
    const stops = this.#stops;
    const later = (ms: number, work: () => void) => time.after(ms, () => stops === this.#stops && work());
    const passes = (): boolean =>
      this.isCurrent && this.leases.leases.get(fence.resource)?.epoch === fence.epoch;
    const commit = (): void => {
      if (this.#wantsTurn !== undefined) return void this.#behindTurn.push(commit);
      if (!passes()) return ended(false);
      this.#sharingTurn += 1;
      later(random.between(1, random.chance(20) ? 200 : 10), () => {
        laws.committed(this, fence);
        ended(true);
        this.#sharingTurn -= 1;
        this.#passTurn();
      });
    };
    if (passes()) later(openMs, commit);
    else ended(false);
  }

  takeTurn(work: () => void): void {
    this.#wantsTurn = work;
    this.#passTurn();
  }

  /** Releases the member's advisory lock, or cancels its wait for the lock. Commits that were queued then continue. */
  leaveTurn(): void {
    this.#wantsTurn = undefined;
    for (const commit of this.#behindTurn.splice(0)) commit();
  }

  stop({ isReported }: { readonly isReported: boolean }): void {
    this.isUp = false;
    this.isCurrent = false;
    this.mayHaveLost = true;
    this.#stops += 1;
    this.#sharingTurn = 0;
    this.#behindTurn = [];
    this.member?.stop();
    this.disk.crash();
    for (const backend of this.backends) backend.end({ isReported });
  }

  backUp(): void {
    if (!this.isCurrent) return;
    this.#backups.push({ written: this.disk.written, topology: this.topology, leases: this.leases });
    if (this.#backups.length > backupsMax) this.#backups.shift();
  }

  /**
   * Restores the backup that is `count` backups old, or the oldest one. A failover to a standby is modeled as a restore
   * of the newest backup.
   */
  restore(count: number): void {
    const [backup] = this.#backups.splice(-count);
    if (backup === undefined) return;
    if (backup.leases.index < this.leases.index) this.#world.note('restore that loses leases', this.name);
    this.isRestored = true;
    this.disk = new Disk(backup.written);
    this.topology = backup.topology;
    this.leases = backup.leases;
  }

  #passTurn(): void {
    const work = this.#wantsTurn;
    if (work === undefined || this.#sharingTurn > 0) return;
    this.#wantsTurn = undefined;
    work();
    this.leaveTurn();
  }
}
