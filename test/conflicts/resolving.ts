/** A cluster whose replicator runs custom resolvers, and writes that are guaranteed to be concurrent. */
import type pg from 'pg';
import type { ConflictView } from '#core/conflicts/records/view.ts';
import { eventually } from '#testing/wait.ts';
import type { LogName } from '#testing/change-logs.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { metricIn, metricsAt, metricsPortIn } from '../support/metric-lines.ts';
import { primaryOfName } from '../support/primaries.ts';

export interface Row {
  readonly metadata: { readonly tags: readonly string[]; readonly asked?: number };
  readonly embedding: string;
}

const places = [0, 1, 2];
const shards = 8;

export async function startResolving(log: LogName = 'wal'): Promise<Cluster> {
  const env = { PGQUORUM_RESOLVER_TIMEOUT_MS: '400' };
  const cluster = await startCluster({ log, env, replicatorEnv: { PGQUORUM_METRICS_PORT: '0' } });
  // On a busy machine the first election may take longer than a request to create a collection waits for a leader.
  const ledSql = 'select from pgquorum.topology t where t.leader is not null';
  await eventually('there is a leader', async () => (await cluster.query(0, ledSql)).length === 1);
  return cluster;
}

/** Returns the statement that writes the row with these tags. If `tags` is null, the statement deletes the row. */
function writeSql(
  place: number,
  name: string,
  key: string,
  tags: readonly string[] | null,
): [string, string[]] {
  if (tags === null) return [`delete from ${name} where id = $1`, [key]];
  return [
    `insert into ${name} (id, embedding, metadata) values ($1, $2, $3) on conflict (id) do update
      set embedding = excluded.embedding, metadata = excluded.metadata`,
    [key, JSON.stringify(places.map((at) => (at === place ? 1.5 : 0))), JSON.stringify({ tags })],
  ];
}

export const put = (cluster: Cluster, ...row: Parameters<typeof writeSql>): Promise<unknown> =>
  cluster.query(row[0], ...writeSql(...row));

export async function createResolved(cluster: Cluster, name: string, resolver: string): Promise<void> {
  const body = {
    dimension: 3,
    shards,
    conflicts: { strategy: 'custom', resolver },
  };
  const answer = await cluster.gateway.send('PUT', `/v1/collections/${name}`, { body });
  if (answer.status !== 201) throw new Error(JSON.stringify(answer.body));
}

/** The sessions of `race` stay open, because the first write of a session must compile and plan the triggers. */
const racers = new WeakMap<Cluster, pg.Client[]>();

/**
 * Writes one tag on each node; null deletes the row. No write can have seen another, because all are made before the
 * first one commits.
 */
export async function race(
  cluster: Cluster,
  name: string,
  key: string,
  tags: readonly (string | null)[],
): Promise<void> {
  if (!racers.has(cluster))
    racers.set(cluster, await Promise.all(places.map((place) => cluster.session(place))));
  const sessions = racers.get(cluster)!.slice(0, tags.length);
  for (const [place, tag] of tags.entries()) {
    const session = sessions[place]!;
    await session.query('begin');
    await session.query(...writeSql(place, name, key, tag === null ? null : [tag]));
  }
  await Promise.all(sessions.map((session) => session.query('commit')));
}

/** The row of a key on each node. */
export async function rowsOf(cluster: Cluster, name: string, key: string): Promise<(Row | null)[]> {
  return Promise.all(
    places.map(
      async (place) =>
        (
          await cluster.query<Row>(place, `select metadata, embedding::text from ${name} where id = $1`, [
            key,
          ])
        )[0] ?? null,
    ),
  );
}

export async function seenEverywhere(
  cluster: Cluster,
  name: string,
  key: string,
  tags: readonly string[],
): Promise<void> {
  await eventually(`${key} is everywhere`, async () =>
    (await rowsOf(cluster, name, key)).every(
      (row) => JSON.stringify(row?.metadata.tags) === JSON.stringify(tags),
    ),
  );
}

/** Waits until no conflict is open, all nodes have the same rows and versions, and this does not change any more. */
export async function allResolved(cluster: Cluster, name: string): Promise<void> {
  const state = async (place: number) =>
    (
      await cluster.query<{ line: string }>(
        place,
        `select line from (
           select 'row ' || t::text as line from ${name} t
           union all select 'version ' || (to_jsonb(v) - 'applied' - 'unopposed' - 'seen' ||
           jsonb_build_object('seen',
           coalesce(v.seen, v.clock)))::text from pgquorum.version_${name} v
           union all select 'open ' || c.id from pgquorum.conflict c where c.collection = $1
           and c.state = 'open') l order by 1`,
        [name],
      )
    ).map(({ line }) => line);
  let last = '';
  let same = 0;
  await eventually(
    `${name} is resolved everywhere`,
    async () => {
      const states = await Promise.all(places.map(async (place) => (await state(place)).join('\n')));
      const agrees = new Set(states).size === 1 && !states[0]!.includes('open ');
      same = agrees && states[0] === last ? same + 1 : 0;
      last = states[0]!;
      return same >= 5;
    },
    { everyMs: 100 },
  );
}

export async function conflictsOf(
  cluster: Cluster,
  name: string,
  key?: string,
): Promise<{ items: ConflictView[] }> {
  const filter = key === undefined ? '' : `&key=${encodeURIComponent(key)}`;
  const { status, body } = await cluster.gateway.send(
    'GET',
    `/v1/conflicts?collection=${name}&limit=1000${filter}`,
  );
  if (status !== 200) throw new Error(JSON.stringify(body));
  return body as { items: ConflictView[] };
}

/** Reads a metric of the first replicator. */
export async function metricOf(cluster: Cluster, metric: string, collection: string): Promise<number> {
  return metricIn(await metricsAt(metricsPortIn(cluster.log)), metric, { collection }) ?? 0;
}

export const primaryPlace = (cluster: Cluster, name: string): number =>
  cluster.nodes.findIndex((node) => node.name === primaryOfName(name));
