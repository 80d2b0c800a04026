/**
 * The operations to add, remove and resync replicas. Each starts a job, which checks everything again under locks. The
 * checks here only refuse at once what is known to be impossible.
 */
import { PgquorumError } from '#core/platform/errors/error.ts';
import { isFinished, type JobView } from '#core/jobs/job.ts';
import { refuseLostName } from '#core/cluster/topology/members.ts';
import { refuseAnswering } from '#core/membership/leaving/removable.pg.ts';
import {
  addJob,
  addReplicaJob,
  parseAdd,
  removeJob,
  removeReplicaJob,
  type AddedBy,
  type RemoveOptions,
} from '#core/cluster/topology/replica-request.ts';
import { sealAddress } from '#core/cluster/control/seal-address.ts';
import type { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import type { JobOperations } from './jobs.ts';

const jobsSeenMax = 100;

export class ReplicaOperations {
  readonly #jobs: JobOperations;
  readonly #nodes: Nodes;

  constructor(parts: { jobs: JobOperations; nodes: Nodes }) {
    this.#jobs = parts.jobs;
    this.#nodes = parts.nodes;
  }

  /** Makes the node copy the states of all keys from all other nodes. */
  async sync(node: string): Promise<JobView> {
    this.#check(node);
    return this.#jobs.start({ kind: 'sync', arguments: { node }, unit: 'keys' });
  }

  /** Adds a database to the cluster as a new node. */
  async add(body: unknown, added: AddedBy): Promise<JobView> {
    const request = parseAdd(body);
    if ([...this.#nodes.all, ...this.#nodes.witnesses].some(({ name }) => name === request.name))
      throw new PgquorumError('node_exists', `node ${request.name}`);
    refuseLostName(request.name, this.#nodes.members);
    await this.#checkAlone();
    const others = this.#nodes.all.map(({ address }) => address);
    return this.#jobs.start(addJob({ ...request, url: sealAddress(request.url, others) }, added));
  }

  /** Removes a node from the cluster. The node first hands over what it has, unless it is lost for good. */
  async remove(node: string, options: RemoveOptions): Promise<JobView> {
    this.#check(node);
    if (this.#nodes.all.length === 1) throw new PgquorumError('last_node', `node ${node}`);
    if (options.lost) await refuseAnswering(this.#nodes.byName(node)!, options.despite);
    // A lost node is removed even while other nodes join or leave: these may be waiting for the lost one.
    if (!options.lost) await this.#checkAlone(node);
    return this.#jobs.start(removeJob({ node, ...options }), node);
  }

  #check(node: string): void {
    if (this.#nodes.byName(node) === undefined) throw new PgquorumError('node_not_found', `node ${node}`);
  }

  /**
   * Throws if a node is being added or removed. `but`: this node may be joining, so that a node whose joining is stuck
   * can be removed.
   */
  async #checkAlone(but?: string): Promise<void> {
    for (const kind of [addReplicaJob, removeReplicaJob]) {
      const { items } = await this.#jobs.list({ kind, limit: jobsSeenMax });
      for (const { id, state, arguments: given } of items) {
        const { name, node } = given as { name?: string; node?: string };
        if (!isFinished(state) && (but === undefined || name !== but))
          throw new PgquorumError(
            'membership_busy',
            `job ${id}: node ${name ?? node} is ${kind === addReplicaJob ? 'added' : 'removed'}`,
          );
      }
    }
  }
}
