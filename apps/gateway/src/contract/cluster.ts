/** Contracts of the routes about nodes, shards, jobs and operation. */
import { z } from 'zod';
import type { JobList } from '#core/data/jobs/board.pg.ts';
import { breakerStates } from '#core/cluster/nodes/breaker.ts';
import { causes, problemCodes, type Health } from '#core/health/problems/problem.ts';
import type { ClusterOperations } from '../operations/cluster.ts';
import { moveRequest, type MeasuredShardView } from '../operations/shards.ts';
import { conflict } from './conflicts.ts';
import { lag } from './replication.ts';
import { answer, inCollection, page, pageQuery, shows, time, uuid, type RouteContract } from './route.ts';
import { accepted, job, jobState } from './versions.ts';
import { key } from './vectors.ts';

export const node = shows<Awaited<ReturnType<ClusterOperations['nodes']>>[number]>()(
  z
    .object({
      id: z.string(),
      number: z.int(),
      zone: z.string(),
      status: z.enum(['alive', 'degraded', 'suspect', 'down', 'returning', 'joining', 'leaving']),
      lastHeartbeat: time.nullable(),
      shards: z.int().nullable(),
      openConflicts: z.int().nullable(),
      deadLetters: z.int().nullable(),
      clockOffsetMs: z.number().nullable(),
      problem: z.literal('clock_drift').nullable(),
      breaker: z
        .enum(breakerStates)
        .describe(
          "The state of the gateway's circuit breaker for this node. If it is open, the node gets no requests.",
        ),
      primaryOf: z.int().nullable(),
    })
    .meta({ id: 'Node' }),
);
const healthProblem = z
  .object({
    code: z.enum(problemCodes),
    node: z
      .string()
      .optional()
      .describe('The node that has the problem. For an edge, the node that receives the changes.'),
    origin: z.string().optional().describe('For an edge, the node that the changes come from.'),
    collection: z.string().optional(),
    what: z.string().describe('Describes the problem for people.'),
    since: time.describe('If no database knows the time, when this gateway first saw the problem.'),
    cause: z.enum(causes).describe('The kind of cause, for programs.'),
    why: z.string().describe('The cause, for people.'),
    next: z.string().describe('Tells the operator the next step.'),
  })
  .meta({ id: 'HealthProblem' });
export const health = shows<Health>()(
  z
    .object({
      status: z.enum(['healthy', 'degraded', 'unavailable']),
      healthyNodes: z.int(),
      totalNodes: z.int(),
      problems: z.array(healthProblem),
    })
    .meta({ id: 'Health' }),
);
export const shard = shows<MeasuredShardView>()(
  z
    .object({
      id: z.int(),
      primary: z.string().nullable(),
      replicas: z.array(z.string()),
      next: z.array(z.string()).optional(),
      status: z.enum(['active', 'moving', 'degraded', 'unavailable']),
      rows: z
        .int()
        .nullable()
        .describe('This field and the next two are null if they could not be measured.'),
      bytes: z.int().nullable(),
      writesPerSecond: z.number().nullable(),
      readsPerSecond: z.number().describe('Counts only reads through the gateway that answers this request.'),
    })
    .meta({ id: 'Shard' }),
);
export const shardOfKey = z
  .object({ shard: z.int(), primary: z.string().nullable(), replicas: z.array(z.string()) })
  .meta({ id: 'ShardOfKey' });
export const jobList = shows<JobList>()(
  page(job)
    .extend({
      unreachable: z
        .array(z.string())
        .optional()
        .describe('Nodes that could not be reached. The list does not contain their jobs.'),
    })
    .meta({ id: 'JobPage' }),
);

const tag = 'cluster';
const shardsPath = '/v1/cluster/shards/{collection}';

const nodeRoutes: readonly RouteContract[] = [
  {
    tag,
    method: 'get',
    path: '/v1/cluster/nodes',
    id: 'listNodes',
    summary: 'The nodes of the cluster.',
    query: z.strictObject(pageQuery),
    answers: answer('The nodes, by number.', page(node).meta({ id: 'NodePage' })),
  },
  {
    tag,
    method: 'get',
    path: '/v1/cluster/health',
    id: 'getHealth',
    summary: 'Whether the cluster is healthy, and its problems.',
    answers: answer('The health of the cluster.', health),
  },
  {
    tag,
    method: 'get',
    path: shardsPath,
    id: 'listShards',
    summary: 'The shards of a collection, their replicas, and the number of rows.',
    params: inCollection,
    query: z.strictObject(pageQuery),
    answers: answer('By number.', page(shard).meta({ id: 'ShardPage' })),
  },
  {
    tag,
    method: 'get',
    path: `${shardsPath}/of/{key}`,
    id: 'getShardOfKey',
    summary: 'The shard of a key.',
    params: inCollection.extend({ key }),
    answers: answer('The shard.', shardOfKey),
  },
  {
    tag,
    method: 'post',
    path: `${shardsPath}/{shard}/move`,
    id: 'moveShard',
    summary: 'Moves a shard from one node to another.',
    params: inCollection.extend({ shard: z.string().regex(/^(0|[1-9]\d{0,4})$/) }),
    body: moveRequest.meta({ id: 'MoveRequest' }),
    answers: accepted,
  },
];

const byId = z.object({ id: uuid });

const jobRoutes: readonly RouteContract[] = [
  {
    tag: 'jobs',
    method: 'get',
    path: '/v1/jobs',
    id: 'listJobs',
    summary: 'Jobs, newest first.',
    query: z
      .strictObject({
        state: jobState.optional(),
        kind: z
          .string()
          .regex(/^[a-z][a-z0-9-]{0,47}$/)
          .optional(),
        ...pageQuery,
      })
      .meta({ id: 'JobQuery' }),
    answers: answer('A page.', jobList),
  },
  {
    tag: 'jobs',
    method: 'get',
    path: '/v1/jobs/{id}',
    id: 'getJob',
    summary: 'A job, with its progress and its result.',
    params: byId,
    answers: answer('The job.', job),
  },
  {
    tag: 'jobs',
    method: 'delete',
    path: '/v1/jobs/{id}',
    id: 'cancelJob',
    summary: 'Cancels a job.',
    params: byId,
    answers: accepted,
  },
];

const operating = 'operating';
const text = (description: string, type: string) => ({ 200: { description, schema: z.string(), type } });

const operatingRoutes: readonly RouteContract[] = [
  {
    tag: operating,
    method: 'get',
    path: '/healthz',
    id: 'getProcess',
    summary: 'Whether the process answers.',
    answers: answer('The process answers.', z.object({ status: z.literal('ok') })),
  },
  {
    tag: operating,
    method: 'get',
    path: '/readyz',
    id: 'getReadiness',
    summary: 'Whether this gateway can serve. If not, 503 with the reasons.',
    answers: answer('The gateway is ready.', z.object({ status: z.literal('ready') }).meta({ id: 'Ready' })),
  },
  {
    tag: operating,
    method: 'get',
    path: '/metrics',
    id: 'getMetrics',
    summary: 'Metrics for Prometheus.',
    answers: text('The metrics.', 'text/plain'),
  },
  {
    tag: operating,
    method: 'get',
    path: '/v1/overview',
    id: 'getOverview',
    summary: 'The data of the live page at /.',
    answers: answer(
      'The state of all nodes.',
      z
        .object({
          at: time,
          health,
          nodes: z.array(node),
          lag,
          conflicts: z.array(
            conflict.pick({ id: true, collection: true, key: true, kind: true, foundAt: true }),
          ),
          written: z.int(),
        })
        .meta({ id: 'Overview' }),
    ),
  },
  {
    tag: operating,
    method: 'get',
    path: '/openapi.json',
    id: 'getDocument',
    summary: 'This OpenAPI document.',
    answers: answer('This OpenAPI document.', z.object({ openapi: z.string() })),
  },
  {
    tag: operating,
    method: 'get',
    path: '/',
    id: 'getDashboard',
    summary: 'A live page for browsers.',
    answers: text('The page.', 'text/html'),
  },
];

export const clusterRoutes: readonly RouteContract[] = [...nodeRoutes, ...jobRoutes, ...operatingRoutes];
