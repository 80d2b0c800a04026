/** Contracts of the routes about the control plane. */
import { z } from 'zod';
import type { DecisionView, LeaderView, TopologyView } from '#core/health/decisions/views.ts';
import {
  learnerRequest,
  transferRequest,
  waitMs,
  witnessRequest,
  type RoleView,
  type StableView,
} from '../operations/control.ts';
import {
  answer,
  integer,
  nodeName,
  nothing,
  page,
  pageQuery,
  shows,
  time,
  type RouteContract,
} from './route.ts';
import { accepted } from './versions.ts';

const leaderFields = {
  leader: z
    .string()
    .nullable()
    .describe('Null during an election, and while no majority of the voters runs.'),
  term: z.int(),
  since: time.nullable(),
};
const leader = shows<LeaderView>()(z.object(leaderFields).meta({ id: 'Leader' }));
const stable = shows<StableView>()(z.object({ index: z.int(), ...leaderFields }).meta({ id: 'Stable' }));
const role = z.enum(['voter', 'learner', 'witness']);
const nodeRole = shows<RoleView>()(
  z.object({ name: z.string(), role, index: z.int() }).meta({ id: 'NodeRole' }),
);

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
  })
  .meta({ id: 'TopologyNode' });
const names = z.array(z.string());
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
    .object({ index: z.int(), ...leaderFields, nodes: z.array(node), collections: z.array(collection) })
    .meta({ id: 'Topology' }),
);
const decision = shows<DecisionView>()(
  z
    .object({
      index: z.int(),
      at: time,
      by: z.string(),
      what: z.string(),
      refusal: z.object({ code: z.string(), detail: z.string() }).nullable(),
    })
    .meta({ id: 'Decision' }),
);

const tag = 'cluster';
const timeoutMs = integer(0, waitMs.max).optional().describe(`How long to wait. Default: ${waitMs.default}.`);
const byName = z.object({ name: nodeName });

export const controlRoutes: readonly RouteContract[] = [
  {
    tag,
    method: 'get',
    path: '/v1/cluster/leader',
    id: 'getLeader',
    summary: 'The node that leads the decisions of the cluster.',
    answers: answer('The leader.', leader),
  },
  {
    tag,
    method: 'post',
    path: '/v1/cluster/leader/transfer',
    id: 'transferLeader',
    summary: 'Hands the leadership to another voter.',
    body: transferRequest.meta({ id: 'TransferRequest' }),
    bodyOptional: true,
    answers: answer('The new leader.', leader),
  },
  {
    tag,
    method: 'post',
    path: '/v1/cluster/resume',
    id: 'resumeVoters',
    summary: 'Lets voters that wait after a restart take part without the missing ones. All leases end then.',
    answers: answer(
      'No voter that can be reached waits any more.',
      z
        .strictObject({ resumed: z.array(z.string()).describe('The voters that were waiting.') })
        .meta({ id: 'Resumed' }),
    ),
  },
  {
    tag,
    method: 'get',
    path: '/v1/cluster/topology',
    id: 'getTopology',
    summary: 'What the cluster has decided about nodes, collections and shards, with the lag of each node.',
    query: z
      .strictObject({
        since: z
          .int()
          .min(0)
          .optional()
          .describe('Waits for a greater index. If none comes in time, the answer is the present topology.'),
        timeoutMs,
      })
      .meta({ id: 'TopologyQuery' }),
    answers: answer('The topology. It is at most a second old.', topology),
  },
  {
    tag,
    method: 'get',
    path: '/v1/cluster/history',
    id: 'listDecisions',
    summary: 'The last 1,000 decisions of the cluster, and who asked for them.',
    query: z.strictObject(pageQuery),
    answers: answer('Newest first.', page(decision).meta({ id: 'DecisionPage' })),
  },
  {
    tag,
    method: 'get',
    path: '/v1/cluster/stable',
    id: 'waitForStable',
    summary: 'Waits until the cluster has a leader and no change is under way. If not, 504 with the reasons.',
    query: z.strictObject({ timeoutMs }),
    answers: answer('The cluster is stable.', stable),
  },
  {
    tag,
    method: 'post',
    path: '/v1/cluster/learners',
    id: 'addLearner',
    summary: 'Takes the vote from a node. With a url, adds a new node that never votes.',
    body: learnerRequest.meta({ id: 'NewLearner' }),
    answers: { ...answer('The node is a learner.', nodeRole), ...accepted },
  },
  {
    tag,
    method: 'delete',
    path: '/v1/cluster/learners/{name}',
    id: 'removeLearner',
    summary: 'Lets a learner vote again. It stays in the cluster.',
    params: byName,
    answers: answer('The node may vote.', nodeRole),
  },
  {
    tag,
    method: 'post',
    path: '/v1/cluster/witness',
    id: 'addWitness',
    summary: 'Adds a database that votes and holds no rows.',
    body: witnessRequest.meta({ id: 'NewWitness' }),
    answers: answer('The witness is set up.', nodeRole),
  },
  {
    tag,
    method: 'delete',
    path: '/v1/cluster/witness/{name}',
    id: 'removeWitness',
    summary: 'Removes a witness, also one that cannot be reached.',
    params: byName,
    answers: nothing,
  },
];
