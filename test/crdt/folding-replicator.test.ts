/**
 * Replicators compact ("fold") the increments of requests into the counters of the nodes, with both change logs. They
 * continue to do so after a node returns.
 */
import { randomUUID } from 'node:crypto';
import { describe, expect, test } from '@jest/globals';
import { changeLogs } from '#testing/change-logs.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';

const logs = await changeLogs(['kafka']);
const keys = 30;
const places = [0, 1, 2];

describe.each(logs)('through %s', (log) => {
  test('increments on all nodes end in cells, and their requests are refused for good', async () => {
    await using cluster = await startCluster({
      servers: true,
      log,
      gateways: 0,
      collections: { docs: { conflicts: { strategy: 'crdt', crdt: { stock: 'pn-counter' } } } },
    });
    const everywhere = async (text: string, expected: unknown) =>
      eventually(
        `${text} is ${JSON.stringify(expected)} everywhere`,
        async () => {
          const found = await cluster.everywhere<{ n: number }>(text);
          return found.every((rows) => rows[0]!.n === expected);
        },
        { ...longWait, everyMs: 200 },
      );
    /** Increments each key once, with a separate request for each. Returns how many were repetitions. */
    const increment = async (place: number, requests: readonly string[]) =>
      (
        await cluster.query<{ n: number }>(
          place,
          `select count(*) filter (where c.repeated)::int as n from unnest($1::uuid[]) with ordinality r(request, i),
           lateral pgquorum.crdt_change('docs', 'k' || r.i, '{"stock": {"increment": 1}}', r.request) c`,
          [requests],
        )
      )[0]!.n;
    const unfolded = `select ((select count(*) from pgquorum.version_docs v, jsonb_each(v.crdt) l,
    jsonb_each(l.value -> 'k')) + (select count(*) from pgquorum.unfolded))::int as n`;
    const sum = `select sum((pgquorum.crdt_get('docs', id) ->> 'stock')::int)::int as n from docs`;
    await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, $1) i`, [
      keys,
    ]);
    await everywhere('select count(*)::int as n from docs', keys);
    const made = places.map(() => Array.from({ length: keys }, () => randomUUID()));
    // Each request is also sent to the next node at the same time. The second attempt either finds the first one or
    // executes the increment too.
    await Promise.all(
      places.flatMap((place) => [increment(place, made[place]!), increment((place + 1) % 3, made[place]!)]),
    );
    await everywhere(unfolded, 0);
    await everywhere(sum, 3 * keys);
    await cluster.servers[2]!.kill9();
    const meanwhile = Array.from({ length: keys }, () => randomUUID());
    await increment(0, meanwhile);
    await eventually(
      'the second node has them',
      async () => (await cluster.query(1, sum))[0]!.n === 4 * keys,
    );
    expect((await cluster.query(0, unfolded))[0]!.n).toBe(2 * keys);
    await cluster.servers[2]!.start();
    await everywhere(unfolded, 0);
    for (const requests of [...made, meanwhile])
      for (const place of places) expect(await increment(place, requests)).toBe(keys);
    await everywhere(sum, 4 * keys);
  });
});
