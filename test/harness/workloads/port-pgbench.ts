/**
 * The TPC-B script of pgbench through the SQL port, from inside each region. No table has counters, so only a single
 * writer keeps the sums equal. Each row also notes the epoch of the writer lease, which judges the failovers without
 * the records of pgquorum.
 */
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect } from '@jest/globals';
import type { FailoverMode } from '#core/writer/rules/terms.ts';
import { run as runProgram } from '#local-cluster/process.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { attachSchema } from '../../writer/writer.ts';
import type { Cluster } from '../cluster.ts';
import { surely, type Workload } from '../run.ts';
import { portUrl, writerPlace } from '../sql-port.ts';

const accounts = 200;
const epochSql = `(select epoch from pgquorum.lease where resource = 'pgquorum:writer')`;

const tablesSql = `create schema bench;
  create table bench.pgbench_branches (bid int primary key, bbalance int, epoch bigint, earlier bigint);
  create table bench.pgbench_tellers (tid int primary key, tbalance int, epoch bigint);
  create table bench.pgbench_accounts (aid int primary key, abalance int, epoch bigint);
  create table bench.pgbench_history (id uuid primary key default gen_random_uuid(), tid int, bid int, aid int,
    delta int, mtime timestamp, epoch bigint, earlier bigint)`;
const rowsSql = `insert into bench.pgbench_branches values (1, 0);
  insert into bench.pgbench_tellers select generate_series(1, 10), 0;
  insert into bench.pgbench_accounts select generate_series(1, ${accounts}), 0`;

/** The invariant of TPC-B. */
const isBalancedSql = `select count(distinct total) = 1 as "isBalanced" from (
  select sum(abalance) from bench.pgbench_accounts union all select sum(tbalance) from bench.pgbench_tellers
  union all select sum(bbalance) from bench.pgbench_branches
  union all select coalesce(sum(delta), 0) from bench.pgbench_history) sums (total)`;

/** The rows that have the value of an earlier writer than the last one that has written them. */
const replacedSql = [
  ['branches', 'bid'],
  ['tellers', 'tid'],
  ['accounts', 'aid'],
]
  .map(
    ([table, key]) => `select '${table}' as "table", ${key} as key, r.epoch from bench.pgbench_${table} r
      where r.epoch < (select max(h.epoch) from bench.pgbench_history h where h.${key} = r.${key})`,
  )
  .join(' union all ');

/**
 * Each transaction writes the one branch, so a late write would not stay there for long. But only the first transaction
 * of a writer may find the value of an earlier writer in it.
 */
const revertedSql = `select epoch, count(*) from bench.pgbench_history where earlier < epoch
  group by epoch having count(*) > 1`;

export const pgbenchKinds = [0, 1, 2].map((place) => `pgbench beside n${place + 1}`);

/** Call this once for a cluster, which must have a gateway in each of its three regions. */
export async function createPgbenchTables(cluster: Cluster): Promise<void> {
  await cluster.everywhere(tablesSql);
  await attachSchema(cluster, 'bench');
  await cluster.query(0, rowsSql);
  await cluster.caughtUp();
}

async function recordedKeys(cluster: Cluster): Promise<Set<string>> {
  const api = cluster.client().cluster;
  const { items } = await api.lateTransactions({ limit: 1000 });
  const keys = new Set<string>();
  for (const { id } of items) {
    const { writes } = await api.lateTransaction(id);
    expect(writes.map(({ collection }) => collection.replace(/.*_/, '')).toSorted()).toEqual([
      'accounts',
      'branches',
      'history',
      'tellers',
    ]);
    for (const { key } of writes) keys.add(key);
  }
  return keys;
}

export const pgbenchThroughPort =
  (failover: FailoverMode): Workload =>
  async (run) => {
    const { cluster } = run;
    const program = `${(await testInstallation(18)).folder}/pgbench`;
    await surely('the mode is set', () => cluster.client().cluster.setWriterFailover({ failover }));
    const script = join(cluster.folder, 'port-tpcb.sql');
    const { stderr: builtIn } = await runProgram(program, ['--show-script=tpcb-like']);
    writeFileSync(
      script,
      builtIn
        .replace('100000', String(accounts))
        .replaceAll('pgbench_', 'bench.pgbench_')
        .replaceAll(' SET ', ` SET epoch = ${epochSql}, `)
        .replace(' bbalance =', ' earlier = epoch, bbalance =')
        .replace('mtime) VALUES (', 'mtime, epoch, earlier) VALUES (')
        .replace(
          'CURRENT_TIMESTAMP',
          `CURRENT_TIMESTAMP, ${epochSql}, (select earlier from bench.pgbench_branches)`,
        ),
    );
    const countSql = 'select count(*)::int from bench.pgbench_history';
    let committed = (await cluster.query<{ count: number }>(0, countSql))[0]!.count;
    const bench = (gateway: number) => async (): Promise<boolean> => {
      const options = ['--no-vacuum', '--client=2', '--rate=15', '--time=3', '-f', script];
      const { code, stdout, stderr } = await runProgram(program, [...options, portUrl(cluster, { gateway })]);
      committed += Number(/actually processed: (\d+)/.exec(stdout)?.[1] ?? 0);
      if (code !== 0) expect(stderr).toMatch(/connection|no longer the writer|backend died/);
      return code === 0;
    };
    /** The commits that a later writer has lacked. */
    const lacked = new Set<string>();
    const historyOn = async (place: number) =>
      (await cluster.query<{ id: string }>(place, 'select id from bench.pgbench_history')).map(
        ({ id }) => id,
      );
    return {
      steps: {
        ...Object.fromEntries(pgbenchKinds.map((kind, gateway) => [kind, bench(gateway)])),
        ...(failover === 'wait' && {
          'sums on the writer': async ({ id }) => {
            const session = await cluster.session(portUrl(cluster, { gateway: id % 3 })).catch(() => null);
            const found = await session?.query(isBalancedSql).catch(() => null);
            await session?.end();
            if (found != null) expect(found.rows).toEqual([{ isBalanced: true }]);
            return found != null;
          },
        }),
      },
      pauseMs: 50,
      faults: {
        /** Put it after a fault that stops the logs of the writer. A client has then made a commit that is late. */
        'a commit is made': async ({ place }) => {
          const { length } = await historyOn(place);
          const options = ['--no-vacuum', '--transactions=1', '-f', script];
          // It waits for the other nodes, so it ends with the failover.
          const ended = runProgram(program, [...options, portUrl(cluster, { gateway: place })]);
          await eventually(
            'the writer has one more commit',
            async () => (await historyOn(place)).length > length,
          );
          return () => ended;
        },
        /** Put it after a fault that keeps the server of the old writer from the others, but leaves it running. */
        'late commits noted': async ({ place }) => {
          const gateway = (place + 1) % 3;
          await eventually(
            'another node is the writer',
            async () => (await writerPlace(cluster, gateway)) !== place,
            longWait,
          );
          const next = new Set(await historyOn(await writerPlace(cluster, gateway)));
          for (const id of await historyOn(place)) if (!next.has(id)) lacked.add(id);
          run.say(`  ${lacked.size} commits are late`);
          expect(lacked.size).toBeGreaterThan(0);
          return () => undefined;
        },
      },
      check: async () => {
        const isBalanced = (await cluster.everywhere<{ isBalanced: boolean }>(isBalancedSql))
          .flat()
          .every((row) => row.isBalanced);
        const codes = (await cluster.client().cluster.health()).problems.map(({ code }) => code);
        run.say(`pgbench: ${JSON.stringify({ committed, isBalanced, codes })}`);
        for (const [row] of await cluster.everywhere<{ count: number }>(countSql))
          expect(row!.count).toBeGreaterThanOrEqual(committed);
        for (const sql of [replacedSql, revertedSql])
          expect((await cluster.everywhere(sql)).flat()).toEqual([]);
        expect(codes).not.toContain('writes_lost');
        const recorded = await recordedKeys(cluster);
        if (failover === 'wait')
          return expect({ isBalanced, recorded }).toEqual({ isBalanced: true, recorded: new Set() });
        if (!isBalanced) expect(codes).toContain('late_transactions');
        expect([...lacked].filter((id) => !recorded.has(id))).toEqual([]);
      },
    };
  };
