/**
 * Every setting of pgquorum, in one typed table: name, default, unit, range and a description. Values come from the
 * environment or from `pgquorum.yaml`; the environment wins. All mistakes are reported together. `--help` and
 * docs/reference/settings.md are generated from this table.
 *
 * To add a setting, add it to `settingsTable`, or to the part to which it belongs (`…-settings.ts` beside this file).
 * `UnsetKey` must have the keys of all settings without a default, and no others. Then run `npm run generate`, which
 * writes the document.
 */
import { z } from 'zod';
import { parse as parseYaml } from 'yaml';
import { PgquorumError } from '../errors/error.ts';
import { placementKinds } from './placement-kinds.ts';
import { accessSettings, type UnsetAccessKey } from './access-settings.ts';
import { limitSettings, type UnsetLimitKey } from './limit-settings.ts';
import { replicationSettings } from './replication-settings.ts';
import { withoutServiceLinks } from './service-links.ts';
import { kafkaSecuritySettings } from './kafka-security-settings.ts';
import { levels } from './levels.ts';
import { commaList, integer, MIB, setting, text, type Setting } from './setting.ts';

export const nodeNamePattern = /^[a-z][a-z0-9_-]{0,31}$/;

export const nodeAddress = z.strictObject({
  name: z.string().regex(nodeNamePattern, 'a node name must match ^[a-z][a-z0-9_-]{0,31}$'),
  url: z
    .string()
    .regex(/^postgres(ql)?:\/\//, 'a node url must begin with postgres://')
    // The driver also takes a URL without a host, for a Unix socket.
    .refine(
      (url) =>
        !url.startsWith('postgres') || URL.canParse(url) || URL.canParse(url.replace('@/', '@localhost/')),
      'is not a valid URL: check the port, and percent-encode special characters in the password',
    ),
  zone: z.string().min(1).default('default'),
  weight: z.number().positive().default(1),
});
export type NodeAddress = z.infer<typeof nodeAddress>;

const nodeList = z
  .array(nodeAddress)
  .min(1)
  .superRefine((nodes, context) => {
    const names = nodes.map((node) => node.name);
    for (const name of new Set(names.filter((name, at) => names.indexOf(name) !== at))) {
      context.addIssue({ code: 'custom', message: `node name ${name} is listed twice` });
    }
  });

const isDiscoveryUrl = (url: string): boolean =>
  /^postgres\+(srv|dns):\/\//.test(url) && URL.canParse(url) && new URL(url).hostname !== '';

/** The keys are the names in the code, `env` has the public names. */
export const settingsTable = {
  nodes: setting(
    'PGQUORUM_NODES',
    nodeList,
    undefined,
    'List of nodes as JSON: [{"name","url","zone","weight"}].',
    { secret: true },
  ),
  discovery: setting(
    'PGQUORUM_DISCOVERY',
    z
      .string()
      .refine(
        isDiscoveryUrl,
        'must be postgres+srv://user@name/database or postgres+dns://user@name/database',
      ),
    undefined,
    'Instead of PGQUORUM_NODES: finds the nodes in DNS, by SRV records ' +
      '(`postgres+srv://user:password@name/database`) or by A and AAAA records ' +
      '(`postgres+dns://user:password@name:port/database`).',
    { secret: true },
  ),
  discoveryFounders: setting(
    'PGQUORUM_DISCOVERY_FOUNDERS',
    integer(1, 1000),
    undefined,
    'A new cluster is founded only if DNS names exactly this many databases. If unset, none is founded from DNS.',
  ),
  dnsServers: setting(
    'PGQUORUM_DNS_SERVERS',
    commaList,
    undefined,
    'Comma-separated list of ip or ip:port, which PGQUORUM_DISCOVERY asks. If unset, the DNS servers of the system.',
  ),
  cluster: setting(
    'PGQUORUM_CLUSTER',
    text(nodeNamePattern),
    'default',
    'Id of the cluster. It is part of the names of slots, publications and topics.',
  ),
  host: setting(
    'PGQUORUM_HOST',
    text(),
    '127.0.0.1',
    'Address on which to listen. Any address except loopback needs PGQUORUM_API_KEYS or tokens (PGQUORUM_JWT_…).',
  ),
  zone: setting('PGQUORUM_ZONE', text(), undefined, 'Zone in which this process runs.'),
  httpPort: setting(
    'PGQUORUM_HTTP_PORT',
    integer(0, 65535),
    8080,
    'HTTP port of the gateway; 0 = any free port.',
  ),
  grpcPort: setting(
    'PGQUORUM_GRPC_PORT',
    integer(0, 65535),
    50051,
    'gRPC port of the gateway; 0 = any free port.',
  ),
  metricsPort: setting(
    'PGQUORUM_METRICS_PORT',
    integer(0, 65535),
    undefined,
    'Port on which a replicator serves /healthz, /readyz and /metrics. If unset, it serves none; 0 = any free port.',
  ),
  dataDir: setting(
    'PGQUORUM_DATA_DIR',
    text(),
    '.pgquorum',
    'Folder with the data of the embedded cluster: nodes, logs, cluster.json.',
  ),
  pgBin: setting(
    'PGQUORUM_PG_BIN',
    text(),
    undefined,
    'Folder with the Postgres programs (initdb, postgres) for the embedded nodes.',
  ),
  pgMajor: setting(
    'PGQUORUM_PG_MAJOR',
    integer(16, 18).pipe(z.union([z.literal(16), z.literal(18)])),
    18,
    'Major version of Postgres for the embedded nodes.',
  ),
  pgImage: setting(
    'PGQUORUM_PG_IMAGE',
    text(),
    'pgvector/pgvector:pg18',
    'Docker image for the embedded nodes, used when no local Postgres is found.',
  ),
  kafkaBrokers: setting(
    'PGQUORUM_KAFKA_BROKERS',
    commaList,
    undefined,
    'Comma-separated list of host:port. If set, Kafka is the change log.',
  ),
  kafkaPartitions: setting(
    'PGQUORUM_KAFKA_PARTITIONS',
    integer(1, 1024),
    8,
    'Number of partitions of a new change topic.',
  ),
  kafkaReplication: setting(
    'PGQUORUM_KAFKA_REPLICATION',
    integer(1, 16),
    undefined,
    'Replication factor of a new change topic. If unset, 3, or the number of brokers if there are fewer.',
  ),
  ...kafkaSecuritySettings,
  ...accessSettings,
  ...limitSettings,
  logLevel: setting(
    'PGQUORUM_LOG_LEVEL',
    z.enum(['trace', 'debug', 'info', 'warn', 'error', 'silent']),
    'info',
    'Lowest level of messages that are logged.',
  ),
  replicatorNodes: setting(
    'PGQUORUM_REPLICATOR_NODES',
    commaList,
    undefined,
    'Comma-separated list of the nodes and witnesses that this replicator process serves. If unset, all.',
  ),
  consistencyLevel: setting(
    'PGQUORUM_CONSISTENCY_LEVEL',
    z.enum(levels),
    'quorum',
    'Consistency level of a write when neither the request nor the collection sets one.',
  ),
  conflictResolution: setting(
    'PGQUORUM_CONFLICT_RESOLUTION',
    z.enum(['lww', 'vector-clock']),
    'lww',
    'Conflict strategy of a new collection whose definition sets none.',
  ),
  numShards: setting(
    'PGQUORUM_NUM_SHARDS',
    integer(1, 4096),
    64,
    'Number of shards of a new collection whose definition sets none.',
  ),
  virtualNodes: setting(
    'PGQUORUM_VIRTUAL_NODES',
    integer(1, 10_000),
    150,
    'Number of points on the hash ring for a node of weight 1. Only with PGQUORUM_PLACEMENT=ketama.',
  ),
  placement: setting(
    'PGQUORUM_PLACEMENT',
    z.enum(placementKinds),
    'ketama',
    'Algorithm that assigns shards to nodes. All processes must use the same value.',
  ),
  ...replicationSettings,
  resolversDir: setting(
    'PGQUORUM_RESOLVERS_DIR',
    text(),
    undefined,
    'Folder with the modules of custom resolvers. It must have the same content for every gateway and ' +
      'replicator. If unset, custom resolvers can only be SQL functions.',
  ),
  resolverTimeoutMs: setting(
    'PGQUORUM_RESOLVER_TIMEOUT_MS',
    integer(10, 600_000),
    1000,
    'How long a custom resolver may take for one conflict.',
    { unit: 'ms' },
  ),
  resolverMemoryBytesMax: setting(
    'PGQUORUM_RESOLVER_MEMORY_BYTES_MAX',
    integer(16 * MIB, 4096 * MIB),
    128 * MIB,
    'How much memory the module of a custom resolver may use.',
    { unit: 'bytes' },
  ),
  connectionsPerNode: setting(
    'PGQUORUM_CONNECTIONS_PER_NODE',
    integer(8, 1000),
    12,
    'Largest number of connections from one gateway to one node, without those for leases and decisions.',
  ),
  fanOutSessions: setting(
    'PGQUORUM_FAN_OUT_SESSIONS',
    integer(1, 100),
    2,
    'How many of those connections may send writes at QUORUM and ALL to further replicas. At most a quarter.',
  ),
  bodyBytesMax: setting(
    'PGQUORUM_BODY_BYTES_MAX',
    integer(1024, 512 * MIB),
    32 * MIB,
    'Largest size of a request body.',
    { unit: 'bytes' },
  ),
  batchItemsMax: setting(
    'PGQUORUM_BATCH_ITEMS_MAX',
    integer(1, 100_000),
    5000,
    'Largest number of vectors in one request.',
  ),
} as const;

type Table = typeof settingsTable;
/** Settings whose default is `undefined` may be undefined; all others are present. */
export type Settings = {
  readonly [K in keyof Table]: K extends UnsetKey
    ? z.infer<Table[K]['schema']> | undefined
    : z.infer<Table[K]['schema']>;
};
type UnsetKey =
  | 'nodes'
  | 'discovery'
  | 'discoveryFounders'
  | 'dnsServers'
  | 'zone'
  | 'metricsPort'
  | 'pgBin'
  | 'kafkaBrokers'
  | 'kafkaReplication'
  | Exclude<keyof typeof kafkaSecuritySettings, 'kafkaTls'>
  | UnsetAccessKey
  | UnsetLimitKey
  | 'replicatorNodes'
  | 'resolversDir';

/** Names with this prefix belong to the tests, not to the product, and are ignored. */
const foreignPrefix = 'PGQUORUM_TEST_';

/**
 * Reads the environment, and the text of `pgquorum.yaml` for settings that are not in the environment. If there are
 * mistakes, throws one `settings_invalid` that lists all of them.
 */
export function loadSettings(
  given: Readonly<Record<string, string | undefined>>,
  yamlText?: string,
): Settings {
  const env = withoutServiceLinks(given);
  const mistakes: string[] = [];
  const fromFile = yamlText === undefined ? {} : readYaml(yamlText, mistakes);
  const known = new Set<string>(Object.values(settingsTable).map((entry) => entry.env));
  for (const name of [...Object.keys(env), ...Object.keys(fromFile)]) {
    if (name.startsWith('PGQUORUM_') && !name.startsWith(foreignPrefix) && !known.has(name))
      mistakes.push(`${name}: unknown setting`);
  }
  const result: Record<string, unknown> = {};
  for (const [key, entry] of Object.entries(settingsTable) as [string, Setting<z.ZodType>][]) {
    const fromEnv = env[entry.env];
    const raw = fromEnv !== undefined && fromEnv !== '' ? fromEnv : fromFile[entry.env];
    if (raw === undefined) result[key] = entry.fallback;
    else result[key] = readValue(key, entry, raw, mistakes);
  }
  if (result['nodes'] !== undefined && result['discovery'] !== undefined)
    mistakes.push('PGQUORUM_DISCOVERY: cannot be set together with PGQUORUM_NODES');
  if (mistakes.length > 0) throw new PgquorumError('settings_invalid', mistakes.join('; '));
  return result as Settings;
}

function readValue(key: string, entry: Setting<z.ZodType>, raw: unknown, mistakes: string[]): unknown {
  let value = raw;
  if (key === 'nodes' && typeof raw === 'string') {
    try {
      value = JSON.parse(raw);
    } catch {
      mistakes.push(`${entry.env}: is not valid JSON`);
      return undefined;
    }
  }
  const parsed = entry.schema.safeParse(value);
  if (parsed.success) return parsed.data;
  for (const issue of parsed.error.issues)
    mistakes.push(
      `${entry.env}: ${issue.path.length > 0 ? `${issue.path.join('.')}: ` : ''}${issue.message}`,
    );
  return undefined;
}

function readYaml(yamlText: string, mistakes: string[]): Record<string, unknown> {
  try {
    const value: unknown = parseYaml(yamlText);
    if (value === null || value === undefined) return {};
    if (typeof value === 'object' && !Array.isArray(value)) {
      const entries = Object.entries(value as Record<string, unknown>);
      for (const [name] of entries.filter(([name]) => !name.startsWith('PGQUORUM_')))
        mistakes.push(`${name}: unknown setting`);
      return Object.fromEntries(entries);
    }
    mistakes.push('pgquorum.yaml: must be a map from names of settings to values');
  } catch (cause) {
    mistakes.push(`pgquorum.yaml: ${(cause as Error).message.split('\n')[0]}`);
  }
  return {};
}

/** The table as lines for `--help`. */
export function describeSettings(): string[] {
  return Object.values(settingsTable).map((entry) => {
    const shown = entry.fallback === undefined ? 'unset' : String(entry.fallback);
    return `${entry.env} (${shown}${'unit' in entry && entry.unit ? ` ${entry.unit}` : ''}): ${entry.about}`;
  });
}
