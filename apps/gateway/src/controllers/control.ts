/** Serves the operations on the control plane: its leader, its topology and history, learners and witnesses. */
import { Controller, Inject, Module, type OnApplicationShutdown, type OnModuleDestroy } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { parseInput } from '#api/input.ts';
import { ControlBoard, type ControlReading } from '#core/health/index.pg.ts';
import { TopologyStore } from '#core/topology/index.pg.ts';
import { nodeNamed, presentNodes, type TopologyNode } from '#core/topology/index.ts';
import {
  historyView,
  leaderView,
  reportOf,
  topologyView,
  unstableReasons,
  votersOf,
} from '#core/health/index.ts';
import { addWitness, removeWitness, type WitnessOptions } from '#core/membership/index.pg.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { invalid } from '#core/platform/requests/fields.ts';
import { pageOf } from '#core/platform/requests/list-query.ts';
import { until } from '#core/platform/loops.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { provide, SETTINGS } from '#host/gateway/core.module.ts';
import { waitMsOf, type Call, type Caller } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';
import { endOf, OpenStreams } from '#host/gateway/serving/open-streams.ts';
import { Replicas, ReplicationModule } from './replication.ts';
import { StatusViews, StatusModule } from './status.ts';

const transferWithinMs = 10_000;
const pollEveryMs = 50;

@Controller()
export class ControlController implements OnModuleDestroy, OnApplicationShutdown {
  readonly #waiting = new OpenStreams({ of: 'the topology', max: 2000 });

  constructor(
    @Inject(SETTINGS) private readonly settings: Settings,
    @Inject(ControlBoard) private readonly board: ControlBoard,
    @Inject(Nodes) private readonly nodes: Nodes,
    @Inject(StatusViews) private readonly status: StatusViews,
    @Inject(Replicas) private readonly replicas: Replicas,
  ) {}

  @Serves(api.getLeader)
  async leader(): Promise<Result<'getLeader'>> {
    return leaderView(await this.board.read());
  }

  /**
   * With `since`, waits for a topology whose log index is greater than `since`. After a timeout, returns the current
   * topology. The answer lists only the collections that the caller may know of.
   */
  @Serves(api.getTopology)
  async topology(
    { since = -1, timeoutMs }: Input<'getTopology'>,
    call: Call,
  ): Promise<Result<'getTopology'>> {
    const { rights } = call;
    const isNewer = ({ topology }: ControlReading): boolean => topology.index > since;
    let reading = await this.board.read();
    if (!isNewer(reading)) reading = await this.#until(isNewer, waitMsOf(timeoutMs, call), call);
    const view = topologyView(reading, await this.status.replicas());
    if (rights.hasAny(['cluster:read', 'cluster:admin'])) return view;
    return { ...view, collections: view.collections.filter(({ name }) => rights.knows(name)) };
  }

  @Serves(api.listDecisions)
  async history(query: Input<'listDecisions'>): Promise<Result<'listDecisions'>> {
    return pageOf(historyView((await this.board.read()).topology), query, ({ index }) => String(index));
  }

  /**
   * Waits until the cluster is stable. If the time runs out, throws `timeout` with the reasons why it is not stable.
   */
  @Serves(api.waitForStable)
  async stable({ timeoutMs }: Input<'waitForStable'>, call: Call): Promise<Result<'waitForStable'>> {
    const isStable = (now: ControlReading): boolean => this.#reasons(now).length === 0;
    const reading = await this.#until(isStable, waitMsOf(timeoutMs, call), call);
    const reasons = this.#reasons(reading);
    if (reasons.length > 0)
      throw new PgquorumError('timeout', `the cluster is not stable: ${reasons.slice(0, 10).join('; ')}`, {
        extra: { reasons },
      });
    return { index: reading.topology.index, ...leaderView(reading) };
  }

  /**
   * Returns why the cluster is not stable. It also counts as unstable until this gateway uses the current list of
   * nodes, so that the caller's next request through this gateway uses that list.
   */
  #reasons(reading: ControlReading): string[] {
    const reasons = unstableReasons(reading);
    if (reasons.length > 0) return reasons;
    const decided = presentNodes(reading.topology).filter(({ role }) => role !== 'witness');
    const used = this.nodes.all.filter(({ isJoining }) => !isJoining);
    const isSame =
      used.length === decided.length &&
      used.every((node) =>
        decided.some(({ name, role }) => name === node.name && node.isLearner === (role === 'learner')),
      );
    return isSame ? [] : ['this gateway has not followed the last change of nodes yet'];
  }

  /** Resolves when the chosen voter has become the leader. */
  @Serves(api.transferLeader)
  async transfer({ to }: Input<'transferLeader'>, caller: Call): Promise<Result<'transferLeader'>> {
    const before = await this.#until(() => true, 0, caller);
    const name = successor(before, to);
    if (name === leaderView(before).leader) return leaderView(before);
    await using store = new TopologyStore(this.nodes.all);
    await store.propose({ kind: 'transfer-leadership', name }, caller.principal);
    const leads = (now: ControlReading): boolean => leaderView(now).leader === name;
    const after = await this.#until(leads, transferWithinMs, caller);
    if (!leads(after)) throw new PgquorumError('timeout', `node ${name} has not taken over the leadership`);
    return leaderView(after);
  }

  /**
   * After a restart, a voter may wait for the other voters. This lets it continue without those that do not answer.
   * Resolves when the cluster makes decisions again, or at once if no voter waits.
   */
  @Serves(api.resumeVoters)
  async resume(_: Input<'resumeVoters'>, { principal }: Call): Promise<Result<'resumeVoters'>> {
    await using store = new TopologyStore(this.nodes.all);
    return { resumed: await store.resume(principal) };
  }

  /** Demotes a node. With a `url`, adds a new node as a learner. */
  @Serves(api.addLearner)
  async addLearner(
    { name, ...address }: Input<'addLearner'>,
    { principal: by }: Call,
  ): Promise<Result<'addLearner'>> {
    if (address.url !== undefined) {
      // Fills in the defaults of a new node.
      const request = parseInput(api.addReplica, { name, ...address });
      return { job: await this.replicas.add(request, { by, role: 'learner' }) };
    }
    const [field] = Object.keys(address);
    if (field !== undefined) throw invalid(`${field}: is only for a new node, which also needs a url`);
    return { job: await this.replicas.changeRole(name, 'learner', by) };
  }

  @Serves(api.removeLearner)
  async removeLearner(
    { name }: Input<'removeLearner'>,
    { principal: by }: Call,
  ): Promise<Result<'removeLearner'>> {
    return { job: await this.replicas.changeRole(name, 'voter', by) };
  }

  @Serves(api.addWitness)
  async addWitness(request: Input<'addWitness'>, { principal: by }: Call): Promise<Result<'addWitness'>> {
    const witness = { ...request, weight: 1 };
    const { index } = await addWitness(witness, this.#witnessOptions(by));
    return { name: witness.name, role: 'witness', index };
  }

  @Serves(api.removeWitness)
  removeWitness({ name }: Input<'removeWitness'>, { principal: by }: Call): Promise<Result<'removeWitness'>> {
    return removeWitness(name, this.#witnessOptions(by));
  }

  #witnessOptions(by: string): WitnessOptions {
    return { cluster: this.settings.cluster, nodes: this.nodes.all.map(({ address }) => address), by };
  }

  /**
   * Polls the state of the control plane until `isDone` holds or the time is over, and returns the last reading. Only
   * readings that began after this call count, so the caller sees the effects of its earlier actions.
   */
  #until(
    isDone: (reading: ControlReading) => boolean,
    withinMs: number,
    caller: Caller,
  ): Promise<ControlReading> {
    const calledMs = monotonicMs();
    return this.#waiting.during(caller, async (signal) => {
      const read = async (): Promise<ControlReading | null> => {
        const reading = await this.board.read();
        const isOver = monotonicMs() >= calledMs + withinMs;
        return reading.beganMs >= calledMs && (isOver || isDone(reading)) ? reading : null;
      };
      const last = signal.aborted ? null : await until(read, { everyMs: pollEveryMs, stop: signal });
      if (last !== null) return last;
      throw endOf(signal);
    });
  }

  onModuleDestroy(): void {
    this.#waiting.end();
  }

  /** Called after the last request. */
  onApplicationShutdown(): Promise<void> {
    return this.board.close();
  }
}

/**
 * Chooses the next leader. Without `to`, it is another running voter. A witness is chosen only if no voter with rows is
 * available.
 */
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

@Module({
  imports: [StatusModule, ReplicationModule],
  controllers: [ControlController],
  providers: [provide(ControlBoard, [Nodes], (nodes) => new ControlBoard(nodes))],
  exports: [ControlBoard],
})
export class ControlModule {}
