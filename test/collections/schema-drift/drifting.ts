/** Two nodes with a real replicator, and users who write to another collection all the time. */
import { setTimeout as sleep } from 'node:timers/promises';
import { eventually } from '#testing/wait.ts';
import type { LogName } from '#testing/change-logs.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';

const steady = 'steady';

export async function startDrifting(log: LogName): Promise<Cluster> {
  const cluster = await startCluster({ count: 2, log, gateways: 0, collections: { [steady]: {} } });
  let isOver = false;
  const write = async (): Promise<void> => {
    for (let at = 1; !isOver; at += 1) {
      for (const place of [0, 1])
        await cluster.query(place, `insert into ${steady} values ($1, '[1,2,3]')`, [`${place}-${at}`]);
      await sleep(400);
    }
  };
  const writing = write();
  const stop = (): Promise<void> => {
    isOver = true;
    return writing;
  };
  cluster.use({ [Symbol.asyncDispose]: stop });
  return cluster;
}

/** Why the changes of a collection wait on a node. */
export async function reasonsOn(cluster: Cluster, place: number, collection: string): Promise<string[]> {
  const rows = await cluster.query<{ code: string; reason: string }>(
    place,
    'select code, reason from pgquorum.pause where collection = $1',
    [collection],
  );
  return rows.map(({ code, reason }) => `${code}: ${reason}`);
}

export async function pauses(
  cluster: Cluster,
  place: number,
  collection: string,
  reason: RegExp,
): Promise<void> {
  await eventually(`${collection} pauses at ${place}: ${reason}`, async () =>
    (await reasonsOn(cluster, place, collection)).some((reported) => reason.test(reported)),
  );
}

/** Checks that new writes to another collection arrive, in both directions. */
export async function othersGoOn(cluster: Cluster): Promise<void> {
  const now = (await cluster.query(0, `select from ${steady} where id like '0-%'`)).length + 1;
  for (const [place, other] of [
    [0, 1],
    [1, 0],
  ])
    await eventually(
      `a write at ${place} arrives at ${other}`,
      async () =>
        (await cluster.query(other!, `select from ${steady} where id = $1`, [`${place}-${now}`])).length ===
        1,
    );
  for (const place of [0, 1]) {
    const paused = await cluster.query(place, 'select from pgquorum.pause where collection = $1', [steady]);
    if (paused.length > 0) throw new Error('the other collection is paused');
  }
}

export async function rowsOn(cluster: Cluster, place: number, collection: string): Promise<unknown[]> {
  return cluster
    .query(place, `select to_jsonb(t) - 'embedding' as row from ${collection} t order by id`)
    .then((rows) => rows.map(({ row }) => row));
}

/**
 * Waits until no change is parked or a dead letter, and both nodes have the same rows, versions and open conflicts.
 */
export async function settles(cluster: Cluster, collection: string): Promise<unknown[]> {
  const state = async (place: number): Promise<string> =>
    JSON.stringify([
      await rowsOn(cluster, place, collection),
      await cluster.query(
        place,
        `select id, hlc, origin, counter, clock, coalesce(seen, clock) as seen, deleted
          from pgquorum.version_${collection} order by id`,
      ),
      await cluster.query(
        place,
        `select key, loser_origin, loser_counter, loser_row
          from pgquorum.conflict where collection = '${collection}' and state = 'open' order by 1, 2, 3`,
      ),
    ]);
  await eventually(
    `${collection} is the same on both nodes, and nothing waits`,
    async () => {
      for (const place of [0, 1])
        for (const table of ['pause', 'parked'])
          if (
            (await cluster.query(place, `select from pgquorum.${table} where collection = $1`, [collection]))
              .length > 0
          )
            return false;
      return (await state(0)) === (await state(1));
    },
    { everyMs: 100 },
  );
  for (const place of [0, 1]) {
    const dead = await cluster.query(
      place,
      'select key, message from pgquorum.dead_letter where collection = $1',
      [collection],
    );
    if (dead.length > 0) throw new Error(`dead letters at ${place}: ${JSON.stringify(dead)}`);
  }
  return rowsOn(cluster, 0, collection);
}
