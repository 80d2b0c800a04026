/**
 * The topology store: how any process reads what the cluster has decided, and proposes a change. Open it for one piece
 * of work, and dispose of it afterwards.
 *
 * Contract:
 * - `read` returns the newest topology that a reachable node has. It needs no leader, and may be a moment old. Each
 *   command names the revision that it is based on, so an old topology leads to a refusal and never to a wrong
 *   decision.
 * - `propose` resolves when the command is decided, and throws if the cluster refuses the command. It needs a majority
 *   of the voters. After `replicas_unavailable` the command may still be decided, so it must be safe to repeat.
 * - `decide` also reconciles the nodes that can be reached with the new topology (reconcile.pg.ts). The other nodes do
 *   that themselves when they are back.
 * - All calls throw if this program does not know the version of the cluster (topology/cluster-version.ts).
 *
 * A proposal is a row in the database of a node. The Raft member of that node reads the row, and proposes it to the
 * group (member.pg.ts).
 */
import type pg from 'pg';
import { backoffMs } from '../../platform/backoff.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { hasCode, isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { monotonicMs, randomId, wallClockText } from '../../platform/runtime.ts';
import { isDatabaseError, isOutOfService, isUnreachable } from '../../postgres/classify.ts';
import { withConnection, connectionProblem } from '../../postgres/connect.pg.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { distanceOf, spreadTimeoutMs } from '../../postgres/timeouts.ts';
import { indexLeap, termsPerEra } from '../../raft/core/message.ts';
import { generationsLeap } from '../lease-state.ts';
import { PostgresRaftStorage } from '../../raft/storage.pg.ts';
import { beginLog, readMemberStatus, readTopology, sendProposal } from './tables.pg.ts';
import { ControlConnections } from './connections.pg.ts';
import { StandIns } from './stand-ins.pg.ts';
import { noTopology, type Topology, presentNodes, nodeNamed } from '../topology.ts';
import { type Command, type TopologyProposal, decide } from '../decide.ts';
import { decisionsIndex, readAllDecisions } from './transaction-tables.pg.ts';
import { leaseCounts } from './lease-tables.pg.ts';
import { reconcileConnection, reconcilePlacement } from './reconcile.pg.ts';
import { cancelledJoinId } from '../node-commands.ts';
import type { AbortCommand, CommitCommand } from '../transaction-state.ts';
import { wantedVoters, withVoters } from '../voters.ts';
import { latestStatus, type MemberStatus } from '../member-status.ts';
import { cannotWrite } from '../../postgres/unwritable.pg.ts';
import { clusterVersion, requireProposable, requireUsable, versionNeeded } from '../cluster-version.ts';
import type { KeptConnections } from '../../postgres/kept-connections.pg.ts';

export interface ReachedMember extends MemberStatus {
  readonly address: NodeAddress;
  readonly client: pg.Client;
}

const decidedWithinMs = 10_000;
/** If the decision takes longer, the next node is asked too. */
const askNextMs = 1000;
const pollBackoff = { firstMs: 4, maxMs: 100, growth: 1.05 };
/** For this long after `prepare`, a proposal reuses the statuses of the nodes instead of reading them again. */
const preparedForMs = 500;
/** The history shows this name for the decisions that pgquorum makes by itself. */
const itself = 'pgquorum';

const witnessAdvice =
  '. Two voters need each other: when both are up again, add a witness (pgquorum nodes add --witness), so that ' +
  'one may be down';

const askResumeSql = `update pgquorum.raft set resume_asked = pg_postmaster_start_time()
  where server_started <> pg_postmaster_start_time()`;

const decidedSql = `select from pgquorum.topology_part p where p.kind = 'history' and p.name = $1`;
const transactionDecidedSql = 'select from pgquorum.transaction_decision d where d.id = $1';

interface Voting {
  readonly reached: readonly ReachedMember[];
  readonly voters: readonly number[];
  readonly voting: readonly ReachedMember[];
  readonly isMajority: (some: readonly ReachedMember[]) => boolean;
}

const nearestFirst = (a: ReachedMember, b: ReachedMember): number =>
  distanceOf(a.address) - distanceOf(b.address);

const newestOf = (reached: readonly ReachedMember[]): ReachedMember | undefined =>
  reached.toSorted((a, b) => b.index - a.index || nearestFirst(a, b))[0];

function votingOf(reached: readonly ReachedMember[]): Voting {
  const voters = latestStatus(reached.filter((status) => status.voters.length > 0))?.voters ?? [];
  const voting = reached.filter(({ member }) => voters.includes(member));
  return { reached, voters, voting, isMajority: (members) => members.length * 2 > voters.length };
}

const hasLeader = ({ voting, isMajority }: Voting): boolean =>
  isMajority(voting.filter(({ isRunning, leader }) => isRunning && leader !== null));

export class TopologyStore implements AsyncDisposable {
  readonly #connections: ControlConnections;
  readonly #kept: KeptConnections | undefined;
  readonly #given: readonly string[];
  readonly #standIns: StandIns;
  /** A node that fails is deleted from this map, so that later calls do not wait for that node again. */
  readonly #nodes: Map<string, NodeAddress>;
  readonly #failures = new Map<string, unknown>();
  /** The nodes that answer, but cannot write. */
  #refusals: (readonly [name: string, cause: unknown])[] = [];
  #known = noTopology;
  #prepared: { readonly found: Voting; readonly untilMs: number } | undefined;

  /** Any node of the cluster is enough. The topology has the addresses of the others. */
  constructor(nodes: readonly (NodeAddress | { readonly address: NodeAddress })[], kept?: KeptConnections) {
    const addresses = nodes.map((node) => ('address' in node ? node.address : node));
    this.#given = addresses.map(({ name }) => name);
    this.#kept = kept;
    this.#connections = new ControlConnections(addresses, { kept });
    this.#standIns = new StandIns(this.#connections);
    this.#nodes = new Map(addresses.map((address) => [address.name, address]));
  }

  async read(): Promise<Topology> {
    await this.#reach();
    return this.#known;
  }

  /**
   * Like `read`, for a caller that has just read the status of writable nodes on its own connections. If these nodes
   * are a majority of the voters and know a leader, the store connects only to the node at which it proposes.
   */
  async readWith(answers: readonly ReachedMember[]): Promise<Topology> {
    const reached = answers.filter(
      ({ cluster, name, address }) => cluster === answers[0]!.cluster && name === address.name,
    );
    const found = votingOf(reached);
    if (!hasLeader(found)) return this.read();
    const topology = await readTopology(newestOf(reached)!.client).catch((cause: unknown) => {
      if (!isUnreachable(cause)) throw cause;
      return noTopology;
    });
    if (reached.some(({ name, member }) => nodeNamed(topology, name)?.member !== member)) return this.read();
    this.#learn(topology);
    this.#rely(found);
    return this.#known;
  }

  /** Waits until the command is decided, and returns a topology in which it is applied. Throws if it is refused. */
  async propose(command: Command, by = itself): Promise<Topology> {
    const rowId = randomId();
    const id = command.kind === 'cancel-join' ? cancelledJoinId(command.attempt) : rowId;
    const proposal: TopologyProposal = { id, by, at: wallClockText(), command };
    if (versionNeeded(command) > clusterVersion(this.#known)) requireProposable(await this.read(), command);
    // Do not send a proposal that is already decided. This happens with `cancel-join`, which has the same id each time.
    if (!this.#known.history.has(id))
      await this.#send(rowId, proposal, async (member) => {
        if ((await this.#on(member, (client) => client.query(decidedSql, [proposal.id])))?.rowCount === 1)
          await this.#readFrom(member);
        return this.#known.history.has(proposal.id);
      });
    throwIfRefused(this.#known, proposal);
    return this.#known;
  }

  /** Resolves when a node has a decision about the transaction. The decision may come from an earlier command. */
  async decideTransaction(command: AbortCommand | CommitCommand): Promise<void> {
    const read = (client: pg.Client) => client.query(transactionDecidedSql, [command.id]);
    await this.#send(randomId(), command, async (member) => (await this.#on(member, read))?.rowCount === 1);
  }

  /**
   * Gives the proposal to one member after the other, until one of them has applied it. A near member is preferred to a
   * far leader: the proposal travels the same distance, but each poll for the decision is fast.
   */
  async #send(rowId: string, proposal: object, isDecidedOn: (one: ReachedMember) => Promise<boolean>) {
    const asked: ReachedMember[] = [];
    const ask = async (running: readonly ReachedMember[]): Promise<void> => {
      const timesAsked = ({ name }: ReachedMember): number =>
        asked.filter((member) => member.name === name).length;
      const [next] = running.toSorted(
        (a, b) =>
          timesAsked(a) - timesAsked(b) ||
          nearestFirst(a, b) ||
          Number(b.leader === b.member) - Number(a.leader === a.member),
      );
      if (next === undefined) return;
      asked.push(next);
      await this.#on(next, (client) => sendProposal(client, rowId, proposal));
    };
    const isDecided = async (): Promise<boolean> => {
      for (const member of asked) if (await isDecidedOn(member)) return true;
      return false;
    };
    await this.#withLeader(isDecided, ask);
  }

  /** Like `propose`. Afterwards the nodes that can be reached have the new members and shard maps. */
  async decide(command: Command, by = itself): Promise<Topology> {
    const topology = await this.propose(command, by);
    await this.reconcileNodes();
    return topology;
  }

  /** Changes a setting. If another process has changed it meanwhile, calls `valueFor` again with the newer topology. */
  async set<T>(
    name: string,
    valueFor: (before: Topology) => T,
    by: string,
  ): Promise<{ value: T; revision: number; topology: Topology }> {
    const attempt = async () => {
      const before = await this.read();
      const revision = before.settings.get(name)?.revision ?? 0;
      const value = valueFor(before);
      try {
        const topology = await this.decide({ kind: 'set', name, revision, value }, by);
        return { value, revision: revision + 1, topology };
      } catch (cause) {
        if (!hasCode(cause, 'version_mismatch')) throw cause;
        return null;
      }
    };
    return (await until(attempt, { everyMs: 0 }))!;
  }

  /** Brings the newest topology to all reachable nodes. A node that is busy or down reconciles itself later. */
  async reconcileNodes(): Promise<void> {
    const reached = await this.#reachWritable();
    const topology = this.#known;
    const use = this.#kept?.use.bind(this.#kept) ?? withConnection;
    await awaitAll(
      reached.map(async ({ address, member }) => {
        try {
          await use(address, reconcileConnection, (client) => reconcilePlacement(client, topology, member));
        } catch (cause) {
          if (!isOutOfService(cause) && !hasCondition(cause, 'lock_not_available')) throw cause;
        }
      }),
    );
  }

  /** Resolves when this member does not vote any more. The leader changes the voters (voters.ts). */
  async untilNoVoter(member: number): Promise<void> {
    await this.#withLeader(() => this.#hasVote(member, false));
  }

  /**
   * Resolves when this member votes. Only a running member can get a vote, so this process runs the member as a
   * stand-in if no replicator runs it.
   */
  async untilVoter(member: number): Promise<void> {
    const idle = (await this.#reachAll()).filter((status) => status.member === member && !status.isRunning);
    await this.#standIns.standIn(idle.map(({ address }) => address));
    await this.#withLeader(() => this.#hasVote(member, true));
  }

  /** Whether the member has a vote (or has none, if `votes` is false), both in the Raft group and for leases. */
  async #hasVote(member: number, votes: boolean): Promise<boolean> {
    const { voters } = latestStatus(await this.#reach())!;
    const node = this.#known.nodes.get(String(member));
    return voters.includes(member) === votes && (node?.removed !== false || node.votes === votes);
  }

  /**
   * After a restart of its server, a voter waits for the answers of the other voters (raft/core/recovery.ts). This lets
   * all waiting voters resume without these answers. Resolves with their names when the cluster decides again.
   */
  async resume(by = itself): Promise<string[]> {
    const { voting } = await this.#voting();
    const asked = await awaitAll(
      voting.map((voter) => this.#on(voter, (client) => client.query(askResumeSql))),
    );
    const names = voting.filter((_, at) => asked[at]?.rowCount === 1).map(({ name }) => name);
    if (names.length > 0) await this.propose({ kind: 'resume', names }, by);
    return names;
  }

  /**
   * Begins a new Raft group with the voters that can be reached, and decides one command in it. Use it if a majority is
   * permanently gone. Decisions that only the missing voters had stored are lost. The missing voters must never run as
   * a group again. All nodes that the store was given must answer. The caller must hold the membership lock and the
   * collections lock on each of these nodes.
   */
  async decideWithoutMajority(command: Command, by = itself): Promise<void> {
    await this.#standIns.stop();
    // Opening the Raft storage stops the running members from writing, so the old group cannot decide anything while
    // the new group exists.
    for (const { client, member } of await this.#reachWritable())
      await new PostgresRaftStorage({ client }, member).open();
    const reached = await this.#reachWritable();
    const missing = this.#given.filter((name) => !reached.some((member) => member.name === name));
    if (missing.length > 0)
      throw new PgquorumError(
        'replicas_unavailable',
        `a new Raft group needs ${missing.join(', ')} too${this.#whyNot()}`,
      );
    const leases = await awaitAll(reached.map(({ client }) => leaseCounts(client)));
    const decided = await awaitAll(reached.map(({ client }) => decisionsIndex(client)));
    const proposal = {
      id: randomId(),
      by: `${by}, without a majority`,
      at: wallClockText(),
      command,
    };
    const topology = decide(
      this.#known,
      proposal,
      Math.max(
        ...reached.map(({ applied }) => applied),
        this.#known.index,
        ...leases.map(({ index }) => index),
        ...decided,
      ) + indexLeap,
    );
    throwIfRefused(topology, proposal);
    const members = reached.map(({ member }) => member).toSorted((a, b) => a - b);
    const wanted = members.filter((member) => wantedVoters(topology).includes(member));
    const group = {
      term: Math.max(...reached.map(({ term }) => term)) + termsPerEra,
      voters: wanted.length > 0 ? wanted : members,
      generations: Math.max(...leases.map(({ generations }) => generations)) + generationsLeap,
      ceilingMs: Math.max(...leases.map(({ ceilingMs }) => ceilingMs)),
      decisions: await readAllDecisions(reached[decided.indexOf(Math.max(...decided))]!.client),
    };
    const first = withVoters(topology, group.voters);
    for (const { client, member } of reached) await beginLog(client, first, { ...group, member });
    this.#known = first;
    await this.reconcileNodes();
  }

  /**
   * Throws `replicas_unavailable` if too few voters can be reached. Call it before long work that ends in a proposal.
   */
  async requireMajority(): Promise<void> {
    await this.#voting();
  }

  /** Like `requireMajority`. A proposal that follows at once does not ask the nodes again, and saves a round trip. */
  async prepare(): Promise<void> {
    const [nearest] = this.#relied?.reached.toSorted(nearestFirst) ?? [];
    // Opens the connection for the proposal.
    if (nearest === undefined || (await this.#on(nearest, () => Promise.resolve(true))) === undefined)
      this.#rely(await this.#voting());
  }

  #rely(found: Voting): void {
    this.#prepared = { found, untilMs: monotonicMs() + this.#timeoutMs(preparedForMs) };
  }

  get #relied(): Voting | undefined {
    return monotonicMs() < (this.#prepared?.untilMs ?? 0) ? this.#prepared?.found : undefined;
  }

  #timeoutMs(workMs: number): number {
    return spreadTimeoutMs([...this.#nodes.values()], 'decision', workMs);
  }

  /** The status of all nodes and witnesses that can be reached. */
  members(): Promise<readonly ReachedMember[]> {
    return this.#reachAll();
  }

  /**
   * Polls until `isDone` returns true. Starts stand-ins if the cluster has no Raft leader. `ask` is called periodically
   * with the nodes whose Raft members run.
   */
  async #withLeader(
    isDone: () => Promise<boolean>,
    ask?: (running: readonly ReachedMember[]) => Promise<void>,
  ): Promise<void> {
    const deadline = monotonicMs() + this.#timeoutMs(decidedWithinMs);
    let askAt = 0;
    const poll = async (): Promise<boolean> => {
      if (await isDone()) return true;
      if (monotonicMs() > deadline)
        throw new PgquorumError(
          'replicas_unavailable',
          'the cluster has no leader, or its leader has not confirmed the change in time: repeat the request. If ' +
            'that does not help, pgquorum status says why',
        );
      if (monotonicMs() >= askAt) {
        const running = await this.#runningMajority();
        await ask?.(running);
        askAt = monotonicMs() + this.#timeoutMs(askNextMs);
      }
      this.#standIns.elect();
      return false;
    };
    await until(poll, { everyMs: (pauses) => backoffMs(pollBackoff, pauses) });
  }

  /** Throws at once if too few voters can be reached. */
  async #voting(): Promise<Voting> {
    const found = votingOf(await this.#reachWritable());
    const { voters, voting, isMajority } = found;
    if (!isMajority(voting))
      throw new PgquorumError(
        'replicas_unavailable',
        `only ${voting.length} of ${voters.length} voters can be reached, but a decision needs a majority` +
          this.#whyNot() +
          (voters.length === 2 ? witnessAdvice : ''),
      );
    return found;
  }

  /** Returns the nodes at which to propose. */
  async #runningMajority(): Promise<ReachedMember[]> {
    const found = this.#relied ?? (await this.#voting());
    this.#prepared = undefined;
    const { reached, voting } = found;
    // A member whose server was restarted needs the answers of most other voters. So if there is no leader, start a
    // stand-in for every voter that does not run, not just for a majority.
    if (hasLeader(found)) return reached.filter(({ isRunning }) => isRunning);
    await this.#standIns.standIn(voting.filter(({ isRunning }) => !isRunning).map(({ address }) => address));
    return voting.toSorted((a, b) => a.member - b.member);
  }

  /**
   * Like `#reachAll`, without the nodes that cannot write. A node with a full disk stays, because a decision needs
   * little space.
   */
  async #reachWritable(): Promise<ReachedMember[]> {
    const reached = await this.#reachAll();
    this.#refusals = reached.flatMap(({ name, unwritable }) =>
      unwritable === null || unwritable === 'disk_full'
        ? []
        : [[name, cannotWrite(name, unwritable)] as const],
    );
    return reached.filter((member) => !this.#refusals.some(([name]) => name === member.name));
  }

  /** Like `#reach`, and also asks the voters and witnesses that only the topology knows. */
  async #reachAll(): Promise<ReachedMember[]> {
    const reached = await this.#reach();
    const others = presentNodes(this.#known).filter(
      ({ name, role, change }) =>
        role !== 'learner' && change !== 'lost' && !this.#nodes.has(name) && !this.#failures.has(name),
    );
    for (const node of others) this.#nodes.set(node.name, this.#connections.addressOf(node));
    return others.length === 0 ? reached : this.#reach();
  }

  /** Asks all nodes for their status, and reads the topology if one of them has a newer one. */
  async #reach(): Promise<ReachedMember[]> {
    for (;;) {
      const answers = await awaitAll([...this.#nodes.values()].map((address) => this.#statusOf(address)));
      const all = answers.flatMap((answer) => answer ?? []);
      const ours = all.filter(({ cluster }) => cluster === all[0]!.cluster);
      const newest = newestOf(ours);
      if (newest === undefined)
        throw new PgquorumError('replicas_unavailable', `no node can be reached${this.#whyNot()}`);
      if (newest.index > this.#known.index) await this.#readFrom(newest);
      // Compare the member ids: the old database of a removed node may answer under the name of a new node.
      if (newest.index <= this.#known.index)
        return ours.filter(({ name, member }) => nodeNamed(this.#known, name)?.member === member);
    }
  }

  async #statusOf(address: NodeAddress): Promise<ReachedMember | undefined> {
    return this.#on({ address }, async (client) => {
      const status = await readMemberStatus(client);
      return status?.name === address.name ? { ...status, address, client } : undefined;
    });
  }

  async #readFrom(node: ReachedMember): Promise<void> {
    const topology = await this.#on(node, readTopology);
    if (topology !== undefined) this.#learn(topology);
  }

  #learn(topology: Topology): void {
    if (topology.index <= this.#known.index) return;
    requireUsable(topology);
    this.#known = topology;
  }

  /** Returns undefined if the node cannot take part: it is down, read-only, or no longer a node. */
  async #on<T>(
    { address }: Pick<ReachedMember, 'address'>,
    work: (client: pg.Client) => Promise<T>,
  ): Promise<T | undefined> {
    const { name } = address;
    if (this.#failures.has(name)) return undefined;
    try {
      return await work(await this.#connections.on(address));
    } catch (cause) {
      if (!isDatabaseError(cause)) throw cause;
      this.#nodes.delete(name);
      this.#failures.set(name, cause);
      await this.#connections.close(name);
      return undefined;
    }
  }

  #whyNot(): string {
    const reasons = [...this.#failures, ...this.#refusals].map(([name, cause]) =>
      isPgquorumError(cause) ? cause.detail : `node ${name}: ${connectionProblem(cause)}`,
    );
    return reasons.length === 0 ? '' : ` (${reasons.join('; ')})`;
  }

  /**
   * Stops the stand-ins and closes the connections, so that another store can run the Raft members of these nodes. This
   * store may be used again afterwards.
   */
  async release(): Promise<void> {
    await this.#standIns.stop();
    if (!this.#standIns.wereAsked) this.#connections.giveBack();
    await this.#connections[Symbol.asyncDispose]();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }
}

function throwIfRefused({ history }: Topology, { id }: TopologyProposal): void {
  const { refusal } = history.get(id)!;
  if (refusal !== null) throw new PgquorumError(refusal.code, refusal.detail);
}

type StoreNodes = ConstructorParameters<typeof TopologyStore>[0];

export async function newestTopology(nodes: StoreNodes): Promise<Topology> {
  await using store = new TopologyStore(nodes);
  return await store.read();
}

/** Opens a store for one call of `decide`. */
export async function decideOn(nodes: StoreNodes, command: Command, by = itself): Promise<Topology> {
  await using store = new TopologyStore(nodes);
  return await store.decide(command, by);
}
