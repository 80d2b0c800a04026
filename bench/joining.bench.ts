/**
 * Measures how fast a new node receives its data from a node that has rows. The baseline is `pg_dump | pg_restore` of a
 * plain table with the same rows between the same two servers. There are rows of 768 dimensions and small rows. Both
 * sides build the vector index after the copy. The time for pgquorum runs from the start
 * of the replicators until the node is active with all its versions. Its rate limit is set so high that it has no
 * effect.
 *
 *     npx node dist/bench/joining.bench.js [wide] [small]
 */
import { setTimeout as delay } from 'node:timers/promises';
import { ownTable } from '#core/collections/definition.ts';
import { wantedIndexes } from '#core/schema/indexes/wanted.ts';
import { withClient } from '#embedded/database.pg.ts';
import type { Servers } from '#testing/servers.pg.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { copyTable } from './setup/copy-table.ts';
import {
  chosen,
  finish,
  full,
  median,
  rate,
  rounds,
  say,
  show,
  size,
  title,
  whole,
} from './setup/figures.ts';
import {
  addresses,
  clusterName,
  definition,
  makeCollection,
  makePlainTable,
  noIndex,
  settle,
  startBenchServers,
} from './setup/servers.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { RowSource, smallRows, upsertMany, wideRows, type RowShape } from './setup/rows.ts';
import { indexOnTable } from './setup/vector-index.ts';

const index = indexOnTable();

interface Variant {
  readonly shape: RowShape;
  readonly rows: number;
}
const variants = {
  wide: { shape: wideRows, rows: size('ROWS_WIDE', full ? 100_000 : 5_000) },
  small: { shape: smallRows, rows: size('ROWS_SMALL', full ? 1_000_000 : 100_000) },
} as const satisfies Record<string, Variant>;

const transactionRows = 500;
const memoryMax = 512;
const withinMs = 3_600_000;
const collection = 'docs';
const plain = 'plain';

interface Joined {
  readonly rowsPerSecond: number;
  /** Time from the start until all rows were copied, without the index. */
  readonly copiedMs: number;
  readonly memory: number;
}

/**
 * Fills the first of two servers with the rows twice, as a collection and as a plain table. It gets no vector index,
 * because only the index on the new node is measured.
 */
async function fill(servers: Servers, { shape, rows }: Variant): Promise<void> {
  const [from] = servers.nodes;
  await initCluster({ nodes: addresses([from!]), cluster: clusterName, log: 'wal' });
  await withClient(from!.url, async (client) => {
    await makePlainTable(client, plain, noIndex, shape.dimension);
    await makeCollection([from!], collection, noIndex, shape.dimension);
    for (const table of [collection, plain]) {
      const source = await RowSource.of(client, shape);
      for (const batch of source.batches('row', rows, transactionRows))
        await upsertMany(client, table, batch);
    }
  });
}

/** Adds the index to the definition of the collection, so that the new node builds it. */
async function setIndex(servers: Servers, { shape }: Variant): Promise<void> {
  await withClient(servers.nodes[0]!.superUrl, (client) =>
    client.query('update pgquorum.collection set definition = $1 where name = $2', [
      JSON.stringify(definition(index, shape.dimension)),
      collection,
    ]),
  );
}

async function restore(servers: Servers, { shape, rows }: Variant): Promise<number> {
  const [from, to] = servers.nodes;
  const database = 'restored';
  await withClient(to!.superUrl, (client) => client.query(`create database ${database}`));
  const url = new URL(to!.superUrl);
  url.pathname = `/${database}`;
  return withClient(url.href, async (client) => {
    await client.query('create extension vector schema public');
    const began = performance.now();
    await copyTable(from!.superUrl, url.href, plain);
    const table = ownTable(plain, { shards: 1 });
    for (const { statement } of wantedIndexes(
      { table, definition: definition(index, shape.dimension) },
      rows,
    ))
      await client.query(statement);
    const rowsPerSecond = rate(rows, performance.now() - began);
    const found = await client.query<{ count: string }>(`select count(*) from public.${plain}`);
    if (Number(found.rows[0]!.count) !== rows) throw new Error(`${found.rows[0]!.count} rows were restored`);
    return rowsPerSecond;
  });
}

async function join(servers: Servers, { rows }: Variant): Promise<Joined> {
  const [, to] = servers.nodes;
  const began = performance.now();
  await using replicator = await ReplicatorProcess.start({
    pair: { servers },
    serves: servers.nodes.map(({ name }) => name),
    settings: { PGQUORUM_RESYNC_KEYS_PER_S: '10000000' },
  });
  return await withClient(to!.superUrl, async (client) => {
    let copiedMs: number | null = null;
    for (;;) {
      const found = await client
        .query<{ filled: boolean; joined: boolean }>(
          `select coalesce((select bool_and(state = 'ready') from pgquorum.source), false) as filled,
            joining_since is null as joined from pgquorum.node`,
        )
        .catch(() => ({ rows: [] })); // the schema does not exist yet
      const [now] = found.rows;
      if (now?.filled === true) copiedMs ??= performance.now() - began;
      if (now?.joined === true && copiedMs !== null) break;
      if (performance.now() - began > withinMs)
        throw new Error(`the node did not join:\n${replicator.complaints}`);
      await delay(50);
    }
    const rowsPerSecond = rate(rows, performance.now() - began);
    const held = await client.query<{ count: string; versions: string; indexes: string }>(
      `select (select count(*) from public.${collection}) as count, (select count(*)
        from pgquorum.version_${collection}) as versions`,
    );
    const { count, versions } = held.rows[0]!;
    if (Number(count) !== rows || Number(versions) !== rows)
      throw new Error(`the new node has ${count} rows and ${versions} versions instead of ${rows}`);
    return { rowsPerSecond, copiedMs, memory: replicator.memory().highest };
  });
}

async function run(name: keyof typeof variants): Promise<void> {
  const variant: Variant = variants[name];
  title(`${whole(variant.rows)} rows of ${variant.shape.dimension} dimensions`);
  const restored: number[] = [];
  const joined: Joined[] = [];
  for (let round = 0; round < rounds; round += 1) {
    await using servers = await startBenchServers(2);
    await fill(servers, variant);
    await setIndex(servers, variant);
    await settle(servers.nodes);
    if (round % 2 === 0) restored.push(await restore(servers, variant));
    const one = await join(servers, variant);
    joined.push(one);
    if (round % 2 === 1) restored.push(await restore(servers, variant));
    say(
      `  round ${round + 1}: pg_dump | pg_restore ${whole(restored.at(-1)!)} rows/s; joining ` +
        `${whole(one.rowsPerSecond)} rows/s, copied after ${whole(one.copiedMs)} ms, resident ` +
        `${whole(one.memory)} MiB`,
    );
  }
  const memory = Math.max(...joined.map((one) => one.memory));
  show({ name: 'pg_dump | pg_restore', value: `${whole(median(restored))} rows/s` });
  show({
    name: 'pgquorum, a new node',
    value: `${whole(median(joined.map((one) => one.rowsPerSecond)))} rows/s`,
    ratio: median(joined.map((one, round) => one.rowsPerSecond / restored[round]!)),
    against: 'pg_dump | pg_restore',
  });
  show({
    name: 'resident memory of the replicator',
    value: `${whole(memory)} MiB`,
    goal: { text: `under ${memoryMax} MB`, met: memory * 1.048576 < memoryMax },
  });
}

for (const name of chosen(Object.keys(variants) as (keyof typeof variants)[])) await run(name);
finish();
