/**
 * The replicator of one node: its Raft member, as control/member.pg.ts and control/machine.pg.ts run it, and the loop
 * of leases/own.pg.ts. The tables may lag further behind the log than they do in Postgres.
 */
import { membersOf } from '#core/raft/core/membership.ts';
import { eraOf, placeOf, type Entry, type Snapshot } from '#core/raft/core/message.ts';
import { Raft } from '#core/raft/core/raft.ts';
import { Recovery, type Envelope } from '#core/raft/core/recovery.ts';
import { raftDefaults } from '#core/raft/core/settings.ts';
import { inNewEra, nextMachineState, type Proposal } from '#core/topology/machine-state.ts';
import { fromSnapshot, snapshotOf } from '#core/topology/snapshot.ts';
import { isKnownWidely, leaseVoters, noTopology } from '#core/topology/topology.ts';
import { nextVoteNote, nextVoterStep } from '#core/topology/voters.ts';
import { noLeases } from '#core/topology/lease-state.ts';
import { LeaseStore } from '#core/leases/store.ts';
import type { Database } from './database.ts';
import { unlessUnavailable } from './network.ts';
import type { Process } from './time.ts';
import type { World } from './world.ts';

const tickMs = 100;
export const resumeAfterMs = 30_000;
const settings = { ...raftDefaults, electionTicks: 5 };

export class Member {
  readonly #world: World;
  readonly #database: Database;
  readonly #process: Process;
  #raft!: Raft;
  #recovery!: Recovery;
  #applied: Omit<Snapshot, 'data'>;
  #state = { topology: noTopology, leases: noLeases };
  /** What is still to be written to the tables, in order. */
  readonly #writes: ((done: () => void) => void)[] = [];
  readonly #heardAtMs = new Map<number, number>();
  /** The Raft read index. The node counts as current once it has applied the log up to this index. */
  #currentAt = Infinity;
  #ticks = 0;
  /**
   * Since when this recovering member has had answers from a majority. After `resumeAfterMs` it resumes without the
   * missing answers.
   */
  #majoritySinceMs: number | undefined;

  constructor(world: World, database: Database) {
    this.#world = world;
    this.#database = database;
    this.#process = world.newProcess(`replicator of ${database.name}`);
    this.#applied = database.disk.written.snapshot;
    if (this.#applied.index > 0) this.#restore(database.disk.written.snapshot);
    this.#begin();
    world.time.after(world.random.below(tickMs), () => this.#tick());
    this.#process.start(() => this.#endGoneLeases());
  }

  get voters(): readonly number[] {
    return this.#raft.membership.voters;
  }

  get isLeader(): boolean {
    return this.#raft.softState.role === 'leader';
  }

  stop(): void {
    this.#world.kill(this.#process, { isReported: true });
    this.#database.member = undefined;
    this.#database.leaveTurn();
  }

  propose(proposal: Proposal): void {
    if (this.#recovery.isWaiting) return;
    this.#raft.propose(Buffer.from(JSON.stringify(proposal)));
    this.#settle();
  }

  receive(envelope: Envelope): void {
    this.#heardAtMs.set(envelope.from, this.#world.time.nowMs);
    this.#recovery.receive(envelope, this.#raft);
    this.#settle();
  }

  #begin(): void {
    const { random } = this.#world;
    const { number: id, disk, mayHaveLost } = this.#database;
    this.#raft = new Raft({
      id,
      settings,
      stored: disk.stored(),
      latestSnapshot: () => this.#snapshot(),
      chooseElectionTicks: (ticks) => ticks + random.below(ticks),
    });
    const chance = (): number => random.next() / 2 ** 32;
    this.#recovery = new Recovery({ id, starts: disk.written.starts, mayHaveLost, chance });
  }

  #tick(): void {
    if (this.#process.isDead) return;
    const raft = this.#raft;
    this.#world.time.after(tickMs, () => this.#tick());
    this.#ticks += 1;
    if (this.#recovery.isWaiting) this.#recovery.ask(raft);
    else {
      raft.tick();
      if (!this.#database.isCurrent) raft.readIndex(`${this.#process.name} ${this.#ticks}`);
      if (this.isLeader && this.#ticks % settings.electionTicks === 0) this.#lead();
    }
    this.#settle();
  }

  #lead(): void {
    const raft = this.#raft;
    for (const id of membersOf(raft.membership)) raft.reportSnapshot(id, false);
    const isCaughtUp = (id: number): boolean =>
      id === raft.id ||
      (this.#world.time.nowMs - (this.#heardAtMs.get(id) ?? -Infinity) < settings.electionTicks * tickMs &&
        (raft.followers.get(id)?.matched ?? -1) >= raft.applied);
    this.#noteVotes();
    const step = nextVoterStep(this.#state.topology, raft.membership, isCaughtUp);
    if (step === null) return;
    const { kind, member: node } = step;
    if (node === raft.id) raft.transferLeader(this.voters.find((id) => id !== node && isCaughtUp(id))!);
    else raft.proposeMembership({ way: 'single', steps: [{ kind, node }], context: new Uint8Array() });
  }

  #noteVotes(): void {
    const world = this.#world;
    const { topology } = this.#state;
    const command = nextVoteNote(topology, this.voters);
    if (command === null) return;
    const { mayChangeVoters = isKnownWidely } = world.mistake;
    const id = `${this.#process.name} ${this.#ticks}`;
    const having: number[] = [];
    let isProposed = false;
    for (const { name, member } of leaseVoters(topology))
      this.#process.start(async () => {
        await world.ask<void>(this.#process, name, (answer) =>
          answer(world.named(name).storeTopology(topology)),
        );
        having.push(member);
        if (isProposed || !mayChangeVoters(topology, having)) return;
        isProposed = true;
        this.propose({ id, by: 'leader', at: '', command });
      });
  }

  #settle(): void {
    const database = this.#database;
    const { disk } = database;
    if (this.#recovery.isWaiting) {
      disk.writeStarts(this.#recovery.starts);
      this.#world.post(this.#recovery.take([]));
      const { nowMs } = this.#world.time;
      const resumed = this.#recovery.resumed(this.#raft);
      this.#majoritySinceMs = resumed && (this.#majoritySinceMs ?? nowMs);
      const isDue =
        nowMs >= (this.#majoritySinceMs ?? Infinity) + resumeAfterMs && !this.#recovery.isContradicted;
      const recovered = this.#recovery.recovered(this.#raft) ?? (isDue ? resumed : undefined);
      if (recovered === undefined) return;
      disk.recover(recovered);
      database.mayHaveLost = false;
      database.isRestored = false;
      this.#begin();
    }
    const raft = this.#raft;
    while (raft.hasReady() || this.#recovery.hasOutgoing()) {
      const ready = raft.ready();
      disk.write(ready);
      disk.writeStarts(this.#recovery.starts);
      this.#world.post(this.#recovery.take(ready.messages));
      if (ready.snapshot !== undefined) this.#restore(ready.snapshot);
      for (const entry of ready.committed) this.#apply(entry);
      for (const { request, index } of ready.reads)
        if (request.startsWith(`${this.#process.name} `)) this.#currentAt = Math.min(this.#currentAt, index);
      raft.advance();
    }
    database.leader = raft.softState.leader ?? null;
    if (this.#applied.index >= this.#currentAt) {
      this.#currentAt = Infinity;
      this.#write((done) => {
        database.isCurrent = true;
        done();
      });
    }
    if (this.#applied.index >= disk.written.snapshot.index + this.#world.snapshotEvery) {
      disk.compact(this.#snapshot(), this.#applied.index);
      raft.compact(this.#applied.index);
    }
  }

  #apply(entry: Entry): void {
    const { index, term } = entry;
    const membership =
      entry.kind === 'membership' ? this.#raft.applyMembership(entry.change) : this.#applied.membership;
    const leaps = eraOf(term) - eraOf(this.#applied.term);
    this.#applied = { index, term, membership };
    if (leaps > 0) {
      this.#state = inNewEra(this.#state, placeOf(entry), leaps);
      this.#world.laws.applied(placeOf(entry), this.#state, { endsAll: true });
      this.#store();
    }
    if (entry.kind !== 'data' || entry.data.length === 0) return;
    const proposal = JSON.parse(Buffer.from(entry.data).toString()) as Proposal;
    this.#state = nextMachineState(this.#state, proposal, placeOf(entry));
    this.#world.laws.applied(placeOf(entry), this.#state);
    this.#store();
  }

  #snapshot(): Snapshot {
    return { ...this.#applied, data: snapshotOf(this.#state.topology, this.#state.leases) };
  }

  #restore(snapshot: Snapshot): void {
    this.#applied = snapshot;
    this.#state = fromSnapshot(snapshot.data);
    this.#store();
  }

  #store(): void {
    const { topology, leases } = this.#state;
    const database = this.#database;
    if (topology.index <= database.topology.index && leases.index <= database.leases.index) return;
    this.#write((done) => {
      database.storeTopology(topology);
      database.storeLeases(leases, done);
    });
  }

  #write(write: (done: () => void) => void): void {
    if (this.#writes.push(write) === 1) this.#writeNext();
  }

  #writeNext(): void {
    const { time, random } = this.#world;
    const lagMs = random.between(1, random.chance(5) ? 100 : 5);
    time.at(Math.max(time.nowMs, this.#database.stalledUntilMs) + lagMs, () => {
      if (this.#process.isDead) return;
      this.#writes[0]!(() => {
        this.#writes.shift();
        if (this.#writes.length > 0) this.#writeNext();
      });
    });
  }

  async #endGoneLeases(): Promise<never> {
    const world = this.#world;
    const network = {
      ...world.networkOf(this.#process),
      // A replicator always knows the current nodes, even while it uses no leases.
      get seeds() {
        return world.nodes.map(({ name }) => name);
      },
    };
    const store = new LeaseStore(network, { holder: this.#database.name, isOwn: true });
    for (;;) {
      await this.#process.pause(1000);
      if (this.isLeader && this.#database.leases.sessions.size > 0) await unlessUnavailable(store.endGone());
    }
  }
}
