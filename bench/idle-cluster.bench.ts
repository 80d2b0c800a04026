/**
 * Measures the processor time of a cluster that has nothing to do. It is started as by `npm start`, with all defaults,
 * and has one collection with a few rows. Then tables are attached, and it is measured again. Reports the time of each
 * process, of the servers' sessions by application, and how many transactions and how much WAL the servers wrote.
 * Also reports what each table adds to the database of a node, and with BENCH_FULL=1 what one verification of all
 * shards costs. The baseline is a polling client (setup/polling.ts).
 *
 *     npx node dist/bench/idle-cluster.bench.js
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { until } from '#core/platform/loops.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { finish, full, median, rounds, say, show, size, title, whole } from './setup/figures.ts';
import { StartedCluster } from './setup/npm-start.ts';
import { pollingPercent } from './setup/polling.ts';

const seconds = size('SECONDS', full ? 20 : 10);
/** The time after the last write until the cluster counts as idle. */
const settleSeconds = size('SETTLE_SECONDS', 45);
const tables = size('TABLES', 60);

interface Session {
  readonly pid: number;
  readonly application: string;
}

interface Sample {
  readonly atMs: number;
  /** Processor time in ms by part of the cluster. */
  readonly parts: ReadonlyMap<string, number>;
  /** The same for the sessions of all servers, by application. */
  readonly sessions: ReadonlyMap<string, number>;
  readonly commits: number;
  readonly walBytes: number;
}

const add = (sums: Map<string, number>, name: string, value: number) =>
  sums.set(name, (sums.get(name) ?? 0) + value);

async function sample(cluster: StartedCluster): Promise<Sample> {
  const applications = new Map<number, string>();
  let commits = 0;
  let walBytes = 0;
  for (const node of cluster.addresses.nodes)
    await withConnection(node, { application: 'bench' }, async (client) => {
      const { rows } = await client.query<Session>(
        `select pid, coalesce(nullif(application_name, ''), backend_type, 'others') as application
         from pg_stat_activity`,
      );
      // Names of applications contain names of nodes and numbers.
      for (const { pid, application } of rows)
        applications.set(pid, application.replace(/( n?\d+)*( #\w+)?$/, '').replace(/_\d+_\d+/, ''));
      const { rows: sums } = await client.query<{ commits: number; wal: number }>(
        `select xact_commit::float8 as commits, (pg_current_wal_lsn() - '0/0')::float8 as wal
         from pg_stat_database where datname = current_database()`,
      );
      commits += sums[0]!.commits;
      walBytes += sums[0]!.wal;
    });
  const parts = new Map<string, number>();
  const sessions = new Map<string, number>();
  for (const { pid, part, cpuMs } of cluster.processes()) {
    add(parts, part, cpuMs);
    if (part.startsWith('server '))
      add(sessions, applications.get(pid) ?? 'sessions that ended, and background', cpuMs);
  }
  return { atMs: performance.now(), parts, sessions, commits, walBytes };
}

/** Returns what each part took between two looks, in percent of one core. */
function shares(
  before: Sample,
  after: Sample,
  of: 'parts' | 'sessions',
): { readonly name: string; readonly percent: number }[] {
  const names = new Set([...before[of].keys(), ...after[of].keys()]);
  return [...names]
    .map((name) => ({
      name,
      percent:
        (((after[of].get(name) ?? 0) - (before[of].get(name) ?? 0)) * 100) / (after.atMs - before.atMs),
    }))
    .sort((a, b) => b.percent - a.percent);
}

const tell = (entries: ReturnType<typeof shares>, least = 0): void => {
  for (const { name, percent } of entries)
    if (Math.abs(percent) > least) say(`    ${name.padEnd(36)}${percent.toFixed(2).padStart(8)} %`);
};

interface Call {
  readonly method: string;
  readonly path: string;
  readonly body: unknown;
}

async function call(cluster: StartedCluster, { method, path, body }: Call, tries = 30): Promise<void> {
  const answer = await fetch(`${cluster.addresses.http}${path}`, {
    method,
    headers: { 'content-type': 'application/json' },
    body: JSON.stringify(body),
  });
  // On a busy machine a node may count as down for a moment.
  if (answer.status === 503 && tries > 1)
    return sleep(1000).then(() => call(cluster, { method, path, body }, tries - 1));
  if (!answer.ok) throw new Error(`${path}: ${answer.status} ${await answer.text()}`);
}

/** Each shard is verified when it is new, and then once an hour. */
async function isVerified(cluster: StartedCluster): Promise<boolean> {
  let left = 0;
  for (const node of cluster.addresses.nodes)
    left += await withConnection(node, { application: 'bench' }, async (client) => {
      const { rows } = await client.query<{ left: number }>(
        `select ((select sum(shards) from pgquorum.collection) - $1 * count(*))::float8 as left from pgquorum.verified
         where at > now() - interval '1 hour'`,
        [cluster.addresses.nodes.length],
      );
      return rows[0]!.left;
    });
  return left <= 0;
}

interface Idle {
  readonly percent: number;
  readonly commitsPerS: number;
}

/** Returns the median of the rounds, in percent of one core. */
async function measure(cluster: StartedCluster): Promise<number> {
  await until(() => isVerified(cluster), { everyMs: 2000 });
  await sleep(settleSeconds * 1000);
  const found: Idle[] = [];
  for (let round = 1; round <= rounds; round += 1) {
    const before = await sample(cluster);
    await sleep(seconds * 1000);
    const after = await sample(cluster);
    const parts = shares(before, after, 'parts');
    const percent = parts.reduce((sum, part) => sum + part.percent, 0);
    const perSecond = 1000 / (after.atMs - before.atMs);
    say(
      `  round ${round}: ${percent.toFixed(1)} % of a core; ` +
        `${((after.commits - before.commits) * perSecond).toFixed(1)} transactions/s, ` +
        `${whole((after.walBytes - before.walBytes) * perSecond)} bytes/s of WAL`,
    );
    tell(parts);
    say('  of that, in sessions of the servers');
    tell(shares(before, after, 'sessions'), 0.02);
    found.push({ percent, commitsPerS: (after.commits - before.commits) * perSecond });
  }
  const percent = median(found.map((measurement) => measurement.percent));
  if (full)
    await measureVerification(cluster, {
      percent,
      commitsPerS: median(found.map((measurement) => measurement.commitsPerS)),
    });
  return percent;
}

/** Makes all shards due, and reports what the cluster does beyond its idle work until they are verified. */
async function measureVerification(cluster: StartedCluster, idle: Idle): Promise<void> {
  const before = await sample(cluster);
  for (const node of cluster.addresses.nodes)
    await withConnection(node, { application: 'bench' }, (client) =>
      client.query(`update pgquorum.verified set at = at - interval '1 day'`),
    );
  await until(() => isVerified(cluster), { everyMs: 10_000 });
  const after = await sample(cluster);
  const ms = after.atMs - before.atMs;
  const percent = shares(before, after, 'parts').reduce((sum, part) => sum + part.percent, 0);
  say(
    `  one verification: ${whole(((percent - idle.percent) * ms) / 100)} ms of processor time, ` +
      `${whole(after.commits - before.commits - (idle.commitsPerS * ms) / 1000)} transactions`,
  );
}

const footprintSql = `select (select count(*) from pg_class)::float8 as relations,
  (select count(*) from pg_proc)::float8 as functions, (select count(*) from pg_trigger)::float8 as triggers,
  (select count(*) from pgquorum.shard_role)::float8 as shards,
  pg_database_size(current_database())::float8 as bytes,
  (select sum(length(value::text)) from pgquorum.topology_part)::float8 as "bytes of topology"`;

const footprint = (cluster: StartedCluster): Promise<Record<string, number>> =>
  withConnection(cluster.addresses.nodes[0]!, { application: 'bench' }, async (client) => {
    return (await client.query<Record<string, number>>(footprintSql)).rows[0]!;
  });

async function attachTables(cluster: StartedCluster): Promise<void> {
  const names = Array.from({ length: tables }, (_, at) => `table_${at}`);
  await withConnection(cluster.addresses.nodes[0]!, { application: 'pgquorum bench' }, async (client) => {
    // With this application name, the tables stay on this node until they are attached.
    for (const name of names) await client.query(`create table ${name} (id bigint primary key, note text)`);
  });
  const before = await footprint(cluster);
  for (const name of names)
    await call(cluster, {
      method: 'POST',
      path: `/v1/collections/${name}/attach`,
      body: { table: `public.${name}` },
    });
  const added = Object.entries(await footprint(cluster)).map(
    ([what, count]) => `${whole((count - before[what]!) / tables)} ${what}`,
  );
  say(`  attaching adds for each table: ${added.join(', ')}`);
}

title('an idle cluster of three, as npm start runs it');
await using cluster = await StartedCluster.start();
await call(cluster, { method: 'PUT', path: '/v1/collections/docs', body: { dimension: 3 } });
const vectors = Array.from({ length: 100 }, (_, at) => ({ id: `row ${at}`, embedding: [at, 1, 2] }));
await call(cluster, { method: 'POST', path: '/v1/collections/docs/vectors', body: { vectors } });

const percent = await measure(cluster);
const polling = await pollingPercent(cluster.addresses.nodes);
show({ name: 'a polling client', value: `${polling.toFixed(2)} % of a core` });
show({
  name: 'processor time of all processes',
  value: `${percent.toFixed(1)} % of a core`,
  ratio: percent / polling,
  against: 'a polling client',
  limit: { atMost: 5 },
});
title(`with ${tables} attached tables`);
await attachTables(cluster);
const withTables = await measure(cluster);
show({
  name: `with ${tables} attached tables`,
  value: `${withTables.toFixed(1)} % of a core`,
  ratio: withTables / percent,
  against: 'the time without them',
  limit: { atMost: 1.5 },
});
finish();
