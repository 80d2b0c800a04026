/**
 * The Raft member of one node. It applies the log to the node's tables (machine.pg.ts), forwards the proposals that
 * processes make at this node, and reports who leads. As the leader it also keeps the voters in step with the topology
 * (voters.ts), and watches the other nodes (watcher.ts).
 *
 * The caller holds the node's lock `control`. The lock only chooses the process that runs the member. If two processes
 * run it anyway, the Raft storage refuses the writes of the earlier process (raft/storage.pg.ts).
 */
import type pg from 'pg';
import type { NodeAddress, Settings } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { pauseTogether, type Schedule } from '../../platform/loops.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { monotonicMs, pause, random, randomId, wallClockText } from '../../platform/runtime.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import type { RaftNodeSettings } from '../../raft/raft-node-settings.ts';

import { RaftNode, type Waiting } from '../../raft/raft-node.ts';
import { lineageSql, PostgresRaftStorage, type RaftMemory } from '../../raft/storage.pg.ts';
import { PostgresMailbox } from '../../raft/mailbox.pg.ts';
import { ControlConnections } from './connections.pg.ts';
import { isLeaseCommand, decideLeases } from '../lease-state.ts';
import { isCurrent, noteCurrent, leaseCounts } from './lease-tables.pg.ts';
import { decisionsIndex } from './transaction-tables.pg.ts';
import { isTransactionCommand, TransactionDecisions, type TransactionCommand } from '../transaction-state.ts';
import { ControlMachine } from './machine.pg.ts';
import type { Proposal } from '../machine-state.ts';
import type { WaitsFor } from '../member-status.ts';
import {
  type Era,
  eraSetting,
  isKnownWidely,
  leaseVoters,
  type Topology,
  type TopologyNode,
  presentNodes,
  nodeNamed,
} from '../topology.ts';
import { type Command, decide } from '../decide.ts';
import { proposalChannel, readMemberStatus, readTopology, storeTopology } from './tables.pg.ts';
import { nextVoteNote, nextVoterStep } from '../voters.ts';
import { Watcher, type WatchOptions } from './watcher.ts';
import {
  cannotWrite,
  requireWritable,
  unwritableSql,
  type Unwritable,
} from '../../postgres/unwritable.pg.ts';
import { spreadTimeoutMs } from '../../postgres/timeouts.ts';
import type { LentConnection } from '../../postgres/status-session.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { commandOf, requireProposable } from '../cluster-version.ts';

/**
 * NOTIFY wakes the member for each proposal. This interval only limits how late the member notices that its database no
 * longer answers.
 */
const pollEveryMs = 2000;

/** After an operator asks a member to resume, it still waits this long for the other voters. */
const askedResumeAfterMs = 1000;

/** After this time without a decision, the connections of a member only carry heartbeats. */
const idleAfterMs = 5000;
/** A status query that borrows a Raft connection (`lend`) may take this fraction of the heartbeat interval. */
const lentShare = 0.2;

/** The settings of a Raft member. */
export interface ControlSettings extends Omit<RaftNodeSettings, 'requestTimeoutMs' | 'snapshotBytes'> {
  /**
   * After a restart of its server, a member waits this long for the missing voters, and then resumes without their
   * answers (raft/core/recovery.ts). If unset or 0, an operator decides.
   */
  readonly resumeAfterMs?: number;
}

export interface MemberOptions {
  readonly node: NodeAddress;
  readonly connections: ControlConnections;
  readonly settings: ControlSettings;
  /**
   * Remembers the last Raft write. If unset, the member cannot prove after a server start that its database has lost
   * nothing, and must ask the other voters.
   */
  readonly memory?: RaftMemory;
  /**
   * If unset, the member does not watch the liveness of other nodes. A stand-in (stand-ins.pg.ts) leaves it unset,
   * because it runs only for one decision.
   */
  readonly watch?: WatchOptions;
  /** The member stops when its node cannot write, except for the reason given here. */
  readonly endures?: Unwritable;
  readonly logger?: Logger;
}

const takeProposalsSql = `with taken as (delete from pgquorum.proposal returning body, expires_at)
  select ${unwritableSql} as unwritable, t.index, r.epoch,
    array(select p.body from taken p where p.expires_at > clock_timestamp()) as proposals
  from pgquorum.topology t, pgquorum.raft r`;

/**
 * Stores the term, the leader and the voters, and emits an event if the member has learned of a new leader. A member
 * that replays its log after a start sees old voters again, which must not replace newer ones. A witness stores no
 * events, because nobody would read or delete them.
 */
const reportSql = `with reported as (
    update pgquorum.topology t set term = greatest(t.term, $1), leader = case when t.term <= $1 then $3::integer end,
      applied = greatest(t.applied, $2),
      voters = case when t.applied <= $2 then $4 else t.voters end,
      learners = case when t.applied <= $2 then $5 else t.learners end,
      leader_since = case when (t.term, t.leader) = ($1, $3) then t.leader_since else clock_timestamp() end
  )
  insert into pgquorum.event (type, body) select 'leader', jsonb_build_object('leader', $6::text, 'term', $1::bigint)
  from pgquorum.topology t where $6::text is not null and (t.term, t.leader) is distinct from ($1, $3)
    and exists (select from pgquorum.node)`;

/**
 * Returns whether an operator has asked the member to resume, and whether its database has lost writes. $1 is true if
 * another member knows of lost writes. The statement stores that fact, because the other member may forget it. A node
 * number other than $2 also means lost writes: the node has detected the loss by itself (identity/identity.ts).
 */
const waitingSql = `update pgquorum.raft r set lineage = case when not $1 then r.lineage end
  returning r.resume_asked is not distinct from pg_postmaster_start_time() as "isAsked",
    r.lineage is distinct from ${lineageSql} or exists (select from pgquorum.node n where n.number <> $2) as "hasLost"`;

/** The member reads this from the tables of its node when it starts. */
interface Found {
  readonly cluster: string;
  readonly member: number;
  readonly stored: Topology;
  readonly leaseIndex: number;
  readonly transactionIndex: number;
}

export class ControlMember {
  readonly raft: RaftNode<ControlMachine>;
  /** Resolves when the member has stopped. Rejects if it stopped because of an error. */
  ended: Promise<void> = Promise.resolve();
  readonly #options: MemberOptions;
  readonly #cluster: string;
  readonly #client: pg.Client;
  readonly #watcher: Watcher | undefined;
  readonly #storage: PostgresRaftStorage;
  readonly #stopping = new AbortController();
  #failure: Error | undefined;
  #hint = new AbortController();
  /**
   * The topology in the node's tables, which may be newer than the topology in the member's Raft log. A member that was
   * away finds the address of a new leader in this topology.
   */
  #stored: Topology;
  #reported = '';
  #isStepping = false;
  #lastApplied = { index: -1, seenAtMs: 0 };

  private constructor(
    options: MemberOptions,
    client: pg.Client,
    { cluster, stored, leaseIndex, transactionIndex, member }: Found,
  ) {
    this.#cluster = cluster;
    this.#options = options;
    this.#client = client;
    this.#stored = stored;
    this.#storage = new PostgresRaftStorage({ client }, member, options.memory);
    const { connections, settings, watch, logger } = options;
    const addressOf = (id: number): NodeAddress | undefined => {
      const node = this.#topology.nodes.get(String(id));
      return node === undefined || node.removed ? undefined : connections.addressOf(node);
    };
    this.raft = new RaftNode({
      id: member,
      stateMachine: new ControlMachine(client, {
        topology: stored.index,
        leases: leaseIndex,
        transactions: transactionIndex,
      }),
      storage: this.#storage,
      transport: new PostgresMailbox({
        member,
        members: () => presentNodes(this.#topology).map((node) => node.member),
        connections: {
          on: async (id) => {
            const address = addressOf(id);
            return id === member ? client : address && connections.on(address);
          },
          drop: async (id) => {
            const address = addressOf(id);
            if (id !== member && address !== undefined) await connections.close(address.name);
          },
        },
        everyMs: settings.heartbeatIntervalMs,
      }),
      settings,
      travelMs: () => this.#travelMs(addressOf),
      onChange: () => this.#hint.abort(),
      onAnswer: (id) => this.#watcher?.answered(id),
      onFailure: (cause) => this.#end(cause),
    });
    this.#watcher =
      watch &&
      new Watcher({
        ...settings,
        ...watch,
        raft: this.raft,
        topology: () => this.#topology,
        propose: (command) => this.#proposeAsLeader(command),
        logger,
      });
  }

  static async start(options: MemberOptions): Promise<ControlMember> {
    const { node, connections } = options;
    const client = await connections.on(node);
    const [status, stored, { index: leaseIndex }, transactionIndex] = await awaitAll([
      readMemberStatus(client),
      readTopology(client),
      leaseCounts(client),
      decisionsIndex(client),
      client.query(`listen ${proposalChannel}`),
    ]);
    if (status?.name !== node.name)
      throw new PgquorumError('not_ready', `the database at the address of node ${node.name} is not set up`);
    const member = new ControlMember(options, client, { ...status, stored, leaseIndex, transactionIndex });
    client.on('notification', ({ channel }) => channel === proposalChannel && member.#hint.abort());
    client.once('end', () =>
      member.#end(new PgquorumError('node_unreachable', `node ${node.name}: the connection was lost`)),
    );
    await member.raft.start();
    member.ended = member.#run();
    member.ended.catch(() => undefined); // the caller gets the error when it waits for `ended`
    return member;
  }

  get name(): string {
    return this.#options.node.name;
  }

  async stop(): Promise<void> {
    this.#end();
    await this.ended.catch(() => undefined); // the caller gets the error when it waits for `ended`
  }

  /**
   * If this member has an open Raft connection to `peer`, lends that connection for status queries
   * (nodes/borrowed-session.pg.ts).
   */
  lend(peer: NodeAddress): LentConnection | undefined {
    const { node, connections, settings } = this.#options;
    const { appliedIndex: index, leaderId } = this.raft;
    if (index !== this.#lastApplied.index) this.#lastApplied = { index, seenAtMs: monotonicMs() };
    const isIdle = leaderId !== undefined && monotonicMs() - this.#lastApplied.seenAtMs > idleAfterMs;
    const client = peer.name !== node.name ? connections.ifOpen(peer) : undefined;
    return client && { client, isIdle, limitMs: Math.ceil(lentShare * settings.heartbeatIntervalMs) };
  }

  get #topology(): Topology {
    const { topology } = this.raft.stateMachine;
    return topology.index >= this.#stored.index ? topology : this.#stored;
  }

  #travelMs(addressOf: (id: number) => NodeAddress | undefined): number {
    const voters = this.raft.membership.voters.flatMap((id) => addressOf(id) ?? []);
    return spreadTimeoutMs(voters, 'election', 0);
  }

  #end(failure?: Error): void {
    if (this.#stopping.signal.aborted) return;
    this.#failure = failure;
    this.#stopping.abort();
    this.#hint.abort();
  }

  async #run(): Promise<void> {
    const watching = this.#watcher?.run(this.#stopping.signal).catch((cause: Error) => this.#end(cause));
    const catchingUp = this.#becomeCurrent().catch((cause: Error) => this.#end(cause));
    try {
      while (!this.#stopping.signal.aborted) {
        this.#hint = new AbortController();
        await this.#poll();
        // A leader polls more often, to see when learners have caught up. So does a member that waits for other voters.
        const isBusy = this.raft.isLeader || this.raft.waiting !== null;
        await pauseTogether(isBusy ? pollEveryMs / 2 : pollEveryMs, this.#hint.signal);
      }
    } finally {
      this.#end();
      await watching;
      await this.raft.stop();
      await catchingUp;
    }
    if (this.#failure !== undefined) throw this.#failure;
  }

  /**
   * Catches up with the log, and then records that the node's leases are current. After a start of its server the node
   * may lack leases, because it may have been restored or promoted (leases/reader.ts).
   */
  async #becomeCurrent(): Promise<void> {
    const { signal } = this.#stopping;
    if (await isCurrent(this.#client)) return;
    while (!signal.aborted) {
      const read = this.raft.waitForLeader().then(() => this.raft.readIndex());
      // The read fails while there is no majority. The health check reports that problem.
      if ((await read.catch(() => null)) !== null) return noteCurrent(this.#client);
      await pause(this.#options.settings.heartbeatIntervalMs, signal);
    }
  }

  async #poll(): Promise<void> {
    const { rows } = await this.#client.query<{
      unwritable: Unwritable | null;
      index: string;
      epoch: string;
      proposals: (Proposal | TransactionCommand)[];
    }>({
      name: 'proposals',
      text: takeProposalsSql,
    });
    const { index, epoch, proposals } = rows[0]!;
    const { unwritable } = rows[0]!;
    // An idle member writes nothing. Without this check it would stay the leader, or count as up, although its node
    // cannot write.
    if (unwritable !== null && unwritable !== this.#options.endures)
      throw cannotWrite(this.#options.node.name, unwritable);
    // A member without a leader writes nothing, so no failing write would show that another process has taken it over.
    // So compare the epoch of the Raft storage.
    if (epoch !== this.#storage.epoch)
      throw new PgquorumError('lock_lost', `another process has taken over Raft member ${this.raft.id}`);
    for (const proposal of proposals) void this.#propose(proposal);
    if (Number(index) > this.#topology.index) this.#stored = await readTopology(this.#client);
    await this.#report();
    void this.#options.connections.closeUnused(this.name);
    const { waiting } = this.raft;
    if (waiting !== null) await this.#resumeIfDue(waiting);
    if (!this.raft.isLeader || this.#isStepping) return;
    this.#isStepping = true;
    void this.#lead().finally(() => (this.#isStepping = false));
  }

  /**
   * After a restart of its server, a member waits for the other voters. This records what the member waits for, and
   * resumes when the waiting time is over. That time begins when a majority has answered.
   */
  async #resumeIfDue({ isContradicted, majority }: Waiting): Promise<void> {
    const { settings, logger } = this.#options;
    const { resumeAfterMs = 0 } = settings;
    // The node's tables may have a topology that was copied from another node. If it is newer than the Raft logs of the
    // majority, those logs have lost a decision.
    const lacksDecision = majority !== null && this.#topology.index > majority.index;
    const { rows } = await this.#client.query<{ isAsked: boolean; hasLost: boolean }>(waitingSql, [
      isContradicted,
      this.#topology.nodes.get(String(this.raft.id))?.number,
    ]);
    const { isAsked, hasLost } = rows[0]!;
    const usual = resumeAfterMs === 0 ? 'setting' : 'time';
    const waitsFor: WaitsFor = majority === null ? 'majority' : hasLost || lacksDecision ? 'loss' : usual;
    await this.#client.query('update pgquorum.raft set waits_for = $1 where waits_for is distinct from $1', [
      waitsFor,
    ]);
    const afterMs = isAsked ? askedResumeAfterMs : waitsFor === 'time' ? resumeAfterMs : Infinity;
    if (majority === null || monotonicMs() < majority.sinceMs + afterMs) return;
    logger?.warn(
      { isAsked },
      'too few voters have answered since the start: this node resumes in a new era, and all leases end',
    );
    this.raft.resume();
  }

  /**
   * Proposes a command to Raft. A failure is only logged. The proposer polls for the decision, and proposes again if
   * there is none.
   */
  async #propose(proposal: Proposal | TransactionCommand): Promise<void> {
    // A proposer that waits asks one node after the other, so several members may have this proposal.
    const submit = () => this.raft.propose(Buffer.from(JSON.stringify(proposal)), { isRepeatable: true });
    try {
      requireProposable(this.#topology, commandOf(proposal));
      // Try the command before proposing it. A command that throws when it is applied would stop every member
      // permanently.
      if (isTransactionCommand(proposal)) {
        const machine = this.raft.stateMachine;
        new TransactionDecisions().apply(proposal, 1, machine);
        await submit();
        return;
      }
      if (isLeaseCommand(proposal)) {
        const { leases } = this.raft.stateMachine;
        decideLeases(leases, proposal, leases.index + 1);
        await submit();
        return;
      }
      decide(this.#topology, proposal, this.#topology.index + 1);
      const { id, command } = proposal;
      const isRepeated = this.#topology.history.has(id);
      await submit();
      const { topology } = this.raft.stateMachine;
      if (command.kind === 'transfer-leadership' && !isRepeated && topology.history.get(id)?.refusal === null)
        await this.raft.transferLeadership(nodeNamed(topology, command.name)!.member);
    } catch (cause) {
      if (this.#stopping.signal.aborted) return;
      this.#options.logger?.warn(
        { err: cause, by: 'kind' in proposal ? proposal.kind : proposal.by },
        'a proposal was not decided',
      );
    }
  }

  #proposeAsLeader(command: Command): Promise<void> {
    const by = `leader ${this.#options.node.name}`;
    return this.#propose({ id: randomId(), by, at: wallClockText(), command });
  }

  async #lead(): Promise<void> {
    await this.#noteVotes();
    await this.#stepVoters();
    await this.#noteVotes();
    await this.#noteEra();
  }

  /**
   * Proposes the next change that makes the voters for leases, which the topology lists, match the voters of the Raft
   * group.
   */
  async #noteVotes(): Promise<void> {
    const { topology } = this.raft.stateMachine;
    const note = nextVoteNote(topology, this.raft.membership.voters);
    if (note === null || !this.raft.isLeader || this.#stopping.signal.aborted) return;
    const having: number[] = [];
    const enough = Promise.withResolvers<void>();
    const storing = leaseVoters(topology).map(async (node) => {
      if (await this.#storeOn(node, topology)) having.push(node.member);
      if (isKnownWidely(topology, having)) enough.resolve();
    });
    await Promise.race([enough.promise, Promise.all(storing)]);
    if (isKnownWidely(topology, having)) await this.#proposeAsLeader(note);
  }

  /** Returns whether the node has the topology now. */
  async #storeOn(node: TopologyNode, topology: Topology): Promise<boolean> {
    const { connections, logger } = this.#options;
    try {
      const client =
        node.member === this.raft.id ? this.#client : await connections.on(connections.addressOf(node));
      const status = await readMemberStatus(client);
      if (status?.cluster !== this.#cluster || status.member !== node.member) return false;
      await storeTopology(client, topology);
      return true;
    } catch (cause) {
      logger?.debug({ err: cause, peer: node.name }, 'the topology could not be stored on a voter');
      return false;
    }
  }

  /**
   * Records in the topology that all voters have reached the new Raft era (raft/core/recovery.ts). Until then,
   * the health check reports the era.
   */
  async #noteEra(): Promise<void> {
    const { raft } = this;
    const setting = raft.stateMachine.topology.settings.get(eraSetting);
    const era = setting?.value as Era | undefined;
    if (era?.isEverywhere !== false || !raft.membership.voters.every((id) => raft.isCaughtUp(id))) return;
    const value: Era = { ...era, isEverywhere: true };
    await this.#proposeAsLeader({ kind: 'set', name: eraSetting, revision: setting!.revision, value });
  }

  async #report(): Promise<void> {
    const { term, leaderId = null, membership, appliedIndex } = this.raft;
    const { voters, learners } = membership;
    const now = JSON.stringify([term, leaderId, voters, learners]);
    if (now === this.#reported) return;
    const leader = this.#topology.nodes.get(String(leaderId))?.name ?? null;
    await this.#client.query(reportSql, [term, appliedIndex, leaderId, voters, learners, leader]);
    this.#reported = now;
    if (this.raft.isLeader)
      this.#options.logger?.info({ term, voters, learners }, 'this node leads the cluster');
  }

  async #stepVoters(): Promise<void> {
    const { raft } = this;
    const step = nextVoterStep(raft.stateMachine.topology, raft.membership, (id) => raft.isCaughtUp(id));
    if (step === null) return;
    const { kind, member } = step;
    try {
      // A leader does not change its own vote. It hands over the leadership, and the next leader makes the change.
      if (member === raft.id)
        await raft.transferLeadership(
          raft.membership.voters.find((id) => id !== member && raft.isCaughtUp(id))!,
        );
      else if (kind === 'remove') await raft.removeNode(member);
      else await raft.addNode(member, { isLearner: kind === 'learner' });
    } catch (cause) {
      if (this.#stopping.signal.aborted) return;
      this.#options.logger?.warn(
        { err: cause, ...step },
        'the voters could not be changed, and will be retried',
      );
    }
  }
}

/**
 * A follower polls for heartbeats as often as they are sent, so the election timeout must cover three heartbeat
 * intervals.
 */
export const controlSettings = (
  settings: Pick<
    Settings,
    'heartbeatIntervalMs' | 'electionTimeoutMs' | 'snapshotThreshold' | 'resumeAfterMs'
  >,
): ControlSettings => ({
  heartbeatIntervalMs: Math.min(settings.heartbeatIntervalMs, Math.floor(settings.electionTimeoutMs / 3)),
  electionTimeoutMinMs: settings.electionTimeoutMs,
  electionTimeoutMaxMs: Math.round(1.4 * settings.electionTimeoutMs),
  maxEntriesPerAppend: 100,
  snapshotThreshold: settings.snapshotThreshold,
  resumeAfterMs: settings.resumeAfterMs,
});

/**
 * A member starts its first election after a random delay up to this time, so that members that start together do not
 * all campaign at the same moment.
 */
const firstCampaignWithinMs = 200;

const checking = { application: 'pgquorum control', patience: 'brief', answerWithinMs: 5000 } as const;

/** The loop `control` of a replicator. Runs until the signal aborts, or the node is lost or cannot write. */
export async function runControlMember(
  options: Omit<MemberOptions, 'connections'> & {
    readonly listed: readonly NodeAddress[];
    /** The member is added to this set while it runs. */
    readonly running?: Set<ControlMember>;
  },
  schedule: Schedule,
): Promise<void> {
  const { signal } = schedule;
  await withConnection(options.node, checking, (client) => requireWritable(client, options.node.name));
  const onStandby = (): void => {
    // Another process runs the member now. So the nonce of this process's last Raft write no longer proves that the
    // database has lost no votes.
    if (options.memory !== undefined) options.memory.nonces = [];
    schedule.healthy?.();
  };
  await NodeLock.hold(options.node, 'control', { ...schedule, onStandby }, async (lock) => {
    await using connections = new ControlConnections(options.listed);
    const member = await ControlMember.start({ ...options, connections });
    const stop = (): void => void member.stop();
    signal.addEventListener('abort', stop, { once: true });
    options.running?.add(member);
    try {
      // Start an election. If there is a leader already, the other members refuse to vote, and nothing changes.
      await pause(random() * firstCampaignWithinMs, signal);
      member.raft.campaign();
      if (!signal.aborted) await Promise.race([member.ended, lock.whenLost()]);
    } finally {
      options.running?.delete(member);
      signal.removeEventListener('abort', stop);
      await member.stop();
    }
  });
}
