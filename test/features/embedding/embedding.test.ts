/** Collections with an embedder, through the API and through SQL, on three nodes. */
import { afterAll, afterEach, beforeAll, describe, expect, test } from '@jest/globals';
import { EmbeddingEndpoint, vectorOf } from '#testing/embedding-endpoint.ts';
import { eventually } from '#testing/wait.ts';
import type { ImportReport, PgquorumClient } from '../../../libs/client/index.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { attachTable, concurrently, openConflicts } from '../../merging/tables.ts';
import { embedded, queuesAreEmpty } from './rows.ts';
import { query } from '#testing/query.pg.ts';
import { followAdvice } from '../../health/health-fixture.ts';

let cluster: Cluster;
let endpoint: EmbeddingEndpoint;
let client: PgquorumClient;
const all = { consistency: 'all' } as const;
const first = (text: string): number[] => vectorOf(text, 'first-4');
const timesSent = (text: string): number => endpoint.texts.filter((sentText) => sentText === text).length;
const insert = (id: string, text: string): string =>
  `insert into docs (id, metadata) values ('${id}', '{"text": "${text}"}')`;
const rewrite = (id: string, text: string): string =>
  `update docs set metadata = '{"text": "${text}"}' where id = '${id}'`;

/** Holds back the answer to the call with this text. */
function hold(text: string) {
  const arrived = Promise.withResolvers<void>();
  const gate = Promise.withResolvers<void>();
  endpoint.before = ({ input }) => (input.includes(text) ? (arrived.resolve(), gate.promise) : undefined);
  return { arrived: arrived.promise, release: gate.resolve };
}

/** Returns the place of the node on which the embeddings of the collection are written. */
async function holderOf(name: string): Promise<number> {
  await cluster.query(
    0,
    `insert into ${name} (id, metadata) values ('probe', '{"text": "probe of ${name}"}')`,
  );
  await embedded(cluster, name);
  const isOrigin = `select from pgquorum.version_${name} v, pgquorum.node n
    where v.id = 'probe' and v.origin = n.number`;
  return (await cluster.everywhere(isOrigin)).findIndex(({ length }) => length > 0);
}

beforeAll(async () => {
  endpoint = await EmbeddingEndpoint.start();
  cluster = await startCluster({ env: endpoint.env() });
  client = cluster.client();
  await client.collections.put('docs', {
    embedder: { field: 'text' },
    conflicts: { strategy: 'vector-clock' },
  });
  await cluster.ready();
});
afterEach(() => void (endpoint.before = () => undefined));
afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
  await endpoint[Symbol.asyncDispose]();
});

describe('the API', () => {
  test('a collection takes its dimension from the model, and a request can name no address', async () => {
    expect((await client.collections.get('docs')).definition).toMatchObject({
      dimension: 4,
      embedder: { endpoint: 'test', model: 'first-4', field: 'text' },
    });
    expect(await client.collections.embedders()).toEqual([{ name: 'test', model: 'first-4' }]);
    const refusal = (embedder: object, dimension?: number) =>
      client.collections.put('other', { dimension, embedder: { field: 'text', ...embedder } }).catch(String);
    expect(await refusal({ url: endpoint.url })).toMatch(/url/);
    expect(await refusal({ endpoint: endpoint.url })).toMatch(/there is no endpoint .*has test/);
    expect(await refusal({ model: 'frist' })).toMatch(/answers 404: it does not have this model/);
    expect(await refusal({}, 3)).toMatch(/gives 4 dimensions, but the collection has 3/);
    await expect(client.collections.change('docs', { embedder: { model: 'second-4' } })).rejects.toThrow(
      /reembed/,
    );
  });

  test('upserts, patches, imports and searches take texts, each with its prefix', async () => {
    const embedder = { field: 'page.text', passagePrefix: 'passage: ', queryPrefix: 'query: ' };
    await client.collections.put('pages', { embedder });
    const page = (id: string, text: string) => ({ id, metadata: { page: { text } } });
    endpoint.before = ({ input }) => (input.includes('passage: too long') ? { status: 400 } : undefined);
    const pages = [
      page('a', 'apples'),
      page('b', 'too long'),
      { id: 'c' },
      { id: 'd', embedding: [1, 0, 0, 0] },
    ];
    expect((await client.vectors.upsert('pages', pages, all)).results).toMatchObject([
      { id: 'a', version: {} },
      { error: { code: 'text_refused' } },
      { error: { detail: expect.stringContaining('a text in metadata.page.text') } },
      { id: 'd', version: {} },
    ]);
    await client.vectors.patch('pages', 'd', { metadata: { page: { text: 'dates' } } }, all);
    let last: ImportReport | undefined;
    for await (last of client.vectors.import('pages', [page('e', 'elder'), page('f', 'too long')], all));
    expect(last).toMatchObject({ written: 1, failed: 1, done: true });
    expect(await client.vectors.getAll('pages', ['a', 'd', 'e'])).toMatchObject(
      ['apples', 'dates', 'elder'].map((text) => ({ embedding: first(`passage: ${text}`) })),
    );
    await client.vectors.upsert('pages', [{ id: 'q', embedding: first('query: fruit?') }], all);
    expect((await client.vectors.search('pages', { text: 'fruit?', k: 1 })).matches).toMatchObject([
      { id: 'q', distance: expect.closeTo(0) },
    ]);
    expect(timesSent('passage: dates')).toBe(1);
    expect(await client.metrics()).toMatch(
      /^pgquorum_embedder_model_tokens_total\{endpoint="test".*\} [1-9]/m,
    );
  });

  test('no transaction is open while the endpoint is asked', async () => {
    const ofApi = 'held for the API';
    const ofSql = 'held for SQL';
    const open = `select query from pg_stat_activity where datname = current_database()
      and state = 'idle in transaction' and state_change < now() - interval '300 ms' and backend_xid is not null`;
    const gate = Promise.withResolvers<void>();
    endpoint.before = () => gate.promise;
    const written = client.vectors.upsert('docs', [{ id: 'h1', metadata: { text: ofApi } }], {
      timeoutMs: 60_000,
    });
    await cluster.query(1, insert('h2', ofSql));
    await eventually('both texts have arrived', () => timesSent(ofApi) + timesSent(ofSql) === 2);
    await cluster.everywhere(`select pg_sleep(0.4), count(*) from (select from docs for update nowait) r`);
    expect((await cluster.everywhere(open)).flat()).toEqual([]);
    gate.resolve();
    await written;
    await embedded(cluster, 'docs');
  });

  test('with a text search too, a text is searched by its meaning and by its words', async () => {
    await client.collections.put('both', { embedder: { field: 'text' }, textSearch: { field: 'text' } });
    const rows = [
      { id: 'meaning', embedding: first('pears'), metadata: { text: 'other words' } },
      {
        id: 'words',
        embedding: first('pears').map((component) => -component),
        metadata: { text: 'ripe pears' },
      },
    ];
    await client.vectors.upsert('both', rows, all);
    const found = async (textWeight?: number) =>
      (await client.vectors.search('both', { text: 'pears', textWeight })).matches.map(({ id }) => id);
    expect([await found(), await found(0), await found(1)]).toEqual([
      ['words', 'meaning'],
      ['meaning', 'words'],
      ['words'],
    ]);
  });
});

describe('rows of SQL', () => {
  test('get their embedding once for the whole cluster, and again only when their text changes', async () => {
    for (const place of cluster.places) await cluster.query(place, insert(`s${place}`, `from node ${place}`));
    await embedded(cluster, 'docs');
    await query(
      { url: cluster.nodes[1]!.superUrl },
      `begin; set local session_replication_role = replica;
      ${rewrite('s0', 'changed')}; commit`,
    );
    await cluster.query(2, `update docs set metadata = metadata || '{"seen": true}' where id = 's1'`);
    await embedded(cluster, 'docs');
    expect(['from node 0', 'from node 1', 'from node 2', 'changed'].map(timesSent)).toEqual([1, 1, 1, 1]);
    await queuesAreEmpty(cluster);
  });

  test('a text that changes while it is embedded does not get the old embedding', async () => {
    const old = hold('the old text');
    await cluster.query(1, insert('race', 'the old text'));
    await old.arrived;
    await cluster.query(1, rewrite('race', 'the new text'));
    await cluster.caughtUp();
    old.release();
    await embedded(cluster, 'docs');
  });

  test('the embedding makes no write of a user lose, and leaves no conflict', async () => {
    const holder = await holderOf('docs');
    const held = hold('first version');
    await cluster.query(0, insert('lose', 'first version'));
    await cluster.caughtUp();
    await held.arrived;
    // The user's update is earlier than the write of the embedding, and does not see that write.
    await using user = await cluster.session((holder + 1) % 3);
    await user.query(`begin; update docs set metadata = metadata || '{"kept": true}' where id = 'lose'`);
    held.release();
    const filled = `select from docs where id = 'lose' and embedding is not null`;
    await eventually(
      'a node has the embedding',
      async () => (await cluster.query(holder, filled)).length > 0,
    );
    await user.query('commit');
    await embedded(cluster, 'docs');
    expect(await client.vectors.get('docs', 'lose')).toMatchObject({ metadata: { kept: true } });
    expect(await openConflicts(cluster, 'docs')).toEqual([]);
    expect(timesSent('first version')).toBe(1);
  });

  test('a conflict between users stays open, and the version that a user has read stays valid', async () => {
    await cluster.query(0, insert('open', 'start'));
    await embedded(cluster, 'docs');
    await concurrently(cluster, rewrite('open', 'loses'), rewrite('open', 'wins'));
    await embedded(cluster, 'docs');
    expect(await client.vectors.get('docs', 'open', { include: 'siblings' })).toMatchObject({
      embedding: first('wins'),
      siblings: [{ metadata: { text: 'loses' } }],
    });
    const later = { id: 'later', embedding: null, metadata: { text: 'later' } };
    const [written] = (await client.vectors.upsert('docs', [later], all)).results;
    await embedded(cluster, 'docs');
    const ifMatch = 'version' in written! ? written.version.text : '';
    await client.vectors.patch('docs', 'later', { metadata: { n: 1 } }, { ifMatch });
    await expect(
      client.vectors.patch('docs', 'later', { metadata: { n: 2 } }, { ifMatch }),
    ).rejects.toMatchObject({
      code: 'version_mismatch',
    });
  });

  test('a conflict stays open on all nodes if another node has embedded the write that loses', async () => {
    await client.collections.put('drafts', { embedder: { field: 'text' }, shards: 1 });
    await cluster.ready();
    const holder = await holderOf('drafts');
    const held = hold('loses late');
    const draft = (text: string) => `insert into drafts (id, metadata) values ('a', '{"text": "${text}"}')`;
    await using loser = await cluster.session(holder);
    await using winner = await cluster.session((holder + 1) % 3);
    await loser.query(`begin; ${draft('loses late')}; select pg_sleep(0.002)`);
    await winner.query(`begin; ${draft('wins late')}`);
    await loser.query('commit');
    await held.arrived;
    // The third node adds the embedding, as it does while it holds the lease.
    await using third = await cluster.session((holder + 2) % 3);
    await third.query('set pgquorum.derives = on; set pgquorum.scope = node');
    const fill = `update drafts set embedding = '[${first('loses late').join()}]' where id = 'a'`;
    await eventually('the third node has the row', async () => (await third.query(fill)).rowCount === 1);
    const filled = `select from drafts where id = 'a' and embedding is not null`;
    await eventually(
      'the holder has the embedding',
      async () => (await cluster.query(holder, filled)).length > 0,
    );
    await winner.query('commit');
    held.release();
    await embedded(cluster, 'drafts');
    expect(await openConflicts(cluster, 'drafts')).toEqual(['a insert-insert']);
  });

  test('an attached table gets embeddings for its old rows too, from a generated column', async () => {
    await attachTable(cluster, 'paper', {
      columns: `id int primary key, title text, body text, views int not null default 0, vec halfvec(4),
        whole text generated always as (title || ': ' || body) stored`,
      rows: `select n, 'title ' || n, 'body' from generate_series(1, 50) n`,
      conflicts: { merge: 'columns', counters: ['views'] },
    });
    await expect(client.collections.change('paper', { embedder: { column: 'views' } })).rejects.toThrow(
      /integer/,
    );
    await client.collections.change('paper', { embedder: { column: 'whole' } });
    const paper = { text: 'whole', column: 'vec::vector' };
    await embedded(cluster, 'paper', paper);
    const viewed = 'update paper set views = views + 1 where id <= 2';
    await concurrently(cluster, viewed, `update paper set body = 'new' where id = 1`, viewed);
    await embedded(cluster, 'paper', paper);
    const found = await client.vectors.search('paper', {
      text: 'title 1: new',
      k: 1,
      fields: ['$columns.body', '$columns.views'],
    });
    expect(found.matches).toMatchObject([{ id: '1', columns: { body: 'new', views: 2 } }]);
    expect((await client.vectors.search('paper', { text: 'title 3: body', k: 1 })).matches).toMatchObject([
      { columns: { whole: 'title 3: body' } },
    ]);
    expect([timesSent('title 2: body'), await openConflicts(cluster, 'paper')]).toEqual([1, []]);
  });

  test('rows that all nodes write without a pause get their embedding, which defeats no new text', async () => {
    await attachTable(cluster, 'post', {
      columns: 'id int primary key, body text, views int not null default 0, vec halfvec(4)',
      conflicts: { merge: 'columns', counters: ['views'] },
    });
    await client.collections.change('post', { embedder: { column: 'body' } });
    const gate = Promise.withResolvers<void>();
    endpoint.before = () => gate.promise;
    await cluster.query(0, `${insert('hot', 'hot')}; insert into post values (1, 'viewed'), (2, 'viewed')`);
    await cluster.caughtUp();
    const touch = `with d as (update docs set metadata = metadata where id = 'hot' returning embedding),
        p as (update post set views = views + 1 returning body, vec)
      select from d, p where p.body = 'viewed' and (d.embedding is null or p.vec is null)`;
    await using stack = new AsyncDisposableStack();
    const users = [];
    for (const place of cluster.places) users.push(stack.use(await cluster.session(place)));
    for (const user of users) await user.query(`begin; ${touch}`);
    await users[0]!.query(`update post set body = 'edited' where id = 2`);
    gate.resolve();
    for (const user of users)
      await eventually('an update adds the embeddings', async () => (await user.query(touch)).rowCount === 0);
    for (const user of users) await user.query('commit');
    await embedded(cluster, 'docs');
    await embedded(cluster, 'post', { text: 'body', column: 'vec::vector' });
    expect(await cluster.query(1, 'select body from post where id = 2')).toEqual([{ body: 'edited' }]);
    expect([timesSent('hot'), await openConflicts(cluster, 'post')]).toEqual([1, []]);
  });

  test('health shows a text that is refused, and an endpoint that is down, which loses nothing', async () => {
    endpoint.before = ({ input }) => (input.includes('refused') ? { status: 413 } : undefined);
    await cluster.query(1, `${insert('bad', 'refused')}; ${insert('good', 'accepted')}`);
    await embedded(cluster, 'docs', { where: `id <> 'bad'` });
    await followAdvice(cluster.gateway, { code: 'embedding_failed' }, async ({ why, says }) => {
      expect(why).toMatch(/"bad".*answers 413/);
      says(/change or remove their texts/);
      endpoint.before = () => ({ status: 503 });
      await cluster.query(2, rewrite('bad', 'shorter'));
    });
    await cluster.caughtUp();
    await cluster.everywhere(`update pgquorum.embedding_queue set since = since - interval '1 minute'`);
    await followAdvice(cluster.gateway, { code: 'embedding_behind' }, async ({ why, says }) => {
      expect(why).toMatch(/answers 503/);
      expect((await client.collections.get('docs')).embedding).toMatchObject(
        Array(3).fill({ waiting: 1, failed: 0 }),
      );
      await expect(client.vectors.search('docs', { text: 'x' }, { retries: 0 })).rejects.toMatchObject({
        code: 'embedder_unavailable',
      });
      says(/remove the cause/);
      endpoint.before = () => undefined;
    });
    await embedded(cluster, 'docs');
    await cluster.healthy();
  });

  test('a row that the table refuses to update holds up no other', async () => {
    await cluster.query(0, `insert into paper (id, title) select n, 'late' from generate_series(101, 110) n`);
    await cluster.caughtUp();
    await cluster.everywhere(
      `alter table paper add constraint odd check (id <> 105 or vec is null) not valid`,
    );
    await cluster.query(0, `update paper set body = id where id > 100`);
    await embedded(cluster, 'paper', { text: 'whole', column: 'vec::vector', where: 'id <> 105' });
    await followAdvice(cluster.gateway, { code: 'embedding_failed' }, async ({ why }) => {
      expect(why).toMatch(/"105".*constraint "odd"/);
      await cluster.query(0, 'update paper set body = null where id = 105');
    });
  });

  test('a deleted row that a resolution brings back with another text gets the embedding of that text', async () => {
    await cluster.query(0, insert('back', 'at first'));
    await embedded(cluster, 'docs');
    await concurrently(
      cluster,
      `update docs set metadata = metadata || '{"n": 1}' where id = 'back'`,
      `delete from docs where id = 'back'`,
    );
    await cluster.caughtUp();
    const { items } = await client.conflicts.list({ collection: 'docs', key: 'back' });
    await client.conflicts.resolve(items[0]!.id, { metadata: { text: 'resolved' } });
    await embedded(cluster, 'docs');
    expect(timesSent('resolved')).toBe(1);
  });
});

test('one request moves a collection to another model', async () => {
  const { job } = await client.collections.reembed('docs', { model: 'second-6', allowMissing: false });
  expect(await cluster.finished(job.id)).toMatchObject({ state: 'done', result: { column: 'embedding_2' } });
  await client.vectors.upsert('docs', [{ id: 'after', metadata: { text: 'after the move' } }], all);
  await cluster.query(1, rewrite('s2', 'by SQL after the move'));
  const { items } = await client.conflicts.list({ collection: 'docs', key: 'open', state: 'open' });
  await client.conflicts.restore(items[0]!.id);
  await embedded(cluster, 'docs', { column: 'embedding_2', model: 'second-6' });
  expect((await client.vectors.search('docs', { text: 'changed', k: 1 })).matches).toMatchObject([
    { id: 's0' },
  ]);
  await expect(cluster.query(2, 'select embedding from docs')).rejects.toThrow(/does not exist/);
  await queuesAreEmpty(cluster);
});
