/**
 * The cost of a statement must not grow with history. Two nodes are loaded through the gateway, with updates, deletes,
 * conflicts and remembered requests. Then a few operations of each kind run, and the statistics of the servers show how
 * many rows and index entries were read. A single statement that scans a whole table reads more than all others
 * together.
 */
import { expect, test } from '@jest/globals';
import { query } from '#testing/query.pg.ts';
import { isLong } from '#testing/variables.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { importLines } from '../features/import-export/line-client.ts';

const rows = isLong ? 200_000 : 4000;

/** Large enough to be stored out of line. An update that does not change it is a delta. */
const wide = Array.from({ length: 600 }, (_, at) => at / 7);
const wideKeys = Array.from({ length: 20 }, (_, at) => `w${at}`);
/** Tables that grow with the number of writes. */
const growing = [
  'docs',
  'version_docs',
  'request',
  'gateway_request',
  'request_record',
  'patch_reservation',
  'conflict',
  'event',
  'unfolded',
  'parked',
];
/** Smaller tables may be scanned sequentially. */
const largeMin = 300;

type Counts = Readonly<Record<string, number>>;

/**
 * The number of rows read so far by sequential scans of each table, and of entries read from each index. A session may
 * report its statistics late, but at the latest when it ends, so all sessions are terminated first.
 */
async function readsOf(cluster: Cluster, node: number): Promise<Counts> {
  const server = { url: cluster.nodes[node]!.superUrl };
  const ended = await query<{ pid: number }>(
    server,
    `select pid, pg_terminate_backend(pid) from pg_stat_activity where datname = current_database()
      and pid <> pg_backend_pid()`,
  );
  await eventually('the sessions have ended', async () => {
    const left = await query(server, 'select from pg_stat_activity where pid = any($1)', [
      ended.map(({ pid }) => pid),
    ]);
    return left.length === 0;
  });
  const found = await query<{ name: string; reads: number }>(
    server,
    `select relname || ' as it lies' as name, seq_tup_read::int as reads from pg_stat_user_tables
      where relname = any($1)
     union all select relname || ' by ' || indexrelname, idx_tup_read::int from pg_stat_user_indexes
     where relname = any($1)`,
    [growing],
  );
  return Object.fromEntries(found.map(({ name, reads }) => [name, reads]));
}

async function sizesOf(cluster: Cluster, node: number): Promise<Counts> {
  const counts = growing.map(
    (name) => `(select count(*)::int from ${name === 'docs' ? '' : 'pgquorum.'}${name}) as ${name}`,
  );
  return (await cluster.query<Counts>(node, `select ${counts.join(', ')}`))[0]!;
}

/**
 * Runs `work`. Returns the tables and indexes from which a node read at least as many entries as the table has rows.
 */
async function readWhole(cluster: Cluster, work: () => Promise<void>): Promise<string[]> {
  const nodes = [0, 1];
  const sizes = await Promise.all(nodes.map((node) => sizesOf(cluster, node)));
  const before = await Promise.all(nodes.map((node) => readsOf(cluster, node)));
  await work();
  const after = await Promise.all(nodes.map((node) => readsOf(cluster, node)));
  return nodes.flatMap((node) =>
    Object.entries(after[node]!).flatMap(([name, total]) => {
      const size = sizes[node]![name.split(' ')[0]!]!;
      const reads = total - before[node]![name]!;
      return size >= largeMin && reads >= size ? [`${name}, node ${node}: ${reads} reads, ${size} rows`] : [];
    }),
  );
}

test('what an operation reads does not grow with what was written before', async () => {
  await using cluster = await startCluster({
    count: 2,
    env: { PGQUORUM_VERIFY_ROWS_PER_S: '0' },
    started: 'gateways',
  });
  const { gateway } = cluster;
  const send = async (method: string, path: string, body?: object): Promise<Record<string, unknown>> => {
    const answer = await gateway.send(method, `/v1/${path}`, body === undefined ? {} : { body });
    if (answer.status >= 300) throw new Error(`${method} ${path}: ${JSON.stringify(answer.body)}`);
    return answer.body as Record<string, unknown>;
  };
  /** Waits until both nodes agree on some keys, or on all. */
  const agreed = async (keys: readonly string[] | null = null): Promise<void> => {
    const versions = `select count(*)::int as keys,
      sum(hashtextextended(v.id || v.origin || '.' || v.counter || v.deleted || coalesce(v.crdt::text, ''), 0)) as sum
      from pgquorum.version_docs v ${keys === null ? '' : 'where v.id = any($1)'}`;
    await eventually(
      'both nodes have the same versions',
      async () => {
        const found = await Promise.all(
          [0, 1].map((node) => cluster.query(node, versions, keys === null ? [] : [keys])),
        );
        return JSON.stringify(found[0]) === JSON.stringify(found[1]);
      },
      { withinMs: isLong ? 600_000 : 60_000 },
    );
  };

  await send('PUT', 'collections/docs', {
    dimension: wide.length,
    index: { type: 'none' },
    conflicts: { strategy: 'crdt', crdt: { views: 'g-counter' } },
  });
  const line = (id: string, embedding: readonly number[] | null): string =>
    `${JSON.stringify({ id, embedding, metadata: { n: 0 } })}\n`;
  const narrow = Array.from({ length: rows }, (_, at) => line(`k${at}`, null));
  const reports = await importLines(
    gateway,
    'docs',
    [...narrow, ...wideKeys.map((key) => line(key, wide))].join(''),
    {
      query: '?consistency=all',
    },
  );
  expect(reports.at(-1)).toMatchObject({ written: rows + wideKeys.length, failed: 0 });
  // Both nodes change the same rows while nothing is replicated, which creates conflicts.
  for (const node of [0, 1]) {
    await cluster.query(node, `update docs set metadata = '{"n": ${node}}' where id ~ '[37]$'`);
    await cluster.query(node, `delete from docs where id like 'k%${node}2'`);
  }
  await cluster.replicator.start();
  await agreed();
  // This closes most of the conflicts, so they are only history.
  await cluster.query(
    0,
    `update docs set metadata = '{"n": 2}' where id ~ '[37]$' and id not in ('k13', 'k17')`,
  );
  await agreed();
  // Postgres may scan small tables sequentially. With enable_seqscan off, it does so only if no index can be used.
  for (const { superUrl } of cluster.nodes) {
    await query({ url: superUrl }, 'vacuum analyze');
    const [database] = await query<{ name: string }>({ url: superUrl }, 'select current_database() as name');
    await query({ url: superUrl }, `alter database "${database!.name}" set enable_seqscan = off`);
  }

  const read = await readWhole(cluster, async () => {
    // For several rows in one transaction, capture first reads their sizes.
    await cluster.query(0, `update docs set metadata = '{"n": 4}' where id = any($1)`, [wideKeys]);
    await agreed(wideKeys);
    for (const [at, key] of wideKeys.entries()) {
      // Write each key on one node only, to avoid conflicts. pgquorum regularly reads all open ones to count them.
      if (at % 2 === 0) {
        await cluster.query(0, `update docs set metadata = '{"n": 3}' where id = $1`, [key]);
        await cluster.query(0, `select pgquorum.counter_add('docs', $1, 'views')`, [key]);
        continue;
      }
      const path = `collections/docs/vectors/${key}`;
      await send('PATCH', `${path}?consistency=quorum`, {
        metadata: { at },
        crdt: { views: { increment: 1 } },
      });
      await send('GET', `${path}?consistency=quorum&include=siblings`);
      await send('POST', 'collections/docs/vectors?consistency=all', {
        vectors: [{ id: `n${at}`, embedding: null }],
      });
      await send('DELETE', `collections/docs/vectors/n${at}`);
    }
    const { items } = (await send('GET', 'conflicts?collection=docs&state=open')) as {
      items: { id: string }[];
    };
    expect(items).toHaveLength(2);
    await send('POST', `conflicts/${items[0]!.id}/restore`, {});
    await send('POST', `conflicts/${items[1]!.id}/resolve`, {});
    await agreed([...wideKeys, ...wideKeys.map((_, at) => `n${at}`)]);
  });
  expect(read).toEqual([]);
});
