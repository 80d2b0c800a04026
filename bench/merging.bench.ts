/**
 * Measures what counters and merged columns cost, against the same attached table without them. The statements add to
 * one column and set another one.
 *
 * - `single`: one row per transaction on 8 connections. `bulk`: 500 rows per statement on 2 connections.
 * - `wide`: as `single`, in rows with an embedding of 768 dimensions, which the update keeps.
 *
 * The rate counts the time until the peer has all updates. The writer's own rate is measured without replicators.
 *
 * Sizes: BENCH_ROWS (4000).
 *
 *     npx node dist/bench/merging.bench.js [single] [bulk] [wide]
 */
import type pg from 'pg';
import type { ConflictRulesRequest } from '#core/tables/conflict-rules.ts';
import { renewTriggers } from '#core/tables/renew-triggers.pg.ts';
import { connect } from '#core/postgres/connect.pg.ts';
import { attachCollection } from '#features/attach/table/attach.pg.ts';
import { parseAttach } from '#core/ddl/existing/attach-request.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import {
  chosen,
  finish,
  median,
  rounds,
  say,
  show,
  size,
  title,
  whole,
  type Threshold,
} from './setup/figures.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { addresses, startPair, type Pair } from './setup/servers.ts';

const rows = size('ROWS', 4000);
const rules: Readonly<Record<string, ConflictRulesRequest>> = {
  plain: {},
  counter: { counters: ['balance'] },
  columns: { merge: 'columns' },
};
const workloads = {
  single: { connections: 8, step: 1, passes: 1, embedding: 'null' },
  bulk: { connections: 2, step: 500, passes: 8, embedding: 'null' },
  wide: {
    connections: 8,
    step: 1,
    passes: 1,
    embedding: '(select array_agg(random() + n + i) from generate_series(1, 768) i)',
  },
};
type Workload = keyof typeof workloads;

/** For the rates with the peer. */
const limits: Partial<Record<Workload, Threshold>> = { single: { atLeast: 0.54 }, bulk: { atLeast: 0.36 } };

async function makeTable({ servers, origin }: Pair, name: string, workload: Workload, conflicts: object) {
  const columns = `id int primary key, balance bigint not null, name text, email text, city text, notes jsonb,
    updated_at timestamptz, embedding vector(768)`;
  for (const node of servers.nodes)
    await query(node, `create table ${name} (${columns}) with (fillfactor = 70)`);
  const request = parseAttach({ table: `public.${name}`, conflicts }, { shards: 8, strategy: 'lww' });
  await attachCollection({ nodes: addresses(servers.nodes), name, request });
  await withClient(origin.url, renewTriggers);
  await query(
    origin,
    `insert into ${name} select n, 0, md5(n::text), n || '@example.org', 'Lisbon', '{"plan": "free"}', now(),
      ${workloads[workload].embedding}::vector from generate_series(0, ${rows - 1}) n`,
  );
}

const sumSql = (table: string): string => `select count(*) || ' ' || sum(balance) as sum from ${table}`;

async function caughtUp({ origin, peer }: Pair, table: string): Promise<void> {
  const [wanted] = await query<{ sum: string }>(origin, sumSql(table));
  const hasAll = async () => (await query<{ sum: string }>(peer, sumSql(table)))[0]!.sum === wanted!.sum;
  await eventually('the peer has all updates', hasAll, { everyMs: 30 });
}

async function update(clients: readonly pg.Client[], table: string, workload: Workload): Promise<void> {
  const { connections, step, passes } = workloads[workload];
  const where = step === 1 ? 'id = $1' : `id between $1 and $1 + ${step - 1}`;
  const text = `update ${table} set balance = balance + 5, updated_at = clock_timestamp() where ${where}`;
  const share = async (client: pg.Client, place: number): Promise<void> => {
    for (let pass = 0; pass < passes; pass++)
      for (let id = place * step; id < rows; id += connections * step)
        await client.query({ name: table, text, values: [id] });
  };
  await Promise.all(clients.slice(0, connections).map(share));
}

/** A first round only warms up. */
async function inTurns(pair: Pair, clients: readonly pg.Client[], workload: Workload, withPeer: boolean) {
  const rates = new Map(Object.keys(rules).map((kind) => [kind, [] as number[]]));
  for (let round = 0; round <= rounds; round++)
    for (const kind of rates.keys()) {
      const table = `${workload}_${kind}`;
      if (withPeer) await caughtUp(pair, table);
      const began = performance.now();
      await update(clients, table, workload);
      if (withPeer) await caughtUp(pair, table);
      const rate = (1000 * rows * workloads[workload].passes) / (performance.now() - began);
      if (round > 0) rates.get(kind)!.push(rate);
      say(`  round ${round}, ${kind}: ${whole(rate)} rows/s`);
    }
  for (const [kind, found] of rates) {
    const ratio = median(found.map((rate, round) => rate / rates.get('plain')![round]!));
    const compared = { ratio, against: 'plain', limit: withPeer ? limits[workload] : undefined };
    const name = `${workload}, ${withPeer ? 'with its peer' : 'the writer alone'}: ${kind}`;
    show({ name, value: `${whole(median(found))} rows/s`, ...(kind !== 'plain' && compared) });
  }
}

title('updates of a table with a counter, or with merged columns');
{
  const wanted = chosen(Object.keys(workloads) as Workload[]);
  await using pair = await startPair('wal');
  const clients = await Promise.all(
    Array.from({ length: 8 }, () => connect(pair.origin, { application: 'bench writer' })),
  );
  {
    await using _ = await ReplicatorProcess.start({
      pair,
      serves: pair.servers.nodes.map(({ name }) => name),
    });
    for (const workload of wanted) {
      for (const [kind, conflicts] of Object.entries(rules))
        await makeTable(pair, `${workload}_${kind}`, workload, conflicts);
      await inTurns(pair, clients, workload, true);
    }
  }
  for (const workload of wanted) await inTurns(pair, clients, workload, false);
  await Promise.all(clients.map((client) => client.end()));
}
finish();
