/**
 * Shows whether loading many rows slows down as it goes on. For each tenth of the rows it prints the rate, the
 * processor time per row of all processes, and the resident memory of the process that does the work. A tenth that
 * costs more than the first ones means that something grows faster than the rows. Unlike in other benchmarks autovacuum
 * is on, because a load may depend on it.
 *
 * - `import`: small rows into an empty collection of two nodes.
 * - `drain`: what the second node still has to apply after the import.
 * - `join`: a third node joins and copies the rows.
 * - `resync`: the second node has lost its position. It has all rows, and compares them again.
 * - `attach`: the same rows in an ordinary table on one of two nodes.
 *
 *     BENCH_ROWS=1000000 npx node dist/bench/steady-load.bench.js [load] [attach]
 */
import http from 'node:http';
import { Readable } from 'node:stream';
import { setTimeout as delay } from 'node:timers/promises';
import type pg from 'pg';
import { attachJob } from '#core/schema/attach/attach-progress.ts';
import { parseAttach } from '#core/schema/attach/attach-request.ts';
import { attachCollection } from '#core/schema/attach/attach.pg.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { readJob, startJob } from '#core/jobs/job-store.pg.ts';
import { withClient } from '#embedded/database.pg.ts';
import type { Servers, TestServer } from '#testing/servers.pg.ts';
import { processCpuMs, serverCpuMs } from './setup/cpu.ts';
import { chosen, finish, rate, say, show, size, title, whole } from './setup/figures.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { awaitGraphs } from './setup/indexer.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { RowSource, rowId, smallRows, upsertMany } from './setup/rows.ts';
import { addresses, clusterName, makePlainTable, startBenchServers } from './setup/servers.ts';
import { index, labelPlainTables } from './setup/vector-index.ts';

const rows = size('ROWS', 100_000);
const collection = 'docs';
const batchRows = 500;
const pollMs = 100;
const withinMs = 3_600_000;
const costGrowthMax = 1.25;

interface Load {
  readonly name: string;
  readonly servers: readonly TestServer[];
  readonly pids: readonly number[];
  readonly memory: () => number;
  /** How many rows are done. */
  readonly done: () => Promise<number>;
}

/** Prints each tenth until all rows are done. */
async function watchTenths({ name, servers, pids, memory, done }: Load): Promise<void> {
  const cpuMs = (): number =>
    [...servers.map(serverCpuMs), ...pids.map(processCpuMs)].reduce((sum, one) => sum + one, 0);
  const beganAt = performance.now();
  let last = { rows: 0, at: beganAt, cpuMs: cpuMs() };
  const costs: number[] = [];
  while (last.rows < rows) {
    const now = { rows: Math.min(rows, await done()), at: performance.now(), cpuMs: cpuMs() };
    if (now.at - beganAt > withinMs) throw new Error(`${name}: ${now.rows} rows after ${withinMs} ms`);
    if (now.rows < rows && now.rows - last.rows < rows / 10) {
      await delay(pollMs);
      continue;
    }
    const added = now.rows - last.rows;
    const cost = ((now.cpuMs - last.cpuMs) * 1000) / added;
    costs.push(cost);
    say(
      `  ${name}, ${whole(now.rows)} rows: ${whole(rate(added, now.at - last.at))} rows/s, ` +
        `${whole(cost)} us of processor per row, ${whole(memory())} MiB`,
    );
    last = now;
  }
  const part = Math.max(1, Math.floor(costs.length / 3));
  const mean = (some: readonly number[]): number => some.reduce((sum, one) => sum + one, 0) / some.length;
  const growth = mean(costs.slice(-part)) / mean(costs.slice(0, part));
  show({
    name: `${name}, all`,
    value: `${whole(rate(rows, performance.now() - beganAt))} rows/s`,
    ratio: growth,
    against: 'the cost at first',
    goal: { text: `at most ${costGrowthMax}`, met: growth <= costGrowthMax },
  });
}

function* lines(): Generator<string> {
  const text = 'x'.repeat(smallRows.metadataBytes - 30);
  for (let at = 0; at < rows; at += batchRows)
    yield Array.from({ length: Math.min(batchRows, rows - at) }, (_, row) => {
      const embedding = [Math.random(), Math.random(), Math.random()].map((one) =>
        Number(one.toPrecision(8)),
      );
      const id = rowId('row', at + row);
      return `${JSON.stringify({ id, embedding, metadata: { source: id, text } })}\n`;
    }).join('');
}

/** `done` tells how many lines the last report counted. */
async function beginImport(gateway: GatewayProcess): Promise<{ done: () => number }> {
  let line = 0;
  let failure: unknown = null;
  const request = http.request({
    port: gateway.port,
    method: 'POST',
    path: `/v1/collections/${collection}/import?consistency=one`,
    headers: { 'content-type': 'application/x-ndjson' },
  });
  Readable.from(lines()).pipe(request);
  const answer = await new Promise<http.IncomingMessage>((resolve, reject) => {
    request.once('response', resolve);
    request.once('error', reject);
  });
  const read = async (): Promise<void> => {
    for await (const part of answer)
      for (const report of String(part).trimEnd().split('\n')) {
        const { line: now, error } = JSON.parse(report) as { line: number; error?: unknown };
        if (error !== undefined) throw new Error(report);
        line = now;
      }
  };
  read().catch((cause: unknown) => (failure = cause));
  return {
    done: () => {
      if (failure !== null) throw failure;
      return line;
    },
  };
}

async function numberOf(client: pg.Client, sql: string): Promise<number> {
  const found = await client.query<{ count: string | null }>(`select (${sql})::text as count`);
  return Number(found.rows[0]!.count ?? 0);
}

const insertedSql = `pg_stat_get_tuples_inserted('pgquorum.version_${collection}'::regclass)`;
async function load(): Promise<void> {
  await using servers = await startBenchServers(3, { autovacuum: 'on' });
  const [first, second, third] = servers.nodes as [TestServer, TestServer, TestServer];
  const pair: Servers = { ...servers, folder: servers.folder, nodes: [first, second] };
  const nodes = [first, second];
  await initCluster({ nodes: addresses(nodes), cluster: clusterName, log: 'wal' });
  const start = (all: Servers): Promise<ReplicatorProcess> =>
    ReplicatorProcess.start({
      pair: { servers: all },
      serves: all.nodes.map(({ name }) => name),
      settings: { PGQUORUM_RESYNC_KEYS_PER_S: '10000000' },
    });
  {
    await using replicator = await start(pair);
    await using gateway = await GatewayProcess.start(pair);
    const made = JSON.stringify({ dimension: smallRows.dimension, index });
    const status = await gateway.send('PUT', `/v1/collections/${collection}`, made);
    if (status !== 201) throw new Error(`the gateway answered ${status}`);
    const pids = [gateway.pid, replicator.pid];
    const memory = (): number => replicator.memory().now;
    const { done } = await beginImport(gateway);
    await watchTenths({ name: 'import', servers: nodes, pids, memory, done: async () => done() });
    const beganAt = performance.now();
    for (const node of nodes)
      await withClient(node.superUrl, async (client) => {
        while ((await numberOf(client, `select count(*) from public.${collection}`)) < rows) await delay(500);
      });
    await awaitGraphs(nodes, collection);
    say(`  every node had all rows and indexes ${whole(performance.now() - beganAt)} ms later`);
  }
  {
    await using replicator = await start(servers);
    const memory = (): number => replicator.memory().now;
    await withClient(third.superUrl, async (client) => {
      const isMade = `select count(*) from pg_class where relname = 'version_${collection}'`;
      while ((await numberOf(client, isMade)) === 0) await delay(pollMs);
      await watchTenths({
        name: 'join',
        servers: servers.nodes,
        pids: [replicator.pid],
        memory,
        done: () => numberOf(client, insertedSql),
      });
      const beganAt = performance.now();
      while ((await numberOf(client, 'select count(*) from pgquorum.node where joining_since is null')) === 0)
        await delay(pollMs);
      say(`  the node had joined ${whole(performance.now() - beganAt)} ms later`);
    });
  }
  await resync(servers, () => start(servers));
}

/** Drops a slot while no replicator runs, so that the second node must copy all rows again. */
async function resync(servers: Servers, start: () => Promise<ReplicatorProcess>): Promise<void> {
  const [first, second] = servers.nodes as [TestServer, TestServer];
  await withClient(first.superUrl, (client) =>
    client.query(
      `select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name like '%_1_2'`,
    ),
  );
  await using replicator = await start();
  const memory = (): number => replicator.memory().now;
  await withClient(second.superUrl, async (client) => {
    const copied = 'select copied from pgquorum.resync';
    while ((await numberOf(client, 'select count(*) from pgquorum.resync')) === 0) await delay(10);
    let most = 0;
    await watchTenths({
      name: 'resync',
      servers: servers.nodes,
      pids: [replicator.pid],
      memory,
      done: async () => {
        const isOver = (await numberOf(client, 'select count(*) from pgquorum.resync')) === 0;
        most = isOver ? rows : Math.max(most, await numberOf(client, copied));
        return most;
      },
    });
  });
}

async function attach(): Promise<void> {
  await using servers = await startBenchServers(2, { autovacuum: 'on' });
  const nodes = addresses(servers.nodes);
  await initCluster({ nodes, cluster: clusterName, log: 'wal' });
  await withClient(servers.nodes[0]!.url, async (client) => {
    await makePlainTable(client, collection, index, smallRows.dimension);
    const source = await RowSource.of(client, smallRows);
    for (const batch of source.batches('row', rows, batchRows)) await upsertMany(client, collection, batch);
    const request = parseAttach({ table: `public.${collection}` }, { shards: 64, strategy: 'lww' });
    await attachCollection({ nodes, name: collection, request });
    const { id } = await startJob(client, attachJob.request({ collection }));
    await using replicator = await ReplicatorProcess.start({
      pair: { servers },
      serves: nodes.map(({ name }) => name),
    });
    const done = async (): Promise<number> => {
      const job = (await readJob(client, id))!;
      if (job.state === 'failed') throw new Error(JSON.stringify(job.error));
      return job.state === 'done' ? Infinity : job.progress.done;
    };
    // The job counts each row of each node twice: when it gives the version, and when it verifies it.
    for (const [at, name] of ['give versions', 'the other node', 'verify', 'verify the other'].entries())
      await watchTenths({
        name: `attach, ${name}`,
        servers: servers.nodes,
        pids: [replicator.pid],
        memory: () => replicator.memory().now,
        done: async () => (await done()) - at * rows,
      });
  });
}

for (const variant of chosen(['load', 'attach'])) {
  labelPlainTables();
  title(`${whole(rows)} rows of ${smallRows.dimension} dimensions: ${variant}`);
  await (variant === 'load' ? load() : attach());
}
finish();
