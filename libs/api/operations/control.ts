/** The control plane: its leader, its topology and history, learners and witnesses. */
import { z } from 'zod';
import type { DecisionView, LeaderView, TopologyView } from '#core/health/index.ts';
import { addRequest } from '#core/topology/index.ts';
import { nodeAddress } from '#core/platform/config/settings.ts';
import { operations } from '../operation.ts';
import {
  accepted,
  answer,
  nodeName,
  nothing,
  page,
  pageQuery,
  seesCluster,
  shows,
  time,
  waitTimeout,
} from '../schemas.ts';
import { wire } from '../wire.ts';
import { allowSequences } from './replication.ts';

const { name, url, zone, weight } = nodeAddress.shape;
const transferRequest = z.strictObject({ to: name.optional().describe('Default: any other voter.') });
const witnessRequest = z.strictObject({ name, url, zone });
const learnerRequest = z.strictObject({
  name,
  url: url.optional(),
  zone: zone.unwrap().optional(),
  weight: weight.unwrap().optional(),
  allow: wire(addRequest.shape.allow.unwrap().optional(), allowSequences),
});

export const leaderFields = {
  leader: z
    .string()
    .nullable()
    .describe('Null during an election, and while no majority of the voters runs.'),
  term: z.int(),
  since: time.nullable(),
};
const leader = shows<LeaderView>()(z.object(leaderFields).meta({ id: 'Leader' }));
const stable = z.object({ index: z.int(), ...leaderFields }).meta({ id: 'Stable' });
export const role = z.enum(['voter', 'learner', 'witness']);
const nodeRole = z
  .object({ name: z.string(), role, index: z.int().describe('A topology with this index has the role.') })
  .meta({ id: 'NodeRole' });

const node = z
  .object({
    name: z.string(),
    number: z.int(),
    zone: z.string(),
    weight: z.number(),
    role,
    votes: z.boolean().describe('Follows the role after a moment. At most seven vote.'),
    state: z.enum(['joining', 'active', 'leaving', 'lost']),
    liveness: z
      .enum(['up', 'suspect', 'down', 'returning'])
      .describe('The leader decides this from the answers of the node.'),
    reachable: z.boolean().describe('Whether its database answers this gateway.'),
    served: z.boolean().describe('Whether a process takes part in decisions for it.'),
    index: z.int().nullable().describe('The index of the topology that it has.'),
    lagMs: z.number().nullable().describe('How far it is behind its slowest peer. Null for a witness.'),
    takesShards: z
      .boolean()
      .describe('False if it is a witness, has joined without shards, or gives them up.'),
    peers: z
      .array(
        z
          .object({
            name: z.string(),
            kind: z.enum(['full', 'thin']).describe('A thin edge leaves out the sharded collections.'),
          })
          .meta({ id: 'Peer' }),
      )
      .describe('The nodes with which it exchanges changes.'),
  })
  .meta({ id: 'TopologyNode' });
const names = z.array(z.string());
export const replicaSets = z
  .array(z.object({ name: z.string(), replicationFactor: z.int(), nodes: names }).meta({ id: 'ReplicaSet' }))
  .describe(
    'All replicas of a shard lie in one set. Each replication factor that is in use has its own sets.',
  );
const collection = z
  .object({
    name: z.string(),
    epoch: z.int().describe('Tells this collection from dropped ones of its name.'),
    revision: z.int(),
    shards: z.int(),
    map: z
      .array(z.object({ shard: z.int(), epoch: z.int(), replicas: names, next: names.nullable() }))
      .describe('Empty if every node holds every shard.'),
  })
  .meta({ id: 'TopologyCollection' });
const topology = shows<TopologyView>()(
  z
    .object({
      index: z.int(),
      ...leaderFields,
      nodes: z.array(node),
      sets: replicaSets,
      collections: z.array(collection),
    })
    .meta({ id: 'Topology' }),
);
const decision = shows<DecisionView>()(
  z
    .object({
      index: z.int(),
      at: time,
      by: z.string(),
      what: z.string(),
      refusal: z
        .object({ code: z.string(), detail: z.string() })
        .nullable()
        .describe('Why the command changed nothing.'),
    })
    .meta({ id: 'Decision' }),
);

const byName = z.object({ name: nodeName });

export const controlOperations = operations('cluster', {
  getLeader: {
    summary: 'The node that leads the decisions of the cluster.',
    guide: 'operating/regions.md#the-leader',
    http: 'GET /v1/cluster/leader',
    rpc: 'Cluster/GetLeader',
    client: 'cluster.leader',
    needs: ['topology:read'],
    answers: answer('The leader.', leader),
  },
  transferLeader: {
    summary: 'Hands the leadership to another voter.',
    http: 'POST /v1/cluster/leader/transfer',
    rpc: 'Cluster/TransferLeader',
    client: 'cluster.transferLeader',
    needs: ['cluster:admin'],
    topology: true,
    audit: { action: 'leader.transfer', fields: ['to'] },
    body: transferRequest.meta({ id: 'TransferRequest' }),
    bodyOptional: true,
    answers: answer('The new leader.', leader),
  },
  resumeVoters: {
    summary: 'Lets voters that wait after a restart take part without the missing ones. All leases end then.',
    http: 'POST /v1/cluster/resume',
    rpc: 'Cluster/ResumeVoters',
    client: 'cluster.resumeVoters',
    repeatable: true,
    needs: ['cluster:admin'],
    audit: { action: 'voters.resume', fields: [] },
    answers: answer(
      'No voter that can be reached waits any more.',
      z
        .strictObject({ resumed: z.array(z.string()).describe('The voters that were waiting.') })
        .meta({ id: 'Resumed' }),
    ),
  },
  getTopology: {
    summary: 'What the cluster has decided about nodes, collections and shards, with the lag of each node.',
    guide: 'operating/regions.md#the-topology',
    http: 'GET /v1/cluster/topology',
    rpc: 'Cluster/GetTopology',
    client: { byHand: 'cluster.topology' },
    // Clients that choose a node for their requests need only this right. They see only the collections on which they
    // have a right.
    needs: ['topology:read'],
    stream: true,
    query: z
      .strictObject({
        since: z
          .int()
          .min(0)
          .optional()
          .describe('Waits for a greater index. If none comes in time, the answer is the present topology.'),
        timeoutMs: waitTimeout,
      })
      .meta({ id: 'TopologyQuery' }),
    answers: answer('The topology. It is at most a second old.', topology),
  },
  listDecisions: {
    summary: 'The last 1,000 decisions of the cluster, and who asked for them.',
    guide: 'operating/regions.md#who-decided-what',
    http: 'GET /v1/cluster/history',
    rpc: 'Cluster/ListDecisions',
    client: { byHand: 'cluster.history' },
    needs: seesCluster,
    topology: true,
    query: z.strictObject(pageQuery),
    answers: answer('Newest first.', page(decision).meta({ id: 'DecisionPage' })),
  },
  waitForStable: {
    summary: 'Waits until the cluster has a leader and no change is under way. If not, 504 with the reasons.',
    guide: 'operating/regions.md#waiting-until-the-cluster-is-stable',
    http: 'GET /v1/cluster/stable',
    rpc: 'Cluster/WaitForStable',
    client: { byHand: 'cluster.waitForStable' },
    // Clients must not retry, because a retry would wait for the whole timeout again.
    repeatable: false,
    needs: seesCluster,
    topology: true,
    stream: true,
    query: z.strictObject({ timeoutMs: waitTimeout }),
    answers: answer('The cluster is stable.', stable),
  },
  addLearner: {
    summary: 'Makes a node a learner, which only serves reads. With a url, adds a new node as a learner.',
    guide: 'operating/nodes.md#learners-nodes-that-only-serve-reads',
    http: 'POST /v1/cluster/learners',
    rpc: 'Cluster/AddLearner',
    client: 'cluster.addLearner',
    needs: ['cluster:admin'],
    audit: { action: 'learners.add', fields: ['name'] },
    body: learnerRequest.meta({ id: 'NewLearner' }),
    answers: accepted,
  },
  removeLearner: {
    summary: 'Promotes a learner to a full node, when it has caught up.',
    guide: 'operating/nodes.md#changing-the-role',
    http: 'DELETE /v1/cluster/learners/{name}',
    rpc: 'Cluster/RemoveLearner',
    client: 'cluster.removeLearner',
    needs: ['cluster:admin'],
    audit: { action: 'learners.remove', fields: ['name'] },
    params: byName,
    answers: accepted,
  },
  addWitness: {
    summary: 'Adds a database that votes and holds no rows.',
    guide: 'operating/regions.md#two-nodes-and-a-witness',
    http: 'POST /v1/cluster/witness',
    rpc: 'Cluster/AddWitness',
    client: 'cluster.addWitness',
    repeatable: true,
    needs: ['cluster:admin'],
    audit: { action: 'witness.add', fields: ['name'] },
    body: witnessRequest.meta({ id: 'NewWitness' }),
    answers: answer('The witness is set up.', nodeRole),
  },
  removeWitness: {
    summary: 'Removes a witness, also one that cannot be reached.',
    http: 'DELETE /v1/cluster/witness/{name}',
    rpc: 'Cluster/RemoveWitness',
    client: 'cluster.removeWitness',
    needs: ['cluster:admin'],
    audit: { action: 'witness.remove', fields: ['name'] },
    params: byName,
    answers: nothing,
  },
});
