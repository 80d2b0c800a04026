/**
 * Plain SQL on every node. A transaction adds to a counter that all nodes share, sets its node's column in the same
 * row, and inserts a receipt. Then its session calls `await_replicas` to wait for a majority. The counters must equal
 * the sums of the receipts, and no column may conflict. If `await_replicas` has returned, the receipt must not be lost.
 */
import { expect } from '@jest/globals';
import { sqlStateOf } from '#core/postgres/sqlstate.ts';
import { withUserSession } from '../checkers/states.ts';
import type { Client, Workload } from '../run.ts';
import { attach } from './contended.ts';

const tablesSql = (places: readonly number[]): string => `create schema if not exists store;
  create table store.tally (id int primary key, sum numeric(20, 2) not null default 0,
    ${places.map((place) => `by_${place} text`).join()}, long text);
  create table store.receipt (id text primary key, tally int not null, amount numeric not null)`;

/** The column `long` is stored out of line (TOAST), so the WAL omits it from each update. */
const rowsSql = `insert into store.tally (id, long)
  select id, string_agg(md5(id || ' ' || n), '') from generate_series(0, 1) id, generate_series(1, 200) n group by id`;

const wrongSql = `select t.id, t.sum, r.sum as receipts from store.tally t,
  lateral (select coalesce(sum(amount), 0) as sum from store.receipt where tally = t.id) r where t.sum <> r.sum`;

export const tallies: Workload = async (run) => {
  const { cluster } = run;
  for (const place of cluster.nodes.keys()) await cluster.query(place, tablesSql(run.initialNodes));
  await cluster.query(0, rowsSql);
  const attached = [
    await attach(run, 'tally', { counters: ['sum'], merge: 'columns' }),
    await attach(run, 'receipt'),
  ];
  for (const done of attached) await done();
  const awaited: string[] = [];
  let turn = 0;

  const add = ({ choice }: Client): Promise<boolean> => {
    const place = choice.of(run.initialNodes);
    const id = `receipt ${(turn += 1)}`;
    const tally = choice.below(2);
    const amount = choice.between(-500, 1000) / 100;
    return withUserSession(cluster.nodes[place]!, async (client) => {
      await client.query(`update store.tally set sum = sum + ${amount}, by_${place} = '${id}' where id = ${tally};
        insert into store.receipt values ('${id}', ${tally}, ${amount})`);
      try {
        await client.query(`call pgquorum.await_replicas('quorum', 3000)`);
      } catch (cause) {
        if (!['PQ070', 'PQ072'].includes(sqlStateOf(cause) ?? '')) throw cause;
        return false;
      }
      awaited.push(id);
      return true;
    });
  };

  return {
    steps: { 'awaited increments': add },
    clients: 2,
    pauseMs: 600,
    check: async () => {
      const missingSql = 'select unnest($1::text[]) except select id from store.receipt';
      expect((await cluster.everywhere(missingSql, [awaited])).flat()).toEqual([]);
      expect((await cluster.everywhere(wrongSql)).flat()).toEqual([]);
      const conflictsSql = `select key, reason from pgquorum.conflict where collection = 'tally'`;
      expect((await cluster.everywhere(conflictsSql)).flat()).toEqual([]);
    },
  };
};
