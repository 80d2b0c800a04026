/** Three regions write texts by SQL, while the process that holds the embedding lease is killed again and again. */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import { EmbeddingEndpoint } from '#testing/embedding-endpoint.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { embedded, queuesAreEmpty } from '../features/embedding/rows.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { attachTable, openConflicts } from '../merging/tables.ts';

/** The index of the node that has written the newest embedding. */
async function lastEmbedder(cluster: Cluster): Promise<number | undefined> {
  const sql = `select from pgquorum.node n where n.number = (select v.origin from pgquorum.version_article v
    where pgquorum.derived_from(v.request, v.counter) is not null order by v.hlc desc limit 1)`;
  const found = await cluster.everywhere(sql);
  return cluster.places.find((place) => found[place]!.length > 0);
}

test('each text ends with the embedding of its last version, and is paid for once', async () => {
  await using endpoint = await EmbeddingEndpoint.start();
  endpoint.before = () => sleep(50);
  await using cluster = await startCluster({
    regions: true,
    children: 'replicators',
    env: {
      ...endpoint.env(),
      PGQUORUM_ELECTION_TIMEOUT_MS: '1500',
    },
    shape: (regions) => regions.shape({ roundTripMs: 150 }),
  });
  const columns = 'id text primary key, body text, edits int not null default 0, embedding vector(4)';
  await attachTable(cluster, 'article', { columns, conflicts: { strategy: 'vector-clock' } });
  await cluster.insist('PATCH', '/v1/collections/article', { embedder: { column: 'body' } });

  // Each region inserts rows and edits its own recent ones, often while they are being embedded. All regions also write
  // the `shared-` rows.
  let isOver = false;
  let written = 0;
  const edits = new Map<string, number>();
  const writers = cluster.places.map(async (place) => {
    await using session = await cluster.session(place);
    for (let turn = 0; !isOver; turn++) {
      // Replicating a burst of writes costs less than replicating each one alone.
      if (turn % 6 === 0) await sleep(300);
      const recent = Math.max(0, Math.floor(turn / 2) - (turn % 2) * (turn % 23));
      const id = turn % 20 === 19 ? `shared-${turn % 3}` : `${place}-${recent}`;
      const keepsText = turn % 6 === 3 && edits.has(id);
      await session.query(
        `insert into article as a (id, body, edits) values ($1, $2, 1) on conflict (id) do update
         set edits = a.edits + 1, body = case when $3 then a.body else excluded.body end`,
        [id, `text ${turn} of ${place}`, keepsText],
      );
      edits.set(id, (edits.get(id) ?? 0) + 1);
      written += Number(!keepsText);
    }
  });
  try {
    for (let kills = 0; kills < 3; kills++) {
      const seen = endpoint.texts.length;
      await eventually('a holder embeds', () => endpoint.texts.length > seen + 300, longWait);
      const holder = cluster.replicators[await eventually('it has written', () => lastEmbedder(cluster))]!;
      await holder.kill();
      await holder.start();
    }
  } finally {
    isOver = true;
    await Promise.all(writers);
  }

  await embedded(cluster, 'article', { text: 'body' });
  await queuesAreEmpty(cluster);
  const isOwn = (key: string): boolean => !key.startsWith('shared');
  const rows = await cluster.query<{ id: string; edits: number }>(0, 'select id, edits from article');
  expect(rows.filter((row) => isOwn(row.id) && row.edits !== edits.get(row.id))).toEqual([]);
  expect((await openConflicts(cluster, 'article')).filter(isOwn)).toEqual([]);
  process.stderr.write(`${written} texts were written, and ${endpoint.texts.length} were sent\n`);
  expect(endpoint.texts.length).toBeLessThanOrEqual(1.1 * written);
  // A text that was replaced early is never sent. That could hide texts that were sent twice, so check them separately.
  expect(endpoint.texts.length).toBeLessThanOrEqual(1.1 * new Set(endpoint.texts).size);
});
