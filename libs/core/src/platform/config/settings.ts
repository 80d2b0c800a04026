/**
 * The settings of the core, in one typed table: name, default, unit, range and a description. Each feature has such a
 * table too. Values come from the environment or from `pgquorum.yaml`; the environment wins. All mistakes are reported
 * together. `pgquorum settings` and docs/reference/settings.md are generated from the tables.
 *
 * To add a setting, add it to `settingsTable`, or to one of its parts, which are the sections of the document. Then run
 * `npm run generate`, which writes the document.
 */
import { z } from 'zod';
import { parse as parseYaml } from 'yaml';
import { keysMistake } from '../access/api-key.ts';
import { PgquorumError } from '../errors/error.ts';
import { levels, placementKinds } from './choices.ts';
import { nodeUrlMistake } from './node-url.ts';
import { parseRoundTrips } from './round-trips.ts';
import { tuningFor, type Tuning } from './tuning.ts';

const text = (pattern?: RegExp) =>
  pattern ? z.string().regex(pattern, `must match ${pattern.source}`) : z.string().min(1);
const integer = (min: number, max: number) =>
  z
    .union(
      [
        z.number(),
        z
          .string()
          .regex(/^-?\d+$/, 'must be a whole number')
          .transform(Number),
      ],
      'must be a whole number',
    )
    .pipe(z.number().int().min(min).max(max));
const commaList = z
  .union([
    z.array(z.string()),
    z.string().transform((value) =>
      value
        .trim()
        .split(/,\s*|\n/)
        .map((part) => part.trim()),
    ),
  ])
  .pipe(z.array(z.string().min(1)).min(1));

interface Extra {
  readonly unit?: string;
  readonly secret?: boolean;
  /** In the environment, the value is written as JSON. */
  readonly isJson?: boolean;
  /** Most clusters need this setting, so the reference shows it first. */
  readonly isUsual?: boolean;
}

export interface Setting<Value = unknown> extends Extra {
  readonly env: string;
  readonly schema: z.ZodType<Value>;
  /** Undefined if the setting has no default. */
  readonly fallback: Value;
  readonly about: string;
}

export type SettingsTable = Readonly<Record<string, Setting>>;

/** The value of a setting without a default may be undefined. */
const setting = <T extends z.ZodType, Fallback extends z.output<T> | undefined>(
  env: string,
  schema: T,
  fallback: Fallback,
  about: string,
  extra: Extra = {},
) => ({ env, schema, fallback, about, ...extra }) as Setting<z.output<T> | Extract<Fallback, undefined>>;

const MIB = 1024 * 1024;

export const kafkaSecuritySettings = {
  kafkaTls: setting(
    'PGQUORUM_KAFKA_TLS',
    z.enum(['off', 'on']),
    'off',
    'Whether to use TLS for connections to the brokers. Their certificates must be valid for the names ' +
      "by which pgquorum reaches them: those in the list of brokers, and in the brokers' `advertised.listeners`.",
  ),
  kafkaTlsCaFile: setting(
    'PGQUORUM_KAFKA_TLS_CA_FILE',
    text(),
    undefined,
    'PEM file with the authorities that sign the certificates of the brokers. If unset, the authorities that ' +
      'Node.js knows.',
  ),
  kafkaTlsCertFile: setting(
    'PGQUORUM_KAFKA_TLS_CERT_FILE',
    text(),
    undefined,
    'PEM file with the client certificate, for brokers that ask for one.',
  ),
  kafkaTlsKeyFile: setting(
    'PGQUORUM_KAFKA_TLS_KEY_FILE',
    text(),
    undefined,
    'PEM file with the private key of PGQUORUM_KAFKA_TLS_CERT_FILE.',
  ),
  kafkaSaslMechanism: setting(
    'PGQUORUM_KAFKA_SASL_MECHANISM',
    z.enum(['plain', 'scram-sha-256', 'scram-sha-512']),
    undefined,
    'How to log in to the brokers. If unset, pgquorum does not log in. `plain` sends the password unencrypted ' +
      'and needs PGQUORUM_KAFKA_TLS.',
  ),
  kafkaSaslUsername: setting('PGQUORUM_KAFKA_SASL_USERNAME', text(), undefined, 'User name for the brokers.'),
  kafkaSaslPassword: setting('PGQUORUM_KAFKA_SASL_PASSWORD', text(), undefined, 'Password of that user.', {
    secret: true,
  }),
} as const;

/**
 * The shortest JWT secret. This is the length of an HMAC-SHA-256 signature. A shorter secret would be easier to guess
 * than the signature.
 */
const secretCharactersMin = 32;

export const linesOf = (value: string): string[] => value.replace(/[\r\n]+$/, '').split(/\r?\n/);

const loopback = /^http:\/\/(localhost|127\.\d+\.\d+\.\d+|\[::1\])(:\d+)?(\/|$)/;
const keySetUrl = z
  .string()
  .refine((url) => URL.canParse(url) && (url.startsWith('https://') || loopback.test(url)), {
    message: 'must begin with https://, or http:// and a loopback address',
  })
  .refine((url) => !URL.canParse(url) || new URL(url).username === '', {
    message: 'must not contain a user or a password',
  });

export const accessSettings = {
  apiKeys: setting(
    'PGQUORUM_API_KEYS',
    commaList.superRefine((entries, context) => {
      const mistake = keysMistake(entries);
      if (mistake !== null) context.addIssue({ code: 'custom', message: mistake });
    }),
    undefined,
    'Comma-separated list of API keys. Write each key in plain text or as `name=sha256:<digest>[:<grants>]` ' +
      '(docs/operating/security.md). If set, every call except health checks needs a key or a JWT.',
    { secret: true },
  ),
  jwtSecret: setting(
    'PGQUORUM_JWT_SECRET',
    z
      .string()
      .refine(
        (secrets) => linesOf(secrets).every(({ length }) => length >= secretCharactersMin),
        `must have at least ${secretCharactersMin} characters`,
      ),
    undefined,
    'Secret of at least 32 characters that verifies JWTs signed with HS256, or several, one on each line. If set, ' +
      'the gateway accepts JWTs as well as API keys.',
    { secret: true },
  ),
  jwtPublicKeyFile: setting(
    'PGQUORUM_JWT_PUBLIC_KEY_FILE',
    text(),
    undefined,
    'PEM file with the public keys that verify JWTs: RSA keys for RS256, P-256 keys for ES256. Needs ' +
      'PGQUORUM_JWT_AUDIENCE.',
  ),
  jwtJwksUrl: setting(
    'PGQUORUM_JWT_JWKS_URL',
    keySetUrl,
    undefined,
    'Address from which the gateway reads the public keys (JWKS) that verify JWTs signed with RS256 or ES256. ' +
      'Needs PGQUORUM_JWT_AUDIENCE.',
  ),
  jwtIssuer: setting(
    'PGQUORUM_JWT_ISSUER',
    text(),
    undefined,
    'Required value of the claim `iss` of a JWT. If unset, any value is accepted.',
  ),
  jwtAudience: setting(
    'PGQUORUM_JWT_AUDIENCE',
    text(),
    undefined,
    'Value that the claim `aud` of a JWT must equal or contain. If unset, any value is accepted.',
  ),
  jwtClaim: setting(
    'PGQUORUM_JWT_CLAIM',
    text(),
    'pgquorum',
    'Claim that lists the capabilities of the caller (docs/operating/security.md).',
  ),
  jwtTenantClaim: setting(
    'PGQUORUM_JWT_TENANT_CLAIM',
    text(),
    undefined,
    'Claim that binds the caller to a tenant, such as `org_id`. If set, JWTs without it are refused ' +
      '(docs/guides/collections.md#tenants).',
  ),
  tlsCertFile: setting(
    'PGQUORUM_TLS_CERT_FILE',
    text(),
    undefined,
    'PEM file with the certificate of the gateway and its intermediate certificates. If set, HTTP and gRPC ' +
      'accept only TLS, and the SQL port offers it.',
  ),
  tlsKeyFile: setting(
    'PGQUORUM_TLS_KEY_FILE',
    text(),
    undefined,
    'PEM file with the private key of PGQUORUM_TLS_CERT_FILE.',
  ),
  tlsClientCaFile: setting(
    'PGQUORUM_TLS_CLIENT_CA_FILE',
    text(),
    undefined,
    'PEM file with the authorities that sign client certificates. If set, every call except health checks needs ' +
      'such a certificate, as well as a key or JWT.',
  ),
} as const;

export const limitSettings = {
  rateLimitPerS: setting(
    'PGQUORUM_RATE_LIMIT_PER_S',
    integer(1, 1_000_000),
    undefined,
    'How many requests per second each caller may send to a gateway. Further requests fail with rate_limited. ' +
      'After a pause, a caller may send as many at once. If unset, no limit.',
    { unit: 'requests' },
  ),
  requestsMax: setting(
    'PGQUORUM_REQUESTS_MAX',
    integer(1, 100_000),
    256,
    'How many requests a gateway processes at the same time. Up to 1,024 more wait for up to 5 seconds, and ' +
      'others fail with overloaded. Streams have their own limit.',
    { unit: 'requests' },
  ),
} as const;

export const rebalanceModes = ['off', 'suggest', 'on', 'load'] as const;
export type RebalanceMode = (typeof rebalanceModes)[number];

export const replicationSettings = {
  syncIntervalMs: setting(
    'PGQUORUM_SYNC_INTERVAL_MS',
    integer(0, 60_000),
    0,
    'How long a replicator waits for more changes before it applies a small batch.',
    { unit: 'ms' },
  ),
  batchSize: setting(
    'PGQUORUM_BATCH_SIZE',
    integer(1, 10_000),
    1000,
    'Largest number of changes in one apply transaction.',
    { unit: 'changes' },
  ),
  bandwidthBytesPerS: setting(
    'PGQUORUM_BANDWIDTH_BYTES_PER_S',
    integer(0, 1e12),
    0,
    'Largest number of bytes per second that an edge reads from a change log and from tables that it copies; 0 ' +
      '= no limit. PUT /v1/replication/throttle overrides this setting.',
    { unit: 'bytes' },
  ),
  bandwidthTotalBytesPerS: setting(
    'PGQUORUM_BANDWIDTH_TOTAL_BYTES_PER_S',
    integer(0, 1e12),
    0,
    'The same limit for all edges into one node together; 0 = no limit.',
    { unit: 'bytes' },
  ),
  walBudgetBytes: setting(
    'PGQUORUM_WAL_BUDGET_BYTES',
    integer(0, 1e15),
    0,
    'How much WAL a node may keep for a peer before the cluster status reports a problem; 0 = no budget.',
    { unit: 'bytes' },
  ),
  walBudgetPolicy: setting(
    'PGQUORUM_WAL_BUDGET_POLICY',
    z.enum(['keep', 'release']),
    'keep',
    'What a node does when it keeps more WAL than the budget for a peer that is away: `keep` the WAL, or ' +
      '`release` it. After `release`, the peer is resynced when it returns.',
  ),
  learnerWalBytesMax: setting(
    'PGQUORUM_LEARNER_WAL_BYTES_MAX',
    integer(1, 1e15),
    2 ** 31,
    'How much WAL a node keeps for a learner that is away. Beyond that, the learner is resynced when it returns.',
    { unit: 'bytes' },
  ),
  compression: setting(
    'PGQUORUM_COMPRESSION',
    z.enum(['none', 'gzip', 'zstd', 'lz4', 'snappy']),
    'none',
    'Compression of the messages in Kafka.',
  ),
  replicationFactor: setting(
    'PGQUORUM_REPLICATION_FACTOR',
    integer(1, 64).optional(),
    undefined,
    'How many nodes hold each shard of a new collection, if its definition has no replicationFactor. If unset, ' +
      'all nodes hold every shard.',
    { unit: 'nodes' },
  ),
  rebalance: setting(
    'PGQUORUM_REBALANCE',
    z.enum(rebalanceModes),
    'on',
    'What happens to shards when a node joins, leaves, or is down for long: they move (`on`), an event has a plan ' +
      '(`suggest`), or nothing (`off`). `load` is like `on`, and also moves hot shards away from the busiest node. ' +
      'PUT /v1/cluster/rebalance/mode overrides this setting.',
  ),
  rebalanceAfterMs: setting(
    'PGQUORUM_REBALANCE_AFTER_MS',
    integer(0, 2_592_000_000),
    900_000,
    'How long a node must be down before a rebalance copies its shards to other nodes.',
    { unit: 'ms' },
  ),
  applyLanes: setting(
    'PGQUORUM_APPLY_LANES',
    integer(1, 64),
    2,
    'How many appliers each edge runs in parallel. They take consecutive transactions, and commit in turn.',
  ),
  wholeTransactionBytesMax: setting(
    'PGQUORUM_WHOLE_TRANSACTION_BYTES_MAX',
    integer(64 * 1024, 512 * MIB),
    8 * MIB,
    'The largest transaction that other nodes apply whole. A row counts with its values and 200 bytes. A larger ' +
      'transaction becomes visible row by row. Capture holds up to eight times as much of a transaction in memory.',
    { unit: 'bytes' },
  ),
  requestRetentionMs: setting(
    'PGQUORUM_REQUEST_RETENTION_MS',
    integer(60_000, 2_592_000_000),
    86_400_000,
    'How long a node remembers the idempotency keys of requests. Repeating a request with its Idempotency-Key ' +
      'is safe for that long. A node keeps its events equally long, so that clients can resume event streams.',
    { unit: 'ms' },
  ),
  lostWritesMax: setting(
    'PGQUORUM_LOST_WRITES_MAX',
    integer(0, 1_000_000_000),
    10,
    'If a collection loses more writes than this in conflicts within 5 minutes, health reports a problem.',
    { unit: 'writes' },
  ),
  conflictsKeptMs: setting(
    'PGQUORUM_CONFLICTS_KEPT_MS',
    integer(60_000, 315_360_000_000),
    7_776_000_000,
    'How long a node keeps closed conflict records, of which it keeps the newest million at most. ' +
      'It always keeps open conflicts.',
    { unit: 'ms' },
  ),
  heartbeatIntervalMs: setting(
    'PGQUORUM_HEARTBEAT_INTERVAL_MS',
    integer(50, 60_000),
    1000,
    'How often a node writes its heartbeat row; half as often while nobody writes to the node. A replicator probes ' +
      'the other nodes at this interval too, but every 1 to 4 seconds.',
    { unit: 'ms' },
  ),
  electionTimeoutMs: setting(
    'PGQUORUM_ELECTION_TIMEOUT_MS',
    integer(150, 600_000),
    1500,
    'How long a node waits for a silent leader before it asks for votes. It adds a random time of up to 40 %. ' +
      'Choose ten round trips between the farthest nodes, or more.',
    { unit: 'ms' },
  ),
  snapshotThreshold: setting(
    'PGQUORUM_SNAPSHOT_THRESHOLD',
    integer(1, 1_000_000),
    1000,
    'After this many Raft entries a node stores the topology as a whole, and deletes older entries.',
    { unit: 'entries' },
  ),
  resumeAfterMs: setting(
    'PGQUORUM_RESUME_AFTER_MS',
    integer(0, 86_400_000),
    30_000,
    'If a server and its replicator have both restarted while other voters are down, the node takes part in ' +
      'decisions again after this time, although nobody can confirm that it has lost nothing. With 0 it waits for ' +
      'the voters or for an operator.',
    { unit: 'ms' },
  ),
  failureTimeoutMs: setting(
    'PGQUORUM_FAILURE_TIMEOUT_MS',
    integer(200, 600_000),
    5000,
    'How long a node may be silent, at least, before it is suspect. The leader waits longer for a node that is ' +
      'often late, and declares it down after twice the time.',
    { unit: 'ms' },
  ),
  lagReadyMaxMs: setting(
    'PGQUORUM_LAG_READY_MAX_MS',
    integer(100, 3_600_000),
    30_000,
    'If an edge lags more than this, or a change is parked for longer, health reports a problem. The event ' +
      '`lag-exceeded` is recorded at a third of this lag, and again when the lag falls below a sixth.',
    { unit: 'ms' },
  ),
  verifyRowsPerS: setting(
    'PGQUORUM_VERIFY_ROWS_PER_S',
    integer(0, 10_000_000),
    2000,
    'Average number of versions per second that the replicator of each node compares for ' +
      'anti-entropy; 0 = no anti-entropy, and tombstones are never purged. A shard is compared at most once an hour.',
    { unit: 'versions/s' },
  ),
  tombstoneGraceMs: setting(
    'PGQUORUM_TOMBSTONE_GRACE_MS',
    integer(0, 31_536_000_000),
    604_800_000,
    'Shortest time that a node keeps tombstones. After that, it removes a tombstone once every node has it.',
    { unit: 'ms' },
  ),
  clockDriftMaxMs: setting(
    'PGQUORUM_CLOCK_DRIFT_MAX_MS',
    integer(1, 86_400_000),
    500,
    'If the clock of a node differs by more than this from the median of all nodes, the node is reported ' +
      'degraded. Its changes are still applied.',
    { unit: 'ms' },
  ),
} as const;

export const nodeNamePattern = /^[a-z][a-z0-9_-]{0,31}$/;

export const nodeAddress = z.strictObject({
  name: z.string().regex(nodeNamePattern, 'a node name must match ^[a-z][a-z0-9_-]{0,31}$'),
  url: z
    .string()
    .regex(/^postgres(ql)?:\/\//, 'a node url must begin with postgres://')
    .superRefine((url, context) => {
      const message = /^postgres(ql)?:\/\//.test(url) ? nodeUrlMistake(url) : null;
      if (message !== null) context.addIssue({ code: 'custom', message });
    }),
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

const modelEndpoint = z.strictObject({
  name: text(/^[a-z][a-z0-9_-]{0,62}$/),
  url: z
    .string()
    .refine(
      (url) => /^https?:\/\/[^/@]+(\/|$)/.test(url) && URL.canParse(url),
      'must be http(s)://host/path',
    ),
  key: z
    .string()
    .regex(/^[!-~]+$/, 'must have only visible ASCII characters')
    .optional(),
  model: text().optional(),
});
export type ModelEndpoint = z.infer<typeof modelEndpoint>;

const embedderEndpoint = modelEndpoint.extend({
  batchSize: integer(1, 2048).default(32),
  concurrency: integer(1, 256).default(4),
  maxTokens: integer(32, 1_000_000).optional(),
});
export type EmbedderEndpoint = z.infer<typeof embedderEndpoint>;

const endpointList = <T extends ModelEndpoint>(endpoint: z.ZodType<T>) =>
  z
    .array(endpoint)
    .refine((all) => new Set(all.map(({ name }) => name)).size === all.length, 'a name is listed twice');

const isDiscoveryUrl = (url: string): boolean =>
  /^postgres\+(srv|dns):\/\//.test(url) && URL.canParse(url) && new URL(url).hostname !== '';

/** The sources of Postgres for embedded nodes, in the order in which they are tried. */
export const pgSources = ['machine', 'conda', 'wheel'] as const;
export type PgSource = (typeof pgSources)[number];

/** Each key is the name of a setting in the code. `env` is its public name, the environment variable. */
export const settingsTable = {
  nodes: setting(
    'PGQUORUM_NODES',
    nodeList,
    undefined,
    'Your Postgres databases, as JSON: [{"name","url","zone","weight"}]. If unset, `pgquorum up` starts ' +
      'embedded nodes.',
    { secret: true, isJson: true },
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
  discoveryInitialNodes: setting(
    'PGQUORUM_DISCOVERY_INITIAL_NODES',
    integer(1, 1000),
    undefined,
    'A new cluster is initialized only if DNS names exactly this many databases. If unset, none is.',
  ),
  secretsDir: setting(
    'PGQUORUM_SECRETS_DIR',
    text(),
    undefined,
    'Folder in which a file with the name of a setting has its value, and `<node>.password` has the password or the ' +
      'URL with the password of a listed node. These files win over the environment (docs/operating/security.md).',
  ),
  passwordCommand: setting(
    'PGQUORUM_PASSWORD_COMMAND',
    text(),
    undefined,
    'Shell command that prints the password of a node, such as an IAM token. It gets PGHOST, PGPORT, PGUSER and ' +
      'PGDATABASE, and is ended after 20 seconds. It runs again when its result is a minute old, or is refused. ' +
      'If it fails, the last result serves. RDS: `aws rds generate-db-auth-token --hostname $PGHOST --port $PGPORT ' +
      '--username $PGUSER`. Cloud SQL: `gcloud sql generate-login-token`. Azure: `az account get-access-token ' +
      '--resource-type oss-rdbms --query accessToken --output tsv`.',
    { secret: true },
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
    'Address on which to listen. Any address except loopback needs PGQUORUM_API_KEYS or JWTs (PGQUORUM_JWT_…).',
  ),
  zone: setting(
    'PGQUORUM_ZONE',
    text(),
    undefined,
    'Zone in which this process runs. A gateway writes and reads on a replica in its zone, if there is one.',
  ),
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
  sqlRoles: setting(
    'PGQUORUM_SQL_ROLES',
    commaList,
    undefined,
    'Comma-separated roles that may log in through the SQL port (docs/guides/sql-port.md). If unset, ' +
      'that port is closed.',
  ),
  sqlPort: setting(
    'PGQUORUM_SQL_PORT',
    integer(0, 65535),
    6432,
    'SQL port of the gateway; 0 = any free port.',
  ),
  sqlTls: setting(
    'PGQUORUM_SQL_TLS',
    z.enum(['required', 'optional']),
    'required',
    'Whether clients of the SQL port need TLS, except on loopback. With `optional`, passwords may cross the network ' +
      "unencrypted. Choose it only for a private network, such as a container's.",
  ),
  sqlSessionsMax: setting(
    'PGQUORUM_SQL_SESSIONS_MAX',
    integer(1, 100_000),
    500,
    'Most sessions on the SQL port of one gateway.',
  ),
  metricsPort: setting(
    'PGQUORUM_METRICS_PORT',
    integer(0, 65535),
    undefined,
    'Port on which a replicator serves /healthz, /readyz, /primary, /replica and /metrics; 0 = any free port.',
  ),
  dataDir: setting(
    'PGQUORUM_DATA_DIR',
    text(),
    '.pgquorum',
    'Folder with the data of the embedded cluster: nodes, logs, cluster.json.',
  ),
  url: setting(
    'PGQUORUM_URL',
    z.url({ protocol: /^https?$/ }),
    undefined,
    'Address of the gateway for commands such as `pgquorum backup`. Default: that of the embedded cluster, or the ' +
      'HTTP port of this machine.',
  ),
  apiKey: setting('PGQUORUM_API_KEY', text(), undefined, 'The key that these commands send to the gateway.', {
    secret: true,
  }),
  pgSource: setting(
    'PGQUORUM_PG_SOURCE',
    z.enum(pgSources),
    undefined,
    'Where Postgres comes from for embedded and throw-away nodes. If unset, a new data folder takes the first of ' +
      'these that works, and keeps it.',
  ),
  pgBin: setting(
    'PGQUORUM_PG_BIN',
    text(),
    undefined,
    'Folder with the Postgres programs: pg_dump for backups and for attach, and initdb and postgres for ' +
      'embedded and throw-away nodes, unless PGQUORUM_PG_SOURCE names another source than `machine`.',
  ),
  pgMajor: setting(
    'PGQUORUM_PG_MAJOR',
    integer(16, 18).pipe(z.union([z.literal(16), z.literal(18)])),
    undefined,
    'Major version of Postgres for new embedded nodes. If unset, the newest one on this machine, or else 18.',
  ),
  roundTripMs: setting(
    'PGQUORUM_ROUND_TRIP_MS',
    z
      .union([z.string(), z.number().transform(String)], 'must be a number or a text')
      .pipe(z.string())
      .superRefine((value, context) => {
        const parsed = parseRoundTrips(value);
        if (parsed.kind === 'mistake') context.addIssue({ code: 'custom', message: parsed.message });
      }),
    undefined,
    'Simulates regions: `npm start` runs the embedded nodes with this round trip between them, up to ' +
      '500 ms. Give one time (`150`), or one for each pair (`n1-n2=70,n2-n3=90,n1-n3=150`).',
    { unit: 'ms' },
  ),
  kafkaBrokers: setting(
    'PGQUORUM_KAFKA_BROKERS',
    commaList,
    undefined,
    'Comma-separated list of host:port. If set, Kafka is the change log.',
  ),
  kafkaReplication: setting(
    'PGQUORUM_KAFKA_REPLICATION',
    integer(1, 16),
    undefined,
    'Replication factor of a new topic, also of a table topic. If unset, 3, or the number of brokers if there are ' +
      'fewer.',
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
  placement: setting(
    'PGQUORUM_PLACEMENT',
    z.enum(placementKinds),
    'ketama',
    'Algorithm that assigns shards to nodes. All processes must use the same value.',
  ),
  ...replicationSettings,
  resolverTimeoutMs: setting(
    'PGQUORUM_RESOLVER_TIMEOUT_MS',
    integer(10, 600_000),
    1000,
    'How long a custom resolver may take for one conflict.',
    { unit: 'ms' },
  ),
  connectionsPerNode: setting(
    'PGQUORUM_CONNECTIONS_PER_NODE',
    integer(8, 1000),
    12,
    'Largest number of connections from one gateway to one node, without those for transactions, leases and ' +
      'decisions.',
  ),
  bodyBytesMax: setting(
    'PGQUORUM_BODY_BYTES_MAX',
    integer(1024, 512 * MIB),
    32 * MIB,
    'Largest size of a request body.',
    { unit: 'bytes' },
  ),
  mcp: setting(
    'PGQUORUM_MCP',
    z.enum(['off', 'read', 'write']),
    'off',
    'Whether the gateway serves agents at /mcp. With `read` they get tools that change nothing. With `write` they ' +
      'can also write and delete rows. Each call needs the same rights as over HTTP.',
  ),
  batchItemsMax: setting(
    'PGQUORUM_BATCH_ITEMS_MAX',
    integer(1, 100_000),
    5000,
    'Largest number of vectors in one request. Above the default, it also raises the limit on values in a request.',
  ),
  openTransactionsMax: setting(
    'PGQUORUM_OPEN_TRANSACTIONS_MAX',
    integer(1, 10_000),
    24,
    'How many transactions may be open in a gateway. Each holds a connection to the nodes that it uses, beside the ' +
      'other connections of the gateway. One caller gets at most two thirds of them.',
  ),
} as const;

export type ValuesOf<Table extends SettingsTable> = { readonly [Key in keyof Table]: Table[Key]['fallback'] };

/** The settings.ts of each feature adds its own fields to this interface. */
export interface Settings extends Tuning, ValuesOf<typeof settingsTable> {}

const settingKit = {
  setting,
  z,
  text,
  integer,
  commaList,
  MIB,
  endpointList,
  modelEndpoint,
  embedderEndpoint,
};

/** What a feature needs to declare settings. It gets this as an argument, so that `pgquorum help` loads no zod. */
export type SettingKit = typeof settingKit;

export interface FeatureSettings {
  /** The name of the feature's folder. */
  readonly name: string;
  readonly settings?: (kit: SettingKit) => SettingsTable;
}

export const settingsOfFeature = ({ settings }: FeatureSettings): SettingsTable =>
  settings?.(settingKit) ?? {};

/** The settings of the core and of these features. */
export const settingsTableWith = (features: readonly FeatureSettings[]): SettingsTable =>
  Object.assign({}, settingsTable, ...features.map(settingsOfFeature)) as SettingsTable;

/** Environment variables with this prefix belong to the tests, so they are not reported as unknown settings. */
const foreignPrefix = 'PGQUORUM_TEST_';

/**
 * Reads the environment, and the text of `pgquorum.yaml` for settings that are not in the environment. If there are
 * mistakes, throws one `settings_invalid` that lists all of them.
 */
export function loadSettings(
  table: SettingsTable,
  rawEnv: Readonly<Record<string, string | undefined>>,
  yamlText?: string,
): Settings {
  const env = withoutServiceLinks(rawEnv);
  const mistakes: string[] = [];
  const fromFile = yamlText === undefined ? {} : readYaml(yamlText, mistakes);
  const known = new Set<string>(Object.values(table).map((entry) => entry.env));
  for (const name of [...Object.keys(env), ...Object.keys(fromFile)]) {
    if (name.startsWith('PGQUORUM_') && !name.startsWith(foreignPrefix) && !known.has(name))
      mistakes.push(`${name}: unknown setting`);
  }
  const result: Record<string, unknown> = {};
  for (const [key, entry] of Object.entries(table)) {
    const fromEnv = env[entry.env];
    const raw = fromEnv !== undefined && fromEnv !== '' ? fromEnv : fromFile[entry.env];
    if (raw === undefined) result[key] = entry.fallback;
    else result[key] = readValue(entry, raw, mistakes);
  }
  if (result['nodes'] !== undefined && result['discovery'] !== undefined)
    mistakes.push('PGQUORUM_DISCOVERY: cannot be set together with PGQUORUM_NODES');
  if (result['roundTripMs'] !== undefined && (result['nodes'] ?? result['discovery']) !== undefined)
    mistakes.push(
      'PGQUORUM_ROUND_TRIP_MS: is only for the embedded nodes, and cannot be set together with PGQUORUM_NODES or ' +
        'PGQUORUM_DISCOVERY',
    );
  if (mistakes.length > 0) throw new PgquorumError('settings_invalid', mistakes.join('; '));
  const chosen = result as Omit<Settings, keyof Tuning>;
  return { ...chosen, ...tuningFor(chosen) };
}

/** PGQUORUM_SECRETS_DIR, which is needed before the other settings can be read. `loadSettings` reports mistakes. */
export function secretsDirOf(env: Environment, yamlText: string | undefined): string | undefined {
  const name = settingsTable.secretsDir.env;
  return settingsTable.secretsDir.schema.safeParse(env[name] || readYaml(yamlText ?? '', [])[name]).data;
}

function readValue(entry: Setting, raw: unknown, mistakes: string[]): unknown {
  let value = raw;
  if (entry.isJson === true && typeof raw === 'string') {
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

type Environment = Readonly<Record<string, string | undefined>>;

const portPattern = /^\d+$/;
const addressPattern = /^[\da-f]*[.:][\da-f.:]+$/i;
const urlPattern = /^(tcp|udp|sctp):\/\/\S+:\d+$/;

/**
 * The variables that Kubernetes sets for a Service. Each entry has a pattern for the end of the variable's name, after
 * the Service's name, and a pattern for its value.
 */
const serviceLinkForms: readonly (readonly [suffix: RegExp, value: RegExp])[] = [
  [/^SERVICE_HOST$/, addressPattern],
  [/^SERVICE_PORT(_\w+)?$/, portPattern],
  [/^PORT(_\d+_(TCP|UDP|SCTP))?$/, urlPattern],
  [/^PORT_\d+_(TCP|UDP|SCTP)_PROTO$/, /^(tcp|udp|sctp)$/],
  [/^PORT_\d+_(TCP|UDP|SCTP)_PORT$/, portPattern],
  [/^PORT_\d+_(TCP|UDP|SCTP)_ADDR$/, addressPattern],
];

/**
 * Kubernetes gives every pod variables for each Service of its namespace. For a Service `pgquorum-http`, their names
 * begin with PGQUORUM_HTTP_, and one of them is PGQUORUM_HTTP_PORT=tcp://10.0.0.7:8080. They are not settings.
 *
 * A variable is left out only if its name and its value match an entry of `serviceLinkForms`, and if the host and port
 * of its Service are set too. So a mistyped setting remains an error.
 */
function withoutServiceLinks(env: Environment): Environment {
  const prefixes = Object.keys(env)
    .flatMap((name) => /^(\w+_)SERVICE_HOST$/.exec(name)?.[1] ?? [])
    .filter((prefix) => env[`${prefix}SERVICE_PORT`] !== undefined);
  const isLink = (name: string, envValue: string): boolean =>
    prefixes.some(
      (prefix) =>
        name.startsWith(prefix) &&
        serviceLinkForms.some(
          ([suffix, value]) => suffix.test(name.slice(prefix.length)) && value.test(envValue),
        ),
    );
  return Object.fromEntries(Object.entries(env).filter(([name, envValue]) => !isLink(name, envValue ?? '')));
}
