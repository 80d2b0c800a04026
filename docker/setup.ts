/**
 * The steps of docker-compose.yml that run once at each `up`, in pgquorum's image. Each can be repeated.
 *
 * - `secrets` generates the secrets that do not exist yet.
 * - `show` prints them.
 * - `schema` switches on the replication of schema changes in a new cluster.
 *
 * Each kind of service has its own volume, with only the secrets that it needs. The images run as different users, so
 * every user of a container may read the files.
 */
import { randomBytes } from 'node:crypto';
import { existsSync, readFileSync, renameSync, writeFileSync } from 'node:fs';
import { digestOf } from '#core/platform/access/api-key.ts';
import { settingsTableWith } from '#core/platform/config/settings.ts';
import { features } from '#features/index.ts';

const { env } = process;
const role = 'pgquorum';

const files = {
  apiKey: '/secrets/pgquorum/PGQUORUM_API_KEY',
  rolePassword: '/secrets/nodes/role-password',
  postgresPassword: '/secrets/nodes/postgres-password',
  metricsKey: '/secrets/monitoring/metrics-key',
  grafanaPassword: '/secrets/monitoring/grafana-password',
};

const print = (text: string): void => void process.stdout.write(`${text}\n`);
const warn = (text: string): void => void process.stderr.write(`${text}\n`);
const read = (file: string): string => readFileSync(file, 'utf8');

/** Running processes read these files again, and a crash must not leave half a password. */
function write(file: string, text: string): void {
  writeFileSync(`${file}.new`, text, { mode: 0o644, flush: true });
  renameSync(`${file}.new`, file);
}

/** Servers take a password only at their first start. So a later value of the variable must not replace it. */
function keep(file: string, variable?: string): string {
  const wanted = (variable && env[variable]) || undefined;
  if (!existsSync(file)) write(file, wanted ?? randomBytes(24).toString('hex'));
  const kept = read(file);
  if (wanted !== undefined && wanted !== kept)
    warn(`warning: ${variable} is ignored, because it counts only at the first start`);
  return kept;
}

async function generate(): Promise<void> {
  if (env['PGQUORUM_API_KEY']) write(files.apiKey, env['PGQUORUM_API_KEY']);
  const metricsDigest = digestOf(keep(files.metricsKey)).toString('hex');
  const keys = new Set([
    keep(files.apiKey),
    `prometheus=sha256:${metricsDigest}:cluster:read+topology:read`,
    ...(env['PGQUORUM_API_KEYS'] ?? '').split(/[,\n]/).map((entry) => entry.trim()),
  ]);
  write('/secrets/pgquorum/PGQUORUM_API_KEYS', [...keys].filter(Boolean).join('\n'));

  keep(files.postgresPassword, 'POSTGRES_PASSWORD');
  keep(files.grafanaPassword, 'GRAFANA_PASSWORD');
  const rolePassword = keep(files.rolePassword, 'ROLE_PASSWORD');
  for (const { name } of JSON.parse(env['PGQUORUM_NODES']!) as { name: string }[])
    write(`/secrets/pgquorum/${name}.password`, rolePassword);

  const { schemaChangeScript } = await import('#core/ddl/changes/script.ts');
  write('/secrets/nodes/schema-changes.sql', schemaChangeScript({ ownRole: role, migrationRole: role }));
  // The output of a service goes to a log, so it must not have the secrets.
  print('To see the API key and the passwords, run: docker compose run --rm secrets show');
}

async function show(): Promise<void> {
  if (!existsSync(files.rolePassword)) {
    warn('There are no secrets yet. First run: docker compose up --wait');
    process.exit(1);
  }
  const password = encodeURIComponent(read(files.rolePassword));
  print(`PGQUORUM_URL=http://127.0.0.1:${env['HTTP_PORT']}
PGQUORUM_API_KEY=${read(files.apiKey)}
DATABASE_URL=postgres://${role}:${password}@127.0.0.1:${env['SQL_PORT']}/pgquorum
POSTGRES_PASSWORD=${read(files.postgresPassword)}
GRAFANA_PASSWORD=${read(files.grafanaPassword)}`);
}

/** If the user has switched schema changes off, they stay off. */
async function switchOnSchemaChanges(): Promise<void> {
  const { schemaChangesRevision } = await import('#core/topology/schema-changes.ts');
  const { openCluster } = await import('#core/membership/index.pg.ts');
  const { readSettings } = await import('#core/platform/secrets/secrets.ts');
  const { replicatePublic } = await import('#core/ddl/index.pg.ts');

  const { nodes = [], cluster } = readSettings(settingsTableWith(features), env);
  const opened = await openCluster({ nodes, cluster, log: 'kafka', onWaiting: warn });
  if (schemaChangesRevision(opened.topology) > 0) return;
  const addresses = opened.nodes.map(({ address }) => address);
  await replicatePublic(addresses, { by: 'docker compose', attempts: 60 });
  print(`Tables that role ${role} creates in schema public are replicated.`);
}

const step = new Map([
  ['secrets', generate],
  ['show', show],
  ['schema', switchOnSchemaChanges],
]).get(process.argv[2] ?? '');
if (step === undefined) throw new Error('name one of the steps secrets, show and schema');
await step();
