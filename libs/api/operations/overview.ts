/** The cluster at a glance: what happens now, and throughput and lag over the last hours. */
import { z } from 'zod';
import type { Traffic } from '#core/health/index.pg.ts';
import { samplesKeptMs } from '#core/health/index.ts';
import { operations } from '../operation.ts';
import { answer, integer, seesCluster, shows, time } from '../schemas.ts';
import { wire } from '../wire.ts';
import { leaderFields, replicaSets, role } from './control.ts';
import { edge } from './replication.ts';
import { health, node } from './status.ts';

export const rangeMsDefault = 3_600_000;

const overview = z
  .object({
    at: time,
    health,
    ...leaderFields,
    collections: z.int().nullable().describe('Their number. Null if no node answers.'),
    nodes: z
      .array(
        z
          .object({
            name: z.string(),
            zone: z.string(),
            role,
            ...node.pick({ status: true, shards: true, openConflicts: true, deadLetters: true }).shape,
            writesPerSecond: z
              .number()
              .nullable()
              .describe('Rows written on this node in the last seconds, also by SQL.'),
          })
          .meta({ id: 'OverviewNode' }),
      )
      .describe('With the witnesses.'),
    ports: z
      .object({ grpc: z.int(), sql: z.int().nullable().describe('Null if the SQL port is closed.') })
      .meta({ id: 'GatewayPorts' })
      .describe('The other ports on which this gateway listens.'),
    sets: replicaSets,
    edges: z.array(
      edge
        .extend({
          changesPerSecond: z
            .number()
            .nullable()
            .describe(
              'Changes applied in the last seconds. Null unless this gateway was asked shortly before.',
            ),
        })
        .meta({ id: 'OverviewEdge' }),
    ),
  })
  .meta({ id: 'Overview' });

const series = (what: string) =>
  wire(z.array(z.number().nullable()).describe(`${what} Null (in gRPC: NaN) if nothing was measured.`), {
    as: z.array(z.number()),
    write: (values) => values.map((value) => value ?? NaN),
  });

const traffic = shows<Traffic>()(
  z
    .object({
      from: time.describe('The start of the first step.'),
      stepMs: z.int(),
      steps: z.int().describe('The length of each series. At most 360.'),
      nodes: z.array(
        z
          .object({ name: z.string(), writesPerSecond: series('The average of each step.') })
          .meta({ id: 'NodeTraffic' }),
      ),
      edges: z.array(
        z
          .object({ from: z.string(), to: z.string(), lagMs: series('The greatest lag in each step.') })
          .meta({ id: 'EdgeTraffic' }),
      ),
      unreachable: z
        .array(z.string())
        .describe('Nodes whose samples could not be read. The others have theirs.'),
    })
    .meta({ id: 'Traffic' }),
);

export const overviewOperations = operations('cluster', {
  getOverview: {
    summary: 'Health, the leader, the nodes and what flows between them, in one answer.',
    guide: 'operating/monitoring.md#throughput-and-lag',
    http: 'GET /v1/overview',
    client: 'cluster.overview',
    needs: seesCluster,
    topology: true,
    answers: answer('The cluster at this moment.', overview),
  },
  getTraffic: {
    summary: 'Writes per second and lag over the last hours.',
    guide: 'operating/monitoring.md#throughput-and-lag',
    http: 'GET /v1/cluster/traffic',
    rpc: 'Cluster/GetTraffic',
    client: 'cluster.traffic',
    needs: seesCluster,
    topology: true,
    query: z
      .strictObject({
        rangeMs: integer(60_000, samplesKeptMs)
          .optional()
          .describe(`How far to look back. Default: ${rangeMsDefault}.`),
      })
      .meta({ id: 'TrafficQuery' }),
    answers: answer('A series for each node and each edge.', traffic),
  },
});
