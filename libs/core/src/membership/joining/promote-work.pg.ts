/**
 * The job `promote` makes a learner a full node. Each step may be repeated.
 *
 * Invariant: when the learner begins to count, it has every write that was acknowledged before the full nodes last
 * changed. Later writes are on a majority of those nodes, and each majority with the learner overlaps with it
 * (model/consistency.ts). The opposite step is a removal that keeps the node (leaving/remove-work.pg.ts).
 */
import type { JobWork } from '../../jobs/job.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import {
  compareAll,
  dropPurged,
  hasApplied,
  syncWork,
  type HandOverOptions,
} from '../../replication/index.pg.ts';
import { TopologyStore } from '../../topology/index.pg.ts';
import { isLearner, withoutLearners, type PromoteJob } from '../../topology/index.ts';
import { startTakingShards, takeHorizons } from './finish-join.pg.ts';

const connection = { application: 'pgquorum joining', answerWithinMs: 120_000 };

export const promoteWork =
  (options: Omit<HandOverOptions, 'nodes' | 'signal'>): JobWork<PromoteJob> =>
  async (job, context) => {
    const { signal } = job;
    const { node: name, by } = job.arguments;
    const learner = context.nodes.find((node) => node.name === name);
    if (learner === undefined) throw new PgquorumError('node_not_found', `node ${name}`);
    await using sessions = new Sessions(context.nodes, connection);
    await using store = new TopologyStore(context.nodes);
    let topology = await store.read();
    if (isLearner(topology, name)) {
      const full = withoutLearners(topology, context.nodes);
      // A node that has this topology confirms no write for an earlier set of nodes.
      await store.reconcileNodes();
      for (const origin of full) await hasApplied(origin, [learner], signal);
      const client = await sessions.on(name);
      await dropPurged({ ...options, client, peers: [await sessions.on(full[0]!.name)], signal });
      await compareAll({ ...options, nodes: [...full, learner], signal });
      await takeHorizons(client, full);
      topology = await store.propose(
        { kind: 'promote-node', name, compared: full.map((node) => node.name) },
        by,
      );
    }
    await store.reconcileNodes();
    // Only a copy brings the ids of the requests that the full nodes have folded without the learner. Gateways ask a
    // node last while it copies.
    const result = await syncWork()(job, context);
    await startTakingShards(await sessions.on(name), topology, name);
    return result;
  };
