/** All operations of the gateway. A new file in features/ must be added here. */
import { aliasOperations } from './operations/aliases.ts';
import { attachSchemaOperations } from '#features/attach/contract.ts';
import { backupScheduleOperations } from '#features/backup/operations/schedule.ts';
import { backupOperations } from '#features/backup/operations/backups.ts';
import { clashOperations } from './operations/clashes.ts';
import { collectionOperations } from './operations/collections.ts';
import { conflictOperations } from './operations/conflicts.ts';
import { consoleOperations } from './operations/console.ts';
import { controlOperations } from './operations/control.ts';
import { deadLetterOperations } from './operations/dead-letters.ts';
import { documentOperations } from '#features/embedding/contract.ts';
import { embeddedOperations } from './operations/embedded.ts';
import { inDoubtOperations } from '#features/transactions/operations/in-doubt.ts';
import { jobOperations } from './operations/jobs.ts';
import { leaseOperations } from './operations/leases.ts';
import { lineOperations } from '#features/import-export/contract.ts';
import { mcpOperations } from './operations/mcp.ts';
import { overviewOperations } from './operations/overview.ts';
import { replicationOperations } from './operations/replication.ts';
import { rowOperations } from './operations/rows.ts';
import { schemaChangeOperations } from './operations/schema-changes.ts';
import { shardOperations } from './operations/shards.ts';
import { gatewayOperations, statusOperations } from './operations/status.ts';
import { streamOperations } from '#features/change-streams/contract.ts';
import { transactionOperations } from '#features/transactions/operations/transactions.ts';
import { searchOperations, vectorOperations } from './operations/vectors.ts';
import { versionOperations } from './operations/versions.ts';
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
