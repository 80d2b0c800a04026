/** The configuration for programs that embed replication. Converts it to the settings that the applications use. */
import { readSettings } from '#core/platform/secrets/secrets.ts';
import { settingsTableWith, type Settings } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { createLogger, type Logger } from '#core/platform/observability/logger.ts';
import { nodeMajorMin } from '#core/platform/node-version.ts';
import { features } from '#features/index.ts';

export interface ReplicaAddress {
  readonly name: string;
  /** `postgres://…` with the unprivileged role that pgquorum uses. */
  readonly url: string;
  readonly zone?: string;
  readonly weight?: number;
}

export interface ReplicationConfig {
  /** The addresses of the nodes. Set either `nodes` or `discovery`. For an existing cluster, one node is enough. */
  readonly nodes?: readonly ReplicaAddress[];
  /** Finds the nodes in DNS. */
  readonly discovery?: {
    /** `postgres+srv://…` or `postgres+dns://…` */
    readonly url: string;
    /** A new cluster is initialized only if DNS names exactly this many databases. Default: never initialize one. */
    readonly initialNodes?: number;
  };
  readonly cluster?: string;
  /** On how many nodes each shard of a new collection is stored. Default: all nodes. */
  readonly replicationFactor?: number;
  /** The default consistency level of writes. */
  readonly consistencyLevel?: 'one' | 'quorum' | 'all';
  /** How long a small batch may wait for more changes before it is applied. */
  readonly syncIntervalMs?: number;
  readonly batchSize?: number;
  /** Compress messages in Kafka. */
  readonly compression?: boolean;
  /** The default conflict strategy of collections. */
  readonly conflictResolution?: 'lww' | 'vector-clock';
  /** If set, the change log is Kafka. */
  readonly kafkaBrokers?: readonly string[];
  /** Names of the nodes to which this process replicates changes. Default: all nodes. */
  readonly serves?: readonly string[];
  /** The lowest level that is logged. Default: nothing is logged. */
  readonly logLevel?: Settings['logLevel'];
  /** Receives the log lines (JSON), which otherwise go to standard output. */
  readonly onLog?: (line: string) => void;
  /** Any other setting, by its name in docs/reference/settings.md: `{ PGQUORUM_APPLY_LANES: '4' }`. */
  readonly settings?: Readonly<Record<string, string>>;
}

/** Reads neither the environment nor a file. The program that embeds replication provides all settings. */
export function settingsOf(config: ReplicationConfig): Settings {
  const { nodes, discovery, replicationFactor, compression } = config;
  const variables: Record<string, string | undefined> = {
    PGQUORUM_NODES: nodes && JSON.stringify(nodes),
    PGQUORUM_DISCOVERY: discovery?.url,
    PGQUORUM_DISCOVERY_INITIAL_NODES: discovery?.initialNodes?.toString(),
    PGQUORUM_CLUSTER: config.cluster,
    PGQUORUM_CONSISTENCY_LEVEL: config.consistencyLevel,
    PGQUORUM_SYNC_INTERVAL_MS: config.syncIntervalMs?.toString(),
    PGQUORUM_REPLICATION_FACTOR: replicationFactor?.toString(),
    PGQUORUM_BATCH_SIZE: config.batchSize?.toString(),
    PGQUORUM_COMPRESSION: compression === undefined ? undefined : compression ? 'gzip' : 'none',
    PGQUORUM_CONFLICT_RESOLUTION: config.conflictResolution,
    PGQUORUM_KAFKA_BROKERS: config.kafkaBrokers?.join(','),
    PGQUORUM_REPLICATOR_NODES: config.serves?.join(','),
    PGQUORUM_LOG_LEVEL: config.logLevel ?? 'silent',
  };
  return readSettings(
    settingsTableWith(features),
    { ...config.settings, ...withoutUndefined(variables) },
    { file: null },
  );
}

const withoutUndefined = (variables: Readonly<Record<string, string | undefined>>): Record<string, string> =>
  Object.fromEntries(
    Object.entries(variables).filter((entry): entry is [string, string] => entry[1] !== undefined),
  );

export const loggerOf = (app: string, { onLog }: ReplicationConfig, { logLevel }: Settings): Logger =>
  createLogger({ app, level: logLevel, ...(onLog === undefined ? {} : { write: onLog }) });

/** Throws if Node.js is too old for the class `className`. The package's pure algorithms also run on older versions. */
export function requireRuntime(className: string): void {
  if (Number.parseInt(process.versions.node, 10) < nodeMajorMin)
    throw new PgquorumError(
      'settings_invalid',
      `${className} needs Node ${nodeMajorMin} or newer, but this is ${process.versions.node}`,
    );
}
