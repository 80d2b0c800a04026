/**
 * The TPC-B script of pgbench on all nodes at once. At scale 1 all transactions update the same branch. The
 * balances are counter columns. pgbench_history gets a primary key, because pgquorum replicates no table without one.
 */
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect } from '@jest/globals';
import { run as runProgram } from '#local-cluster/process.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { isLong } from '#testing/variables.ts';
import { longWait } from '#testing/wait.ts';
import { surely, type Workload } from '../run.ts';

const balances = { accounts: 'abalance', tellers: 'tbalance', branches: 'bbalance', history: 'delta' };

/** Scale 1 has 100,000 accounts. The short form takes fewer, and changes only this number in the script. */
const accounts = isLong ? 100_000 : 2000;
const rate = isLong ? 40 : 15;

const sumsSql = `select ${Object.entries(balances)
  .map(([table, column]) => `(select sum(${column})::int from pgbench_${table}) as ${table}`)
  .join(', ')}, (select count(*)::int from pgbench_history) as transactions`;

export const pgbench: Workload = async (run) => {
  const { cluster } = run;
  const installation = await testInstallation(18);
  const bench = (place: number, options: string, ...more: string[]) => {
    const file = `${installation.folder}/pgbench`;
    const args = [...options.split(' '), ...more, cluster.nodes[place]!.url];
    return runProgram(file, args);
  };
  for (const place of run.initialNodes) {
    expect(await bench(place, place === 0 ? '-i -q' : '-i -I dtp')).toMatchObject({ code: 0 });
    await cluster.query(
      place,
      `delete from pgbench_accounts where aid > ${accounts};
      alter table pgbench_history add id uuid primary key default gen_random_uuid();
      alter table pgbench_accounts alter abalance set not null; alter table pgbench_tellers alter tbalance set not null;
      alter table pgbench_branches alter bbalance set not null`,
    );
  }
  for (const [table, column] of Object.entries(balances)) {
    const request = {
      table: `public.pgbench_${table}`,
      conflicts: { counters: table === 'history' ? [] : [column] },
    };
    const { job } = await surely('it is attached', () => cluster.client().collections.attach(table, request));
    expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  }
  const script = join(cluster.folder, 'tpcb.sql');
  const { stderr: builtIn } = await bench(0, '--show-script=tpcb-like');
  writeFileSync(script, builtIn.replace('100000', String(accounts)));
  let committed = 0;
  const step = (place: number) => async (): Promise<boolean> => {
    const { code, stdout, stderr } = await bench(
      place,
      `--no-vacuum --client=2 --rate=${rate} --time=2 -f`,
      script,
    );
    committed += Number(/actually processed: (\d+)/.exec(stdout)?.[1] ?? 0);
    if (code !== 0) expect(stderr).toMatch(/connection|backend died|database system is/);
    return code === 0;
  };
  return {
    steps: Object.fromEntries(
      run.initialNodes.map((place) => [`pgbench on ${cluster.nodes[place]!.name}`, step(place)]),
    ),
    pauseMs: 500,
    check: async () => {
      const sums = (await cluster.everywhere<{ history: number; transactions: number }>(sumsSql)).flat();
      run.say(`pgbench: ${JSON.stringify(sums[0])}`);
      const { history, transactions } = sums[0]!;
      const equal = { accounts: history, tellers: history, branches: history, history, transactions };
      expect(sums).toEqual(cluster.places.map(() => equal));
      // There may be more transactions than pgbench has counted: one may commit just as its server is killed.
      expect(transactions).toBeGreaterThanOrEqual(committed);
      expect((await cluster.everywhere('select collection, key from pgquorum.conflict')).flat()).toEqual([]);
    },
  };
};
