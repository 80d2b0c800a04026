/** The state of the nodes, and of the gateway itself. */
import { z } from 'zod';
import { causes, problemCodes, requestKinds, type Health } from '#core/health/index.ts';
import { levels } from '#core/platform/config/choices.ts';
import { breakerStates } from '#core/nodes/index.ts';
import { operations } from '../operation.ts';
import { answer, seesCluster, shortPage, shortPageQuery, shows, time } from '../schemas.ts';
import { httpOnly } from '../wire.ts';
import { embeddingStateFields, indexStateFields } from './collections.ts';
import { localReasons } from '#core/ddl/existing/local-reasons.ts';

export const tableTopic = z
  .object({
    collection: z.string(),
    topic: z.string(),
    format: z.enum(['debezium', 'debezium-schema']),
    partitions: z.int(),
    since: time.describe('When it was last switched on.'),
    state: z
      .enum(['starting', 'comparing', 'following', 'waiting', 'broken', 'no_collection'])
      .describe('Only `following` means that the topic has all rows, except those that wait.'),
    problem: z.string().optional().describe('Why it is `waiting` or `broken`.'),
    publisher: z.string().optional().describe('The node whose replicator publishes.'),
    sources: z.array(z.string()).describe('The nodes from which the rows are read.'),
    waitingRows: z.int().optional().describe('The rows that are known to differ from the topic.'),
    lagMs: z.number().optional().describe('How long the oldest write has waited for the topic.'),
    comparison: z
      .object({ cause: z.string(), dueForMs: z.number() })
      .meta({ id: 'DueComparison' })
      .optional()
      .describe('A comparison that runs or waits. Until it ends, the topic may lack earlier writes.'),
    lastComparison: z
      .object({ cause: z.string(), endedAt: time, tookMs: z.number(), differences: z.int() })
      .meta({ id: 'LastComparison' })
      .optional(),
  })
  .meta({ id: 'TableTopic' });

export const node = z
  .object({
    id: z.string(),
    number: z.int(),
    zone: z.string(),
    status: z.enum(['alive', 'degraded', 'suspect', 'down', 'returning', 'joining', 'leaving']),
    lastHeartbeat: time.nullable(),
    shards: z.int().nullable(),
    openConflicts: httpOnly(z.int().nullable()),
    deadLetters: httpOnly(z.int().nullable()),
    clockOffsetMs: z
      .number()
      .nullable()
      .describe('How far the clock of the node is ahead of the median of all nodes.'),
    problem: z.literal('clock_drift').nullable().describe('`clock_drift`, or null.'),
    breaker: z
      .enum(breakerStates)
      .describe(
        "The state of the gateway's circuit breaker for this node. If it is open, the node gets no requests.",
      ),
    primaryOf: z.int().nullable(),
  })
  .meta({ id: 'Node' });
const action = z
  .object({
    label: z.string().describe('The text for a button.'),
    command: z.string().describe('A line for a POSIX shell.'),
    operation: z
      .string()
      .optional()
      .describe('The id of the operation that does the same, if one call does.'),
    input: z
      .record(z.string(), z.unknown())
      .optional()
      .describe('The parameters and the fields of the body of that operation, in one object.'),
    destroys: z.boolean().describe('The step can lose data or decisions. Ask before you take it.'),
  })
  .meta({ id: 'HealthAction' });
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
    actions: z.array(action).describe('The steps that a command can take. The first one never destroys.'),
  })
  .meta({ id: 'HealthProblem' });
const unavailable = z
  .object({
    fails: z
      .array(z.enum(requestKinds))
      .describe('The requests that fail. `current_reads`: reads succeed, but may return old rows.'),
    collections: z.array(z.string()).describe('Empty if it is about the whole cluster.'),
    shards: z
      .array(z.int())
      .optional()
      .describe('The shards of each of these collections in which requests fail.'),
    consistency: z
      .enum(levels)
      .optional()
      .describe('The level at which writes fail. Absent if they fail at every level.'),
    what: z.string().describe('The same, for people.'),
  })
  .meta({ id: 'Unavailable' });
const lostWrites = z
  .object({
    collection: z.string(),
    count: z.int().describe('At least so many in the last 5 minutes.'),
    perMinute: z.number(),
    tolerated: z
      .boolean()
      .describe('They are few, or the collection accepts them. Otherwise they are a problem.'),
  })
  .meta({ id: 'LostWrites' });
const codesInMemory = z
  .object({
    collection: z.string(),
    bytes: z.int(),
    codes: z.int().describe('How many codes are in memory. Replicas share theirs.'),
    cells: z
      .int()
      .describe('Into how many cells of similar codes they are grouped. A small collection has none.'),
    nodes: z.array(z.string()).describe('The nodes whose codes are in memory.'),
    fields: z.array(z.string()).describe('The fields of filters whose values the gateway remembers.'),
    neededBytes: z.int().nullable().describe('About how much the collection needs, if it does not fit.'),
    problem: z.string().nullable().describe('Why the attempts to read the codes from a node keep failing.'),
  })
  .meta({ id: 'CodesInMemory' });
export const health = shows<Health>()(
  z
    .object({
      status: z.enum(['healthy', 'degraded', 'unavailable']),
      healthyNodes: z.int(),
      totalNodes: z.int(),
      unavailable: z
        .array(unavailable)
        .optional()
        .describe('What callers cannot do now, the worst first. Absent if they can do everything.'),
      problems: z.array(healthProblem),
      writer: z
        .object({ node: z.string().nullable(), open: z.boolean() })
        .meta({ id: 'WriterStatus' })
        .optional()
        .describe('Absent until the cluster has needed a writer.'),
      lostWrites: z
        .array(lostWrites)
        .optional()
        .describe('The collections in which writes have lost a conflict lately. Absent if there is none.'),
      archive: z
        .object({
          backup: z.string(),
          reachedAt: time.describe('The newest moment that can be restored.'),
          lagMs: z.number().describe('The age of that moment.'),
          completeAt: time
            .optional()
            .describe(
              'The archive has all that any node had committed by then. Absent while that is not known.',
            ),
          completeLagMs: z.number().optional().describe('The age of `completeAt`.'),
        })
        .meta({ id: 'ArchiveStatus' })
        .optional()
        .describe('How far the archive of changes reaches. Absent while none is known.'),
      tableTopics: z.array(tableTopic).optional().describe('Absent if no collection has one.'),
      transactionsInDoubt: z
        .object({
          count: z.int().describe('At least so many.'),
          oldestMs: z.number().describe('The age of the oldest.'),
        })
        .meta({ id: 'InDoubtSummary' })
        .optional()
        .describe('Absent if there is none. They are a problem only after 30 seconds.'),
      localTables: z
        .array(
          z
            .object({
              table: z.string(),
              reason: z.enum(localReasons),
              isDeclared: z.boolean().describe('Whether it is declared local.'),
              nodes: z.array(z.string()),
            })
            .meta({ id: 'LocalTable' }),
        )
        .optional()
        .describe('The tables of attached schemas that are not replicated. Absent if there is none.'),
      vectorIndexes: z
        .array(z.object({ collection: z.string(), ...indexStateFields }).meta({ id: 'BusyVectorIndex' }))
        .optional()
        .describe(
          'The indexes `async` that lack their codes, or have a build or a problem. Absent if there is none.',
        ),
      searchMemory: z
        .object({ bytes: z.int(), bytesMax: z.int(), collections: z.array(codesInMemory) })
        .meta({ id: 'SearchMemory' })
        .optional()
        .describe(
          'The codes in the memory of the gateway that answers. Absent if it has not needed any lately.',
        ),
      embedding: z
        .array(z.object({ collection: z.string(), ...embeddingStateFields }).meta({ id: 'BusyEmbedding' }))
        .optional()
        .describe(
          'The nodes with rows that wait for their embedding, or have failed. Absent if there is none.',
        ),
      upgrade: z
        .object({
          clusterVersion: z.int(),
          newestVersion: z.int().describe('The highest version that a running process knows.'),
          olderProcesses: z.int().describe('The number of running processes that do not know it.'),
        })
        .meta({ id: 'Upgrade' })
        .optional()
        .describe('Absent unless a process knows a higher version than the cluster has.'),
      moves: z
        .array(z.object({ collection: z.string(), shards: z.int() }).meta({ id: 'UnfinishedMoves' }))
        .optional()
        .describe('The shards whose move has begun, and has not ended. Absent if there is none.'),
    })
    .meta({ id: 'Health' }),
);
const text = (description: string, type: string) => ({ 200: { description, schema: z.string(), type } });

export const statusOperations = operations('cluster', {
  listNodes: {
    summary: 'The nodes of the cluster.',
    http: 'GET /v1/cluster/nodes',
    rpc: 'Cluster/ListNodes',
    client: { itemsOf: 'cluster.nodes' },
    needs: seesCluster,
    topology: true,
    query: shortPageQuery,
    answers: answer('The nodes, by number.', shortPage(node).meta({ id: 'NodePage' })),
  },
  getHealth: {
    summary: 'Whether the cluster is healthy, and its problems.',
    guide: 'operating/README.md',
    http: 'GET /v1/cluster/health',
    rpc: 'Cluster/GetHealth',
    client: 'cluster.health',
    tool: { name: 'health' },
    needs: seesCluster,
    answers: answer('The health of the cluster.', health),
  },
});

export const gatewayOperations = operations('operating', {
  getProcess: {
    summary: 'Whether the process answers.',
    http: 'GET /healthz',
    client: { byHand: 'alive' },
    needs: 'no key',
    answers: answer('The process answers.', z.object({ status: z.literal('ok') })),
  },
  getReadiness: {
    summary: 'Whether this gateway can serve. If not, 503 with the reasons.',
    guide: 'operating/monitoring.md#is-it-well',
    http: 'GET /readyz',
    client: { byHand: 'ready' },
    repeatable: false,
    needs: 'no key',
    answers: answer(
      'The gateway is ready.',
      z
        .object({ status: z.literal('ready'), warnings: z.array(z.string()).optional() })
        .meta({ id: 'Ready' }),
    ),
  },
  getMetrics: {
    summary: 'Metrics for Prometheus.',
    guide: 'reference/metrics.md',
    http: 'GET /metrics',
    client: { byHand: 'metrics' },
    needs: seesCluster,
    topology: true,
    answers: text('The metrics.', 'text/plain'),
  },
  getDocument: {
    summary: 'This OpenAPI document.',
    http: 'GET /openapi.json',
    client: { byHand: 'document' },
    // Anyone who may call some routes may know which routes exist.
    needs: 'any key',
    tenants: true,
    answers: answer('This OpenAPI document.', z.object({ openapi: z.string() })),
  },
});
