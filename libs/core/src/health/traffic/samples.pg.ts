/** Stores the samples of samples.ts on one node, and reads those of all nodes as series for a chart. */
import type pg from 'pg';
import { askEach, type Nodes } from '../../nodes/index.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { wallClockMs } from '../../platform/runtime.ts';
import type { Querying } from '../../postgres/driver/statements.pg.ts';
import { samplesKeptMs, type Sample } from './samples.ts';

const pointsMax = 360;
const answerWithinMs = 5000;

/**
 * Stores a sample, and deletes those that are too old or in the future (after a clock was set back). An earlier
 * replicator process may have stored a sample for the same period; that sample is kept. The commit is asynchronous, so
 * a crash may lose the last sample.
 */
const storeSql = `with later as materialized (select set_config('synchronous_commit', 'off', true)), forgotten as (
    delete from pgquorum.sample where at_ms < $1::bigint - ${samplesKeptMs} or at_ms > $1::bigint + 3600000
  )
  insert into pgquorum.sample (at_ms, origins, targets, figures) select $1, $2, $3, $4 from later
  on conflict do nothing`;

export async function storeSample(client: Querying, { atMs, figures }: Sample): Promise<void> {
  const columns = (['origin', 'target', 'value'] as const).map((name) =>
    figures.map((figure) => figure[name]),
  );
  await client.query({ name: 'sample', text: storeSql, values: [atMs, ...columns] });
}

/** One value for each step. Null where nothing was measured. */
type Series = (number | null)[];

export interface Traffic {
  /** The start of the first step. */
  readonly from: string;
  readonly stepMs: number;
  readonly steps: number;
  readonly nodes: readonly { readonly name: string; readonly writesPerSecond: Readonly<Series> }[];
  readonly edges: readonly { readonly from: string; readonly to: string; readonly lagMs: Readonly<Series> }[];
  /** The nodes whose samples could not be read. */
  readonly unreachable: readonly string[];
}

interface StoredSeries {
  readonly from: string;
  readonly to: string;
  /** Each point has the index of its step, its value, and the number of samples in that step. */
  readonly points: readonly (readonly [number, number, number])[];
}

/**
 * SQL: reads the samples from time $1 until time $3, in steps of $2 ms. Groups by node name, because a node can get a
 * new node number.
 */
const readSql = `select o.name as "from", t.name as "to",
    json_agg(json_build_array(p.step, p.value, p.samples)) as points
  from (
    select (s.at_ms - $1::bigint) / $2::bigint as step, f.origin, f.target, count(*) as samples,
      round((case when f.origin = f.target then avg(f.value) else max(f.value) end)::numeric, 2) as value
    from pgquorum.sample s, unnest(s.origins, s.targets, s.figures) f(origin, target, value)
    where s.at_ms >= $1::bigint and s.at_ms < $3::bigint group by 1, 2, 3
  ) p join pgquorum.member o on o.number = p.origin join pgquorum.member t on t.number = p.target
  group by o.name, t.name`;

/**
 * Reads the samples of the last `rangeMs` from each live node, and merges them. The time steps begin at multiples of
 * their length, so all gateways return the same steps.
 */
export async function readTraffic(nodes: Nodes, rangeMs: number, periodMs: number): Promise<Traffic> {
  const stepMs = Math.ceil(rangeMs / pointsMax / periodMs) * periodMs;
  const steps = Math.ceil(rangeMs / stepMs);
  // The present period has no sample yet.
  const endMs = (Math.floor((wallClockMs() - periodMs) / stepMs) + 1) * stepMs;
  const fromMs = endMs - steps * stepMs;
  const read = async (client: pg.PoolClient) =>
    (await client.query<StoredSeries>(readSql, [fromMs, stepMs, endMs])).rows;
  const answers = (await askEach(nodes.live, answerWithinMs, read)).filter((reply) => 'answer' in reply);
  if (answers.length === 0)
    throw new PgquorumError('replicas_unavailable', 'no node could be asked for its samples');
  const all = answers.flatMap(({ answer }) => answer);
  const series = [...Map.groupBy(all, ({ from, to }) => `${from} ${to}`)]
    .toSorted(([a], [b]) => a.localeCompare(b, 'en', { numeric: true }))
    .map(([, stored]) => ({ from: stored[0]!.from, to: stored[0]!.to, values: merged(stored, steps) }));
  return {
    from: new Date(fromMs).toISOString(),
    stepMs,
    steps,
    nodes: series.flatMap(({ from, to, values }) =>
      from === to ? { name: from, writesPerSecond: values } : [],
    ),
    edges: series.flatMap(({ from, to, values }) => (from === to ? [] : { from, to, lagMs: values })),
    unreachable: nodes.all.flatMap((node) => (answers.some((reply) => reply.node === node) ? [] : node.name)),
  };
}

/**
 * Merges the series of all nodes. For a lag, it takes the greatest value. For writes, it takes the value of the first
 * node that has the most samples: nodes read at different moments, so they may count a burst in different steps.
 */
function merged(stored: readonly StoredSeries[], steps: number): Series {
  const values: Series = Array.from({ length: steps }, () => null);
  const ranks: number[] = [];
  for (const { from, to, points } of stored) {
    for (const [step, value, samples] of points) {
      const rank = from === to ? samples : value;
      if (rank > (ranks[step] ?? -1)) {
        values[step] = value;
        ranks[step] = rank;
      }
    }
  }
  return values;
}
