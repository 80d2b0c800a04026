/**
 * Writes that ask for copies or zones: by the API, after a commit in SQL, and through the SQL port. Right after each
 * acknowledgement, the client looks for its row on the nodes. A node that a fault hides may have it.
 */
import { expect } from '@jest/globals';
import type pg from 'pg';
import type { Demand } from '#core/model/consistency.ts';
import { isUnreachable } from '#core/postgres/classify.ts';
import { sqlStateOf } from '#core/postgres/sqlstate.ts';
import { withUserSession } from '../checkers/states.ts';
import type { Choice } from '../choice.ts';
import type { Client, Load, Run } from '../run.ts';
import { portUrl } from '../sql-port.ts';
import { upsert } from './keys.ts';
import { userPool } from './port.ts';

const undefinedTable = '42P01';
const lookMs = 2000;

const drawDemand = (choice: Choice): Required<Demand> => {
  const count = choice.chance(75) ? 2 : 3;
  return choice.chance(50) ? { copies: count, zones: 1 } : { copies: 1, zones: count };
};

export async function demands(run: Run, { hasPort = false } = {}): Promise<Load> {
  const { cluster, initialNodes } = run;
  const name = await run.collection('everywhere');
  const insertSql = `insert into ${name} (id) values ($1)`;
  // A parked change counts for a commit in SQL.
  const hasSql = `select from ${name} where id = $1
    union all select from pgquorum.parked where collection = '${name}'`;
  const pools = cluster.nodes.map(({ url }) =>
    userPool({ connectionString: url, connectionTimeoutMillis: lookMs, query_timeout: lookMs }),
  );
  for (const pool of pools) cluster.use({ [Symbol.asyncDispose]: () => pool.end() });
  const acknowledged: string[] = [];
  let written = 0;

  const mayHave = (pool: pg.Pool, id: string): Promise<boolean> =>
    pool.query(hasSql, [id]).then(
      ({ rows }) => rows.length > 0,
      (cause: Error) => {
        if (isUnreachable(cause) || /timeout/.test(cause.message)) return true;
        if (sqlStateOf(cause) === undefinedTable) return false;
        throw cause;
      },
    );

  const step =
    (write: (client: Client, id: string, demand: Required<Demand>) => Promise<unknown>) =>
    async (client: Client): Promise<boolean> => {
      const id = `demanding ${(written += 1)}`;
      const demand = drawDemand(client.choice);
      if ((await write(client, id, demand)) === false) return false;
      const found = await Promise.all(pools.map((pool) => mayHave(pool, id)));
      const zones = found.flatMap((has, place) => (has ? cluster.address(place).zone : []));
      if (zones.length < demand.copies || new Set(zones).size < demand.zones)
        throw new Error(`${id} has asked for ${JSON.stringify(demand)}, and is only in ${zones.join()}`);
      acknowledged.push(id);
      return true;
    };

  const byApi = step(({ api, choice }, id, demand) => {
    const consistency = choice.of(['one', 'quorum'] as const);
    const onTimeout = choice.of(['fail', 'degrade'] as const);
    const options = { ...demand, consistency, onTimeout, timeoutMs: 2000, retries: 1 };
    return upsert(api, name, { id, embedding: null }, options);
  });

  const bySql = step(({ choice }, id, { copies, zones }) =>
    withUserSession(cluster.nodes[choice.of(initialNodes)]!, async (session) => {
      await session.query(insertSql, [id]);
      await session.query(`call pgquorum.await_replicas('one', 3000, $1, $2)`, [copies, zones]);
    }).catch((cause: unknown) => {
      if (!['PQ070', 'PQ072'].includes(sqlStateOf(cause) ?? '')) throw cause;
      return false;
    }),
  );

  const byPort = step(({ choice }, id, demand) => {
    const gateway = choice.below(cluster.gateways.length);
    const url = portUrl(cluster, { gateway, consistency: 'one', ...demand });
    return withUserSession({ url }, (session) => session.query(insertSql, [id]));
  });

  return {
    steps: {
      'demands by API': byApi,
      'demands in SQL': bySql,
      ...(hasPort && { 'demands by port': byPort }),
    },
    pauseMs: 300,
    check: async () => {
      const missingSql = `select unnest($1::text[]) except select id from ${name}`;
      expect((await cluster.everywhere(missingSql, [acknowledged])).flat()).toEqual([]);
    },
  };
}
