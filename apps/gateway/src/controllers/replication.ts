/**
 * Serves the operations on replication: lag, bandwidth limits, adding and removing nodes, verification and preflight.
 */
import { Controller, Inject, Injectable, Module } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import {
  addReplicaJob,
  checkDemotable,
  isWitness,
  nodeNamed,
  promoteJob,
  refuseLostName,
  removeReplicaJob,
  resizeJob,
  type AddArguments,
  type AddedBy,
  type AddRequest,
  type AddSecret,
  type RemoveOptions,
  type ResizeRequest,
} from '#core/topology/index.ts';
import { preflightJob, refuseAnswering } from '#core/membership/index.pg.ts';
import { storedAddress } from '#core/topology/index.ts';
import { hasKnownPassword } from '#core/postgres/passwords.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { ThrottleStore } from '#core/nodes/throttle-store.pg.ts';
import { CollectionDirectory } from '#core/ddl/index.pg.ts';
import { JobBoard } from '#core/health/index.pg.ts';
import { defaultTimeoutMs } from '#core/quorum/index.ts';
import { invalid } from '#core/platform/requests/fields.ts';
import { syncJob, verifyJob } from '#core/replication/index.pg.ts';
import { isFinished, jobQuery, type JobView } from '#core/jobs/job.ts';
import { limitsOf } from '#core/platform/bandwidth/limits.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { pageOf } from '#core/platform/requests/list-query.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { parseVerifyRequest, verifyArguments } from '#core/replication/index.ts';
import { provide, SETTINGS } from '#host/gateway/core.module.ts';
import type { Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';
import { StatusViews, StatusModule } from './status.ts';
import { newestTopology } from '#core/topology/index.pg.ts';

const jobsSeenMax = 100;

/**
 * Adds, removes and resyncs nodes (the API calls them replicas). Each method starts a job, which checks everything
 * again under locks. The checks in this class only serve to refuse impossible requests early.
 */
@Injectable()
export class Replicas {
  constructor(
    @Inject(JobBoard) private readonly jobs: JobBoard,
    @Inject(Nodes) private readonly nodes: Nodes,
  ) {}

  /** Makes the node copy the states of all keys from all other nodes. */
  async sync(node: string): Promise<JobView> {
    this.#check(node);
    return this.jobs.start(syncJob.request({ node }));
  }

  /** Adds a database to the cluster as a new node. */
  async add(request: AddRequest, added: AddedBy): Promise<JobView> {
    const { node, secret } = this.#joiner(request, added);
    await this.#checkAlone();
    return this.jobs.start(addReplicaJob.request(node, secret));
  }

  #joiner(request: AddRequest, added: AddedBy): { node: AddArguments; secret: AddSecret } {
    const { name, zone, weight, allow, takesShards } = request;
    if ([...this.nodes.all, ...this.nodes.witnesses].some((node) => node.name === name))
      throw new PgquorumError('node_exists', `node ${name} is in the cluster already`);
    refuseLostName(this.nodes.topology, name);
    const others = this.nodes.all.map(({ address }) => address);
    return {
      node: { name, zone, weight, allow, ...added, ...(takesShards === false && { withoutShards: 'asked' }) },
      secret: { url: storedAddress(request.url, hasKnownPassword(request.url, others)) },
    };
  }

  /** Adds or removes several nodes, with one plan for the shards. */
  async resize({ add = [], giveShards = [], remove = [] }: ResizeRequest, by: string): Promise<JobView> {
    const names = [...add.map(({ name }) => name), ...giveShards, ...remove];
    const twice = names.find((name, at) => names.indexOf(name) < at);
    if (names.length === 0) throw invalid('add, giveShards or remove: name at least one node');
    if (twice !== undefined) throw invalid(`node ${twice} is named twice`);
    if (remove.length > 0 && remove.length < names.length)
      throw invalid('remove: first add the new nodes, and remove the others in a second request');
    for (const name of [...giveShards, ...remove]) this.#check(name);
    if (remove.length === this.nodes.all.length)
      throw new PgquorumError('last_node', `node ${remove.at(-1)}`);
    const joiners = add.map((request) => this.#joiner(request, { by }));
    await this.#checkAlone();
    const args = { add: joiners.map(({ node }) => node), giveShards, remove, by };
    return this.jobs.start(
      resizeJob.request(
        args,
        joiners.map(({ secret }) => secret),
      ),
      ...remove,
    );
  }

  /** Removes a node from the cluster. The node first hands over its data, unless it is permanently lost. */
  async remove(node: string, options: RemoveOptions): Promise<JobView> {
    this.#check(node);
    if (this.nodes.all.length === 1) throw new PgquorumError('last_node', `node ${node}`);
    if (options.lost) await refuseAnswering(this.nodes.byName(node)!, options.despite);
    // A lost node is removed even while other nodes join or leave, because their jobs may be waiting for it.
    if (!options.lost) await this.#checkAlone(node);
    return this.jobs.start(removeReplicaJob.request({ node, ...options }), node);
  }

  /** Makes a full node a learner, or a learner a full node. */
  async changeRole(name: string, role: 'voter' | 'learner', by: string): Promise<JobView> {
    const topology = await newestTopology(this.nodes.all);
    const node = nodeNamed(topology, name);
    if (node === undefined) throw new PgquorumError('node_not_found', `node ${name}`);
    if (node.role === 'witness') throw isWitness(node);
    if (node.role === role)
      throw invalid(`node ${name} is a ${role === 'voter' ? 'full node' : role} already`);
    if (role === 'learner') checkDemotable(topology, node);
    const down = this.nodes.all.find((other) => !other.isUp && (other.name === name || !other.isLearner));
    if (down !== undefined)
      throw new PgquorumError(
        'replicas_unavailable',
        `node ${down.name} is down, and a change of roles must compare its rows: start it, or remove it as lost`,
      );
    await this.#checkAlone();
    const demotion = {
      node: name,
      lost: false,
      despite: null,
      topics: 'keep',
      staysAs: 'learner',
      by,
    } as const;
    return role === 'voter'
      ? this.jobs.start(promoteJob.request({ node: name, by }), name)
      : this.jobs.start(removeReplicaJob.request(demotion), name);
  }

  #check(node: string): void {
    if (this.nodes.byName(node) === undefined) throw new PgquorumError('node_not_found', `node ${node}`);
  }

  /**
   * Throws if a node is being added or removed. A job that adds the node `but` is ignored, so that a stuck join can be
   * ended by removing that node.
   */
  async #checkAlone(but?: string): Promise<void> {
    for (const { kind } of [addReplicaJob, removeReplicaJob, resizeJob, promoteJob]) {
      const { items } = await this.jobs.list(jobQuery({ kind, limit: jobsSeenMax }));
      for (const job of items.filter(({ state }) => !isFinished(state))) {
        if (kind === resizeJob.kind)
          throw new PgquorumError('membership_busy', `job ${job.id} resizes the cluster`);
        if (kind === promoteJob.kind)
          throw new PgquorumError(
            'membership_busy',
            `job ${job.id}: node ${promoteJob.argumentsOf(job).node} is being promoted`,
          );
        const adds = kind === addReplicaJob.kind;
        const name = adds ? addReplicaJob.argumentsOf(job).name : removeReplicaJob.argumentsOf(job).node;
        if (!adds || name !== but)
          throw new PgquorumError(
            'membership_busy',
            `job ${job.id}: node ${name} is being ${adds ? 'added' : 'removed or demoted'}`,
          );
      }
    }
  }
}

@Controller()
export class ReplicationController {
  constructor(
    @Inject(StatusViews) private readonly status: StatusViews,
    @Inject(Replicas) private readonly replicas: Replicas,
    @Inject(ThrottleStore) private readonly throttle: ThrottleStore,
    @Inject(CollectionDirectory) private readonly directory: CollectionDirectory,
    @Inject(JobBoard) private readonly jobs: JobBoard,
    @Inject(Nodes) private readonly nodes: Nodes,
  ) {}

  @Serves(api.getLag)
  lag(): Promise<Result<'getLag'>> {
    return this.status.lag();
  }

  @Serves(api.listReplicas)
  async list(query: Input<'listReplicas'>): Promise<Result<'listReplicas'>> {
    return pageOf(await this.status.replicas(), query, ({ id }) => id);
  }

  @Serves(api.addReplica)
  async add(request: Input<'addReplica'>, { principal }: Call): Promise<Result<'addReplica'>> {
    return { job: await this.replicas.add(request, { by: principal }) };
  }

  @Serves(api.removeReplica)
  async remove(
    { node, lost = false, despite, topics = 'keep' }: Input<'removeReplica'>,
    { principal }: Call,
  ): Promise<Result<'removeReplica'>> {
    return {
      job: await this.replicas.remove(node, { lost, despite: despite ?? null, topics, by: principal }),
    };
  }

  @Serves(api.resize)
  async resize(request: Input<'resize'>, { principal }: Call): Promise<Result<'resize'>> {
    return { job: await this.replicas.resize(request, principal) };
  }

  @Serves(api.syncReplica)
  async sync({ node }: Input<'syncReplica'>): Promise<Result<'syncReplica'>> {
    return { job: await this.replicas.sync(node) };
  }

  @Serves(api.getThrottle)
  getThrottle(): Promise<Result<'getThrottle'>> {
    return this.throttle.get();
  }

  @Serves(api.setThrottle)
  setThrottle(
    { ifMatch, ...change }: Input<'setThrottle'>,
    { principal }: Call,
  ): Promise<Result<'setThrottle'>> {
    return this.throttle.set({ change, ifMatch: ifMatch ?? null, by: principal });
  }

  @Serves(api.verify)
  async verify(input: Input<'verify'>): Promise<Result<'verify'>> {
    const request = parseVerifyRequest(
      input,
      this.nodes.all.map(({ name }) => name),
    );
    if (request.collection !== null)
      await this.directory.get(request.collection, deadlineIn(defaultTimeoutMs));
    return {
      job: await this.jobs.start(verifyJob.request(verifyArguments(request))),
    };
  }

  @Serves(api.preflight)
  async preflight(): Promise<Result<'preflight'>> {
    return { job: await this.jobs.start(preflightJob.request({})) };
  }
}

@Module({
  imports: [StatusModule],
  controllers: [ReplicationController],
  providers: [
    Replicas,
    provide(
      ThrottleStore,
      [Nodes, SETTINGS],
      (nodes, settings) => new ThrottleStore(nodes, limitsOf(settings)),
    ),
  ],
  exports: [Replicas],
})
export class ReplicationModule {}
