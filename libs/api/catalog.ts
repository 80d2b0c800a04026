/** The operations of the core. A new file in operations/ must be added here. Each feature has its own `api`. */
import { aliasOperations } from './operations/aliases.ts';
import { clashOperations } from './operations/clashes.ts';
import { collectionOperations } from './operations/collections.ts';
import { conflictOperations } from './operations/conflicts.ts';
import { consoleOperations } from './operations/console.ts';
import { controlOperations } from './operations/control.ts';
import { deadLetterOperations } from './operations/dead-letters.ts';
import { embeddedOperations } from './operations/embedded.ts';
import { jobOperations } from './operations/jobs.ts';
import { leaseOperations } from './operations/leases.ts';
import { mcpOperations } from './operations/mcp.ts';
import { overviewOperations } from './operations/overview.ts';
import { replicationOperations } from './operations/replication.ts';
import { rowOperations } from './operations/rows.ts';
import { schemaChangeOperations } from './operations/schema-changes.ts';
import { shardOperations } from './operations/shards.ts';
import { gatewayOperations, statusOperations } from './operations/status.ts';
import { vectorOperations } from './operations/vectors.ts';
import { versionOperations } from './operations/versions.ts';
import type { InputOf, Operation, ResultOf } from './operation.ts';
import { eventOperations } from './operations/events.ts';

export const api = {
  ...collectionOperations,
  ...aliasOperations,
  ...vectorOperations,
  ...rowOperations,
  ...conflictOperations,
  ...clashOperations,
  ...deadLetterOperations,
  ...replicationOperations,
  ...schemaChangeOperations,
  ...eventOperations,
  ...controlOperations,
  ...versionOperations,
  ...leaseOperations,
  ...shardOperations,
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

export const protoPackage = 'pgquorum.v1';

export const protoFileOf = (service: string): string => `pgquorum/v1/${service.toLowerCase()}.proto`;

/** The path as routers take it: parameters have the form `:name`. */
export const patternOf = ({ path }: Operation): string => path.replaceAll(/\{(\w+)\}/g, ':$1');

/** All operations that a gateway serves: those of the core, and those of its features. */
export class OperationCatalog {
  readonly all: readonly Operation[];
  /** The names of the gRPC services, without the package. */
  readonly services: readonly string[];
  readonly #byPattern: ReadonlyMap<string, readonly Operation[]>;
  readonly #byMethod: ReadonlyMap<string, Operation>;

  constructor(ofFeatures: readonly { readonly api: Readonly<Record<string, Operation>> }[]) {
    this.all = [{ api }, ...ofFeatures].flatMap((contract): Operation[] => Object.values(contract.api));
    this.services = [...new Set(this.all.flatMap(({ rpc }) => rpc?.split('/')[0] ?? []))];
    this.#byPattern = Map.groupBy(this.all, patternOf);
    this.#byMethod = new Map(this.all.map((operation) => [`${protoPackage}.${operation.rpc}`, operation]));
  }

  ofRoute(method: string, pattern: string): Operation | undefined {
    const wanted = method === 'HEAD' ? 'get' : method.toLowerCase();
    return this.#byPattern.get(pattern)?.find((operation) => operation.method === wanted);
  }

  /** `path` is `<full service name>/<method>`. */
  ofMethod(path: string): Operation | undefined {
    return this.#byMethod.get(path);
  }
}
