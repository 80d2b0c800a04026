/**
 * The job `remove-replica` removes a node. Either the node leaves and hands over its data, or an operator has declared
 * it lost. Each step may be repeated. The checkpoint contains the next step.
 *
 * A node leaves. Invariant: its node numbers are retired only when every other node has applied everything that was
 * ever written there, and the replicas of each shard have all that the node had of it. The steps are:
 * - Its shards move to other nodes.
 * - Its removal is decided. Gateways stop using it, and it gives up its vote.
 * - It hands over the leases of its shards, when the transactions on them have ended (writer/).
 * - The others apply its log while it still accepts writes.
 * - It is closed to writes, and every other node applies its log to the end.
 * - Its remaining rows of shards that other nodes hold are deleted from it. A key is deleted only when all replicas
 *   have it.
 * - The others get its parked changes and dead letters of origins that are gone.
 * - Everything is compared, and differences are repaired.
 *
 * A node is demoted in the same steps. But it keeps its numbers, its edges and its tables, and becomes a learner. Other
 * learners take part only if no full node stays. They copy again when a node is gone (topology/control/retire.pg.ts).
 *
 * A node is lost. Changes that only some nodes had received from it will never be sent again. So the others compare
 * their data and merge whole states in both directions, as soon as no changes of the lost node are parked any more.
 * They first redo its parts of committed transactions, and with Kafka they read its topic to the end. The edges of the
 * lost node are closed and its numbers are retired before the comparison, so that the node cannot send changes during
 * it. Other nodes get copies of the shards that it held. A change of the lost node that one node has parked or refused
 * is copied to all others. No log has what the comparison copies, so a gap for the consumers follows it.
 *
 * A node that joins or leaves may wait for the lost node. So a lost node is removed even while another node joins or
 * leaves. Invariant: the members that count for a majority change by one node at a time, and the lost node goes first
 * (model/consistency.ts). A leaving node keeps its numbers while another node is marked as lost. A joining node cannot
 * finish joining during that time. The joining node copies again from all remaining nodes, because no single node may
 * have all the surviving writes of the lost node. It does so twice: when the numbers are retired, and after the
 * remaining nodes have compared their data.
 *
 * Until the numbers are retired, a cancelled job undoes what it did. After that, the job cannot be cancelled. If there
 * are several jobs for one node, the last job that marked the node for removal continues, and the others end.
 *
 * In both cases the numbers are then retired on all nodes. After that, the slots and rows that concern the node are
 * deleted, and on a node that left also the schema. The address of the node stays in the topology until the end. The
 * address of a lost node stays until that node was notified of its removal.
 */
import type pg from 'pg';
import { reportGap } from '../../changelog/index.pg.ts';
import { cutover, lastingFence } from '../../nodes/index.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { shardLeasePrefix, writerLease } from '../../tables/writers.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import { endsJob, type JobHandle, type JobWork } from '../../jobs/job.ts';
import { isUnreachable } from '../../postgres/classify.ts';
import { withConnection, type Server } from '../../postgres/connect.pg.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import {
  collectionNames,
  compareAll,
  copySetAside,
  logsOf,
  waitForNoParkedChanges,
  type HandOverOptions,
} from '../../replication/index.pg.ts';
import { emptyNode, Mover, type MoverSettings } from '../../rebalancing/index.pg.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import {
  copyAnew,
  decideOn,
  forgetNode,
  newestTopology,
  readTopology,
  reconcilePlacement,
  storeTopology,
  TopologyStore,
} from '../../topology/index.pg.ts';
import { proposeOwnState, replaceSchemaNode } from '../../ddl/index.pg.ts';
import { decideOrRegroup } from '../startup/initialize.pg.ts';
import {
  checkRemovedBy,
  isLearner,
  isRemoved,
  newestOf,
  nodeNamed,
  nodesEverNamed,
  noTopology,
  openAddress,
  placedNodes,
  presentNodes,
  removalSteps,
  removeReplicaJob,
  shardMaps,
  type NodeCommand,
  type PlaceCommand,
  type RemovalStep,
  type RemoveArguments,
  type RemoveReplicaJob,
  type Topology,
  type TopologyNode,
} from '../../topology/index.ts';
import { closeNode, openNode } from '../identity/close.pg.ts';
import { leaveTables } from './left.pg.ts';
import { refuseAnswering } from './removable.pg.ts';
import { settleTransactions } from '../../two-phase/index.pg.ts';

export interface RemoveWorkOptions extends MoverSettings {
  /**
   * With Kafka: resolves when all of these nodes have applied the topic of the removed node to its end. Rejects with
   * `not_ready` if that takes too long.
   */
  readonly readToEnd?: (
    node: ClusterNode,
    survivors: readonly ClusterNode[],
    signal: AbortSignal,
  ) => Promise<void>;
  readonly deleteTopics?: (node: string) => Promise<readonly string[]>;
}

/** Records in the topology whether nodes may hold shards. Proposes nothing if no node would change. */
export async function placeNodes(
  nodes: readonly ClusterNode[],
  change: Omit<PlaceCommand, 'kind'>,
  by?: string,
): Promise<void> {
  const command = { kind: 'place-nodes', ...change } as const;
  await using store = new TopologyStore(nodes);
  const topology = await store.read();
  const matters = change.to !== 'leaving' || topology.sets.size > 0;
  if (matters && placedNodes(topology, command).length > 0) await store.decide(command, by);
}

export const removeReplicaWork =
  (options: RemoveWorkOptions): JobWork<RemoveReplicaJob> =>
  async (job, { nodes }) => {
    await using removal = new Removal(options, job, nodes);
    if (job.isRollback) return await removal.rollBack().then(() => null);
    let next: RemovalStep = job.checkpoint?.next ?? 'move shards';
    while (next !== 'done') {
      await removal.run(next);
      next = removalSteps[removalSteps.indexOf(next) + 1]!;
      const progress = progressAt(next);
      const checkpoint = { next };
      await (next === 'retire' ? job.reportLast(progress, checkpoint) : job.report(progress, checkpoint));
    }
    return removal.result;
  };

const progressAt = (step: RemovalStep) =>
  ({ done: removalSteps.indexOf(step), total: removalSteps.length - 1, unit: 'steps' }) as const;

const shardLeasesSql = `select from pgquorum.lease l
  where l.holder = $1 and (starts_with(l.resource, '${shardLeasePrefix}') or l.resource = '${writerLease}') limit 1`;
const drainMs = 30_000;
const handOverPatience = { everyMs: 100, withinMs: 30_000 };

class Removal implements AsyncDisposable {
  readonly #options: RemoveWorkOptions;
  readonly #job: JobHandle<RemoveReplicaJob>;
  readonly #given: RemoveArguments;
  readonly #nodes: readonly ClusterNode[];
  /**
   * Moves the shards off a node that leaves. Keeps the lease for moving shards until the removal is decided, so that no
   * shard moves back.
   */
  readonly #mover: Mover;
  #topics: readonly string[] = [];
  #step: RemovalStep = 'move shards';
  #moved: number;

  constructor(options: RemoveWorkOptions, job: JobHandle<RemoveReplicaJob>, nodes: readonly ClusterNode[]) {
    this.#options = options;
    this.#job = job;
    this.#given = job.arguments;
    this.#nodes = nodes;
    this.#mover = new Mover({ ...options, task: 'leaving-node', owner: job.id, nodes, signal: job.signal });
    this.#moved = job.checkpoint?.moved ?? 0;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.#mover[Symbol.asyncDispose]();
  }

  get result(): RemoveReplicaJob['result'] {
    const { node, lost } = this.#given;
    return { node, lost, ...(this.#topics.length === 0 ? {} : { deletedTopics: this.#topics }) };
  }

  async run(step: Exclude<RemovalStep, 'done'>): Promise<void> {
    try {
      await this.#run(step);
    } catch (cause) {
      // Clear the flag `leaving`. Otherwise the removal of another node would assume that this one leaves too.
      if (step === 'move shards' && endsJob(cause, this.#job))
        await placeNodes(this.#nodes, { names: [this.#given.node], from: 'leaving', to: null });
      if (hasCondition(cause, 'undefined_table', 'invalid_schema_name'))
        throw new PgquorumError('not_ready', 'another node has just left the cluster', { cause });
      throw cause;
    }
  }

  #run(step: Exclude<RemovalStep, 'done'>): Promise<void> {
    const { lost, staysAs } = this.#given;
    this.#step = step;
    switch (step) {
      case 'move shards':
        return lost ? Promise.resolve() : this.#moveShards();
      case 'mark':
        return this.#mark();
      case 'hand over':
        return lost ? this.#readToEnd() : this.#handOver();
      case 'close':
        return lost ? Promise.resolve() : this.#closed();
      case 'retire':
        return staysAs === undefined ? this.#retire() : this.#demote();
      case 'clean':
        return staysAs === undefined ? this.#clean() : this.#reopen();
    }
  }

  /** The node that is being removed. Undefined if it is not a member any more. */
  get #leaver(): ClusterNode | undefined {
    return this.#nodes.find(({ name }) => name === this.#given.node);
  }

  #known(): ClusterNode {
    const leaver = this.#leaver;
    if (leaver === undefined) throw new PgquorumError('node_not_found', `node ${this.#given.node}`);
    return leaver;
  }

  /**
   * Returns the nodes that stay: all others except those that are declared lost too. A node counts as lost if it is
   * marked as lost, or if it cannot be reached and its removal as lost was requested. Without the second case, the
   * removals of two lost nodes would wait for each other, because each node must be marked on all nodes that stay.
   */
  async #survivors(): Promise<ClusterNode[]> {
    return (await this.#staying()).map(({ node }) => node);
  }

  async #staying(): Promise<Seen[]> {
    const others = this.#nodes.filter(({ name }) => name !== this.#given.node);
    const answers = await Promise.all(others.map(askPeer));
    const seen = answers.filter((answer) => answer.kind === 'seen');
    const topology = newestOf([noTopology, ...seen.map((answer) => answer.topology)]);
    const removals = seen.flatMap((answer) => answer.removals);
    // This process may still know a node that has just left.
    const isGone = (name: string): boolean =>
      isRemoved(topology, name) || nodeNamed(topology, name)?.change === 'lost';
    const stay: Seen[] = [];
    for (const answer of answers) {
      const { name } = answer.node;
      if (isGone(name)) continue;
      if (answer.kind === 'seen') stay.push(answer);
      else if (isLearner(topology, name)) continue;
      else if (!removals.some(({ node, lost }) => lost && node === name)) throw answer.cause;
    }
    if (stay.length === 0) throw new PgquorumError('last_node', `node ${this.#given.node}`);
    const full = stay.filter(({ node }) => !isLearner(topology, node.name));
    return full.length > 0 ? full : stay;
  }

  /**
   * Moves the shards away while the node is still a full member. The node may be the only replica of a shard, and must
   * then accept writes during the move.
   */
  async #moveShards(): Promise<void> {
    this.#known(); // throws if it is not a member
    const staying = await this.#staying();
    await placeNodes(this.#nodes, { names: [this.#given.node], from: null, to: 'leaving' }, this.#given.by);
    await this.#giveShards(this.#mover, staying);
  }

  /** Moves the node's shards to the nodes that stay. Nodes that join, or are to be removed as well, get none. */
  async #giveShards(mover: Mover, staying: readonly Seen[]): Promise<void> {
    const leaving = staying.flatMap(({ removals }) => removals.map(({ node }) => node));
    const successors = staying
      .filter(({ node, joins }) => !joins && !leaving.includes(node.name))
      .map(({ node }) => node.name);
    const onSwitched = (): Promise<void> =>
      this.#job.report(progressAt(this.#step), { next: this.#step, moved: (this.#moved += 1) });
    // Nodes that leave together give up their shards in one plan.
    const { lost, node: own } = this.#given;
    const together = presentNodes(newestOf(staying.map(({ topology }) => topology))).flatMap(
      ({ name, withoutShards }) => (!lost && withoutShards === 'leaving' ? name : []),
    );
    await mover.run({ kind: 'leave', nodes: [own, ...together], successors }, { onSwitched });
  }

  async #mark(): Promise<void> {
    const { lost, despite } = this.#given;
    const leaver = this.#known();
    if (lost) await refuseAnswering(leaver, despite);
    // Collections may have been created in the meantime, so move their shards too.
    else await this.#moveShards();
    const survivors = await this.#survivors();
    await using store = new TopologyStore(lost ? survivors : [...survivors, leaver]);
    try {
      // Update the topology first: a node may have finished joining a moment ago.
      for (const survivor of survivors)
        await on(survivor, async (client) => proposeOwnState(store, client, await store.read()));
      await store.decide(this.#marking, this.#given.by);
    } catch (cause) {
      if (!lost || !hasCode(cause, 'replicas_unavailable')) throw cause;
      await this.#markOrRegroup(survivors);
    }
    failpoint('removal-marked');
    await this.#mover.release();
  }

  get #marking(): NodeCommand {
    const { node: name, lost } = this.#given;
    return { kind: 'begin-removal', name, lost, job: this.#job.id };
  }

  #markOrRegroup(survivors: readonly ClusterNode[]): Promise<void> {
    const { node, by } = this.#given;
    return decideOrRegroup(addressesOf(survivors), this.#marking, {
      by,
      onRegroup: (err) =>
        this.#options.logger.warn({ node, err }, 'the remaining nodes begin a new Raft group'),
    });
  }

  /**
   * Waits until the lost node has no vote. Another node may have given up its vote at the moment of the mark. The mark
   * is then decided, and yet the remaining voters have no majority without the lost node.
   */
  async #untilLostHasNoVote(): Promise<void> {
    const survivors = await this.#survivors();
    await using store = new TopologyStore(survivors);
    const lost = nodeNamed(await store.read(), this.#given.node);
    if (lost === undefined) return; // another job has removed it
    try {
      await store.untilNoVoter(lost.member);
    } catch (cause) {
      if (!hasCode(cause, 'replicas_unavailable')) throw cause;
      checkRemovedBy(nodeNamed(await store.read(), lost.name) ?? lost, this.#job.id);
      await store.release();
      await this.#markOrRegroup(survivors);
      await store.untilNoVoter(lost.member);
    }
  }

  /** Cancels the removal. This also works if no job has marked the node for removal yet. */
  async rollBack(): Promise<void> {
    const { lost, node: name } = this.#given;
    const leaver = this.#leaver;
    if (leaver === undefined) return; // another job has removed it
    // Shards that have already moved stay where they are.
    if (!lost) await this.#mover.rollBack({ kind: 'leave', nodes: [name], successors: [] });
    if (!lost) await placeNodes(this.#nodes, { names: [name], from: 'leaving', to: null });
    await using store = new TopologyStore(this.#nodes);
    const known = nodeNamed(await store.read(), name);
    // If the lost node was never marked, there is nothing to undo: it is not closed before its numbers are retired.
    // Propose nothing then, because there may be no majority.
    if (known === undefined || (lost && known.change === null)) return;
    const topology = await store.decide({ kind: 'cancel-removal', name, job: this.#job.id });
    if (lost) return;
    await on(leaver, async (client) => {
      await reconcilePlacement(client, topology, known.member);
      await openNode(client, name, async () => (await lockOwnEntry(client, name)).change === null);
    });
  }

  async #handOver(): Promise<void> {
    const leaver = this.#known();
    const survivors = await this.#survivors();
    const { signal } = this.#job;
    if (this.#given.staysAs !== undefined) await this.#handOverSchema(survivors);
    // Wait until the node holds no shard lease. If that takes too long, another node takes the leases over later, as
    // after a failure.
    await on(survivors[0]!, (client) =>
      until(async () => (await client.query(shardLeasesSql, [leaver.name])).rows.length === 0, {
        ...handOverPatience,
        signal,
      }),
    );
  }

  /** A migration that is running refuses the move. The job then waits, and tries again. */
  async #handOverSchema([successor]: readonly ClusterNode[]): Promise<void> {
    const move = { from: this.#given.node, to: successor!.name };
    await replaceSchemaNode(this.#nodes, move, this.#job.signal).catch((cause: unknown) => {
      throw hasCode(cause, 'schema_change_refused')
        ? new PgquorumError('not_ready', cause.detail, { cause })
        : cause;
    });
  }

  async #closed(): Promise<void> {
    const leaver = this.#known();
    const survivors = await this.#survivors();
    const options = this.#handing([...survivors, leaver]);
    await using sessions = new Sessions([leaver, ...survivors], connection);
    const [origin, ...targets] = logsOf(await sessions.onAll());
    await cutover({
      origins: [origin!],
      targets,
      collections: await collectionNames(await sessions.on(leaver.name)),
      catchUpMs: drainMs,
      drainMs,
      signal: options.signal,
      fence: lastingFence(() => this.#close(leaver)),
      compare: async () => {
        await emptyNode(leaver, survivors, options.signal);
        await this.#copySetAside([leaver], survivors);
        await compareAll(options);
      },
      // Nothing is committed here. The next step retires the node's numbers. Until then a rollback opens the node
      // again.
      commit: () => Promise.resolve(),
    });
  }

  async #close({ name, address }: ClusterNode): Promise<void> {
    const topology = await newestTopology(this.#nodes);
    await on({ name, address }, async (client) => {
      await storeTopology(client, topology);
      const check = async (): Promise<void> => checkRemovedBy(await lockOwnEntry(client, name), this.#job.id);
      await closeNode(
        client,
        name,
        `the node is being ${this.#given.staysAs ? 'demoted' : 'removed'}`,
        check,
      );
    });
    failpoint('removal-closed');
  }

  /**
   * Lets the remaining nodes apply what is left of the lost node's writes. A joining node is left out, because it
   * copies everything again from the others.
   */
  async #readToEnd(): Promise<void> {
    await this.#untilLostHasNoVote();
    const nodes = (await this.#staying()).filter(({ joins }) => !joins).map(({ node }) => node);
    const { signal } = this.#job;
    await this.#options.readToEnd?.(this.#known(), nodes, signal);
    // Settle the lost node's transactions in doubt. Now that it is marked as lost, the cluster commits no more of them.
    await settleTransactions(nodes, { gone: this.#given.node, on: nodes.map(({ name }) => name), signal });
  }

  async #retire(): Promise<void> {
    const { node: name } = this.#given;
    const survivors = await this.#survivors();
    await using store = new TopologyStore(survivors);
    const leaver = nodeNamed(await store.read(), name);
    // Wait until the node has given up its vote. A removed node has no running Raft member. If it stayed one of two
    // voters, the other could never decide again.
    if (leaver !== undefined) await store.untilNoVoter(leaver.member);
    const topology = await store.propose({ kind: 'remove-node', name, job: this.#job.id }, this.#given.by);
    for (const node of survivors) {
      await on(node, (client) =>
        reconcilePlacement(client, topology, nodeNamed(topology, node.name)!.member),
      );
      failpoint('removal-retired');
    }
    for (const node of survivors) {
      await on(node, (client) => forgetNode(client, this.#options.cluster, name));
      failpoint('removal-forgotten');
    }
  }

  async #demote(): Promise<void> {
    const { node: name, by } = this.#given;
    const survivors = await this.#survivors();
    await using store = new TopologyStore([...survivors, this.#known()]);
    await this.#handOverSchema(survivors);
    await store.untilNoVoter(nodeNamed(await store.read(), name)!.member);
    await store.propose({ kind: 'demote-node', name, job: this.#job.id }, by);
    await store.reconcileNodes();
  }

  /** Once the node knows that it is a learner, it refuses writes by itself, also in tables that are created later. */
  async #reopen(): Promise<void> {
    const learner = this.#known();
    const topology = await newestTopology(this.#nodes);
    await on(learner, async (client) => {
      await reconcilePlacement(client, topology, nodeNamed(topology, learner.name)!.member);
      await openNode(
        client,
        learner.name,
        async () => (await lockOwnEntry(client, learner.name)).change === null,
      );
    });
  }

  async #clean(): Promise<void> {
    const { node: name, lost, topics } = this.#given;
    const { cluster } = this.#options;
    const staying = await this.#staying();
    const survivors = staying.map(({ node }) => node);
    if (lost) {
      const { id: owner, signal } = this.#job;
      await using mover = new Mover({ ...this.#options, task: 'lost-node', owner, nodes: survivors, signal });
      // Take the lease for moving shards first, because the comparison would skip a shard that moves in the meantime.
      if (shardMaps(await newestTopology(survivors)).size > 0) await mover.acquire();
      if (survivors.length > 1) {
        await this.#copySetAside(survivors, survivors);
        await waitForNoParkedChanges(name, survivors, signal);
        await compareAll(this.#handing(survivors));
      }
      // Copy the shards that the lost node held to other nodes, from the remaining replicas.
      await this.#giveShards(mover, staying);
      // A joining node was not compared, so it copies again.
      for (const { node, joins } of staying)
        if (joins) await on(node, (client) => transaction(client, () => copyAnew(client, name)));
      // Report the gap only now, so that a consumer that copies the rows again gets all that have survived.
      const { node: reporter } = staying.find(({ joins }) => !joins) ?? staying[0]!;
      await on(reporter, (client) =>
        reportGap(client, `node ${name} was lost, and with it the end of its log`),
      );
    } else {
      const url = await urlOf(name, survivors);
      if (url !== null) await on({ name, address: { url } }, (client) => leaveTables(client, cluster, name));
      failpoint('removal-left');
    }
    if (topics === 'delete') this.#topics = (await this.#options.deleteTopics?.(name)) ?? [];
    // Delete the rows about the node again: a process that still knew the node may have written new ones.
    for (const node of survivors) await on(node, (client) => forgetNode(client, cluster, name));
    // Keep the address of a lost node. If the node comes back, it must be notified (returned.pg.ts).
    if (!lost) await decideOn(survivors, { kind: 'forget-address', name });
  }

  #copySetAside(sources: readonly ClusterNode[], targets: readonly ClusterNode[]): Promise<void> {
    const except = [...sources, ...targets].map(({ number }) => number);
    return copySetAside({ ...this.#options, sources, targets, except, signal: this.#job.signal });
  }

  #handing(nodes: readonly ClusterNode[]): HandOverOptions {
    const { cluster, limiters, logger } = this.#options;
    return { cluster, limiters, logger, nodes, signal: this.#job.signal };
  }
}

/**
 * Locks pgquorum.member_lock, and returns the node's entry in its own topology. Whoever closes or opens a node holds
 * this lock, so a job that was frozen cannot close a node after its removal was cancelled.
 */
async function lockOwnEntry(client: pg.Client, name: string): Promise<TopologyNode> {
  await client.query('lock table pgquorum.member_lock in exclusive mode');
  const node = nodeNamed(await readTopology(client), name);
  if (node === undefined) throw new PgquorumError('node_removed', `node ${name}`);
  return node;
}

const addressesOf = (nodes: readonly ClusterNode[]): NodeAddress[] => nodes.map(({ address }) => address);

const connection = { application: 'pgquorum membership', answerWithinMs: 120_000 };

const on = <T>(
  node: { readonly name: string; readonly address: Server },
  work: (client: pg.Client) => Promise<T>,
): Promise<T> => withConnection({ ...node.address, name: node.name }, connection, work);

interface Seen {
  readonly kind: 'seen';
  readonly node: ClusterNode;
  readonly topology: Topology;
  readonly joins: boolean;
  /** The removals that were requested on this node, and have neither ended nor been cancelled. */
  readonly removals: readonly Pick<RemoveArguments, 'node' | 'lost'>[];
}

type PeerAnswer =
  Seen | { readonly kind: 'unreachable'; readonly node: ClusterNode; readonly cause: unknown };

async function askPeer(node: ClusterNode): Promise<PeerAnswer> {
  try {
    return await on(node, async (client) => {
      const topology = await readTopology(client);
      const { rows } = await client.query<Seen['removals'][number]>(
        `select j.arguments ->> 'node' as node, (j.arguments ->> 'lost')::boolean as lost from pgquorum.job j
          where j.kind = $1 and j.state in ('waiting', 'running') and not j.cancel_requested`,
        [removeReplicaJob.kind],
      );
      const joining = await client.query('select from pgquorum.node where joining_since is not null');
      const joins = joining.rows.length > 0;
      return { kind: 'seen', node, topology, joins, removals: rows };
    });
  } catch (cause) {
    if (isUnreachable(cause) || hasCondition(cause, 'undefined_table', 'invalid_schema_name'))
      return { kind: 'unreachable', node, cause };
    throw cause;
  }
}

/** Returns the address of the removed node, or null if the topology has already forgotten it. */
async function urlOf(name: string, survivors: readonly ClusterNode[]): Promise<string | null> {
  const topology = newestOf(await Promise.all(survivors.map((node) => on(node, readTopology))));
  const url = nodesEverNamed(topology, name).at(-1)?.url ?? null;
  return url === null ? null : openAddress(url, addressesOf(survivors));
}
