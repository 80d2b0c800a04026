/** All operations of the gateway. A new file in features/ must be added here. */
import { aliasOperations } from './features/aliases.ts';
import { attachSchemaOperations } from './features/attach-schemas.ts';
import { backupScheduleOperations } from './features/backup-schedule.ts';
import { backupOperations } from './features/backups.ts';
import { clashOperations } from './features/clashes.ts';
import { collectionOperations } from './features/collections.ts';
import { conflictOperations } from './features/conflicts.ts';
import { consoleOperations } from './features/console.ts';
import { controlOperations } from './features/control.ts';
import { deadLetterOperations } from './features/dead-letters.ts';
import { documentOperations } from './features/documents.ts';
import { embeddedOperations } from './features/embedded.ts';
import { inDoubtOperations } from './features/in-doubt.ts';
import { jobOperations } from './features/jobs.ts';
import { leaseOperations } from './features/leases.ts';
import { lineOperations } from './features/lines.ts';
import { mcpOperations } from './features/mcp.ts';
import { overviewOperations } from './features/overview.ts';
import { replicationOperations } from './features/replication.ts';
import { rowOperations } from './features/rows.ts';
import { schemaChangeOperations } from './features/schema-changes.ts';
import { shardOperations } from './features/shards.ts';
import { gatewayOperations, statusOperations } from './features/status.ts';
import { streamOperations } from './features/streams.ts';
import { transactionOperations } from './features/transactions.ts';
import { searchOperations, vectorOperations } from './features/vectors.ts';
import { versionOperations } from './features/versions.ts';
import type { InputOf, Operation, ResultOf } from './operation.ts';

export const api = {
  ...collectionOperations,
  ...attachSchemaOperations,
  ...aliasOperations,
  ...vectorOperations,
  ...rowOperations,
  ...documentOperations,
  ...searchOperations,
  ...lineOperations,
  ...transactionOperations,
  ...inDoubtOperations,
  ...conflictOperations,
  ...clashOperations,
  ...deadLetterOperations,
  ...replicationOperations,
  ...schemaChangeOperations,
  ...streamOperations,
  ...controlOperations,
  ...versionOperations,
  ...leaseOperations,
  ...shardOperations,
  ...backupOperations,
  ...backupScheduleOperations,
  ...statusOperations,
  ...overviewOperations,
  ...jobOperations,
  ...embeddedOperations,
  ...gatewayOperations,
  ...consoleOperations,
  ...mcpOperations,
};

/** The first argument of the method that serves an operation. */
export type Input<Id extends keyof typeof api> = InputOf<(typeof api)[Id]>;
/** The return value of the method that serves an operation. */
export type Result<Id extends keyof typeof api> = ResultOf<(typeof api)[Id]>;

export const allOperations: readonly Operation[] = Object.values(api);

export const protoPackage = 'pgquorum.v1';

/** The names of the gRPC services, without the package. */
export const services = [...new Set(allOperations.flatMap(({ rpc }) => rpc?.split('/')[0] ?? []))];

export const protoFileOf = (service: string): string => `pgquorum/v1/${service.toLowerCase()}.proto`;

/** The path as routers take it: parameters have the form `:name`. */
export const patternOf = ({ path }: Operation): string => path.replaceAll(/\{(\w+)\}/g, ':$1');

const byPattern = Map.groupBy(allOperations, patternOf);
const byMethod = new Map(allOperations.map((operation) => [`${protoPackage}.${operation.rpc}`, operation]));

export function operationOfRoute(method: string, pattern: string): Operation | undefined {
  const wanted = method === 'HEAD' ? 'get' : method.toLowerCase();
  return byPattern.get(pattern)?.find((operation) => operation.method === wanted);
}

/** `path` is `<full service name>/<method>`. */
export const operationOfMethod = (path: string): Operation | undefined => byMethod.get(path);
