/** The operations on the control plane: its leader, its topology and history, learners and witnesses. */
import type { OnApplicationShutdown, OnModuleDestroy } from '@nestjs/common';
import { z } from 'zod';
import type { ControlBoard, ControlReading } from '#core/health/decisions/board.pg.ts';
import { TopologyStore } from '#core/cluster/control/store.pg.ts';
import { nodeNamed, presentNodes, type TopologyNode } from '#core/cluster/topology/topology.ts';
import {
  historyView,
  leaderView,
  reportOf,
  topologyView,
  unstableReasons,
  votersOf,
  type DecisionView,
  type LeaderView,
  type TopologyView,
} from '#core/health/decisions/views.ts';
import { addWitness, removeWitness, type WitnessOptions } from '#core/membership/witness/witness.pg.ts';
import { addRequest } from '#core/cluster/topology/replica-request.ts';
import type { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import type { JobView } from '#core/jobs/job.ts';
import type { Rights } from '#core/platform/access/rights.ts';
import { nodeAddress } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { checkFields, integerParameter, invalid, parseWith } from '#core/platform/requests/fields.ts';
import { pause } from '#core/platform/turns.ts';
import type { Caller } from './caller.ts';
import type { ClusterOperations } from './cluster.ts';
import { endOf, OpenStreams } from './open-streams.ts';
import type { ReplicaOperations } from './replicas.ts';

const { name: nodeName, url, zone, weight } = nodeAddress.shape;
export const transferRequest = z.strictObject({ to: nodeName.optional() });
export const witnessRequest = z.strictObject({ name: nodeName, url, zone });
export const learnerRequest = z.strictObject({
  name: nodeName,
  url: url.optional(),
  zone: zone.unwrap().optional(),
  weight: weight.unwrap().optional(),
  allow: addRequest.shape.allow.unwrap().optional(),
});

export interface RoleView {
  readonly name: string;
  readonly role: TopologyNode['role'];
  /** A topology with this index has the role. */
  readonly index: number;
}

export interface StableView extends LeaderView {
  readonly index: number;
}

type Query = Readonly<Record<string, unknown>>;

/** The default is shorter than the time after which proxies close a silent connection. */
export const waitMs = { default: 25_000, max: 600_000 };
const transferWithinMs = 10_000;
const lookEveryMs = 50;

export const waitMsOf = ({ timeoutMs = waitMs.default }: Query): number =>
  integerParameter('timeoutMs', timeoutMs, { min: 0, max: waitMs.max });

export interface ControlParts {
  /** The name of the cluster. */
  readonly name: string;
  readonly board: ControlBoard;
  readonly nodes: Nodes;
  readonly cluster: ClusterOperations;
  readonly replicas: ReplicaOperations;
}

export class ControlOperations implements OnModuleDestroy, OnApplicationShutdown {
  readonly #parts: ControlParts;
  readonly #waiting = new OpenStreams({ of: 'the topology', max: 2000 });

  constructor(parts: ControlParts) {
    this.#parts = parts;
  }

  async leader(): Promise<LeaderView> {
    return leaderView(await this.#parts.board.read());
  }

  /**
   * With `since`, waits for a topology with a greater index. If none comes in time, returns the present one. It shows
   * the collections that the caller may know of.
   */
  async topology(query: Query, caller: Caller, rights: Rights): Promise<TopologyView> {
    const { board, cluster } = this.#parts;
    checkFields(query, '', ['since', 'timeoutMs']);
    const withinMs = waitMsOf(query);
    const { since = null } = query;
    const known =
      since === null ? -1 : integerParameter('since', since, { min: 0, max: Number.MAX_SAFE_INTEGER });
    const isNewer = ({ topology }: ControlReading): boolean => topology.index > known;
    let reading = await board.read();
    if (!isNewer(reading)) reading = await this.#until(isNewer, withinMs, caller);
    const view = topologyView(reading, await cluster.replicas());
    if (rights.hasAny(['cluster:read', 'cluster:admin'])) return view;
    return { ...view, collections: view.collections.filter(({ name }) => rights.knows(name)) };
  }

  async history(): Promise<DecisionView[]> {
    return historyView((await this.#parts.board.read()).topology);
  }

  /** Throws `timeout` with the reasons. */
  async stable(query: Query, caller: Caller): Promise<StableView> {
    checkFields(query, '', ['timeoutMs']);
    const isStable = (now: ControlReading): boolean => this.#reasons(now).length === 0;
    const reading = await this.#until(isStable, waitMsOf(query), caller);
    const reasons = this.#reasons(reading);
    if (reasons.length > 0)
      throw new PgquorumError('timeout', `the cluster is not stable: ${reasons.slice(0, 10).join('; ')}`, {
        extra: { reasons },
      });
    return { index: reading.topology.index, ...leaderView(reading) };
  }

  /** The next request of the caller must find that this gateway uses the same nodes as the topology. */
  #reasons(reading: ControlReading): string[] {
    const reasons = unstableReasons(reading);
    if (reasons.length > 0) return reasons;
    const decided = presentNodes(reading.topology).filter(({ role }) => role !== 'witness');
    const used = this.#parts.nodes.all.filter(({ isJoining }) => !isJoining);
    const isSame =
      used.length === decided.length && used.every((node) => decided.some(({ name }) => name === node.name));
    return isSame ? [] : ['this gateway has not followed the last change of nodes yet'];
  }

  /** Resolves when the other voter leads. */
  async transfer(body: unknown, caller: Caller): Promise<LeaderView> {
    const { to } = parseWith(transferRequest, body === undefined ? {} : body);
    const before = await this.#until(() => true, 0, caller);
    const name = successor(before, to);
    if (name === leaderView(before).leader) return leaderView(before);
    await using store = new TopologyStore(this.#parts.nodes.all);
    await store.propose({ kind: 'transfer-leadership', name }, caller.principal);
    const leads = (now: ControlReading): boolean => leaderView(now).leader === name;
    const after = await this.#until(leads, transferWithinMs, caller);
    if (!leads(after)) throw new PgquorumError('timeout', `node ${name} has not taken over the leadership`);
    return leaderView(after);
  }

  /** Resolves when the cluster decides again, or at once if no voter waits. */
  async resume(by: string): Promise<{ resumed: string[] }> {
    await using store = new TopologyStore(this.#parts.nodes.all);
    return { resumed: await store.resume(by) };
  }

  /** Makes a node a learner. With a `url`, starts a job that adds a new node as a learner. */
  async addLearner(body: unknown, by: string): Promise<RoleView | JobView> {
    const { name, ...address } = parseWith(learnerRequest, body);
    if (address.url !== undefined) return this.#parts.replicas.add(body, { by, role: 'learner' });
    const [field] = Object.keys(address);
    if (field !== undefined) throw invalid(`${field}: is only for a new node, which also needs a url`);
    return this.#giveRole(name, 'learner', by);
  }

  /** Lets a learner vote again. */
  removeLearner(name: string, by: string): Promise<RoleView> {
    return this.#giveRole(name, 'voter', by);
  }

  async #giveRole(name: string, role: 'voter' | 'learner', by: string): Promise<RoleView> {
    await using store = new TopologyStore(this.#parts.nodes.all);
    const topology = await store.read();
    const node = nodeNamed(topology, name);
    if (node === undefined) throw new PgquorumError('node_not_found', `node ${name}`);
    const { index } =
      node.role === role ? topology : await store.propose({ kind: 'describe-node', name, role }, by);
    return { name, role, index };
  }

  async addWitness(body: unknown, by: string): Promise<RoleView> {
    const witness = { ...parseWith(witnessRequest, body), weight: 1 };
    const { index } = await addWitness(witness, this.#witnessOptions(by));
    return { name: witness.name, role: 'witness', index };
  }

  removeWitness(name: string, by: string): Promise<void> {
    return removeWitness(name, this.#witnessOptions(by));
  }

  #witnessOptions(by: string): WitnessOptions {
    const { name, nodes } = this.#parts;
    return { cluster: name, nodes: nodes.all.map(({ address }) => address), by };
  }

  /**
   * Returns the first reading for which `isDone` holds, or the last one when the time is over. Only readings that began
   * after this call count, so the caller sees the effects of what it did before.
   */
  #until(
    isDone: (reading: ControlReading) => boolean,
    withinMs: number,
    caller: Caller,
  ): Promise<ControlReading> {
    const calledMs = performance.now();
    return this.#waiting.during(caller, async (signal) => {
      for (; !signal.aborted; await pause(lookEveryMs, signal)) {
        const reading = await this.#parts.board.read();
        const isOver = performance.now() >= calledMs + withinMs;
        if (reading.beganMs >= calledMs && (isOver || isDone(reading))) return reading;
      }
      throw endOf(signal);
    });
  }

  onModuleDestroy(): void {
    this.#waiting.end();
  }

  /** Called after the last request. */
  onApplicationShutdown(): Promise<void> {
    return this.#parts.board.close();
  }
}

/** Returns who shall lead. Without `to`, this is another voter that runs, and a witness only if there is no node. */
function successor(reading: ControlReading, to: string | undefined): string {
  const { topology } = reading;
  const { leader } = leaderView(reading);
  const named = to === undefined ? undefined : nodeNamed(topology, to);
  if (to !== undefined && named === undefined) throw new PgquorumError('node_not_found', `node ${to}`);
  const votes = ({ member }: TopologyNode): boolean => votersOf(reading).includes(member);
  if (named !== undefined && !votes(named)) throw invalid(`to: node ${to} does not vote, so it cannot lead`);
  if (leader === null) throw new PgquorumError('not_ready', 'the cluster has no leader that could hand over');
  if (to === leader) return to;
  const [next] = (named === undefined ? presentNodes(topology) : [named])
    .filter((node) => node.name !== leader && votes(node) && reportOf(reading, node.member)?.isRunning)
    .toSorted((a, b) => Number(a.role !== 'voter') - Number(b.role !== 'voter'));
  if (next !== undefined) return next.name;
  throw new PgquorumError(
    'not_ready',
    to === undefined ? 'no other voter runs' : `node ${to} cannot be reached, or no replicator serves it`,
  );
}
