/** Restoring a backup into an empty cluster, into the live one, and under another name. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { decideOn } from '#core/topology/control/store.pg.ts';
import { conflictId } from '#core/model/changes/conflict-record.ts';
import type { Dot } from '#core/model/clocks/dot.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { crdtRules, lines, restoreInto, withFields } from './restoring.ts';
import { Taking } from './taking.ts';

const request = '0000000a-0000-8000-8000-000000000000';
let cluster: Cluster;
let taking: Taking;
let saved: { state: string[]; rows: string[] };

const changeAlias = (collection: string | null, from: string) =>
  decideOn(cluster.numbered, {
    kind: 'change-aliases',
    changes: [{ alias: 'current', collection, from, mayHide: false }],
  });

beforeAll(async () => {
  cluster = await startCluster({ count: 2, started: 'nodes' });
  taking = new Taking(cluster);
  await cluster.create('docs', {
    conflicts: crdtRules,
    index: { type: 'hnsw', m: 8, efConstruction: 16 },
    quantization: 'halfvec',
    metadataIndex: true,
    rangeFields: ['text'],
  });
  for (const place of [0, 1])
    await cluster.query(place, `insert into docs values ('both', '[${place},1,1]')`);
  cluster.edges.startAll();
  await cluster.query(
    1,
    `insert into docs select 'k' || i, array[i, 0.1, 1e-30], jsonb_build_object('text', E'a\\tb\\n\\\\.' || i)
       from generate_series(1, 100) i;
     delete from docs where id = 'k100'`,
  );
  await cluster.edges.applied();
  await cluster.query(
    0,
    `select pgquorum.crdt_change('docs', id, '{"views": {"increment": 5}, "stock": {"decrement": 2},
       "tags": {"add": "a"}, "title": {"set": "old"}}') from unnest(array['k1', 'k2', 'k3']) id;
     select set_config('pgquorum.request', '${request}', true); insert into docs values ('asked', '[1,1,1]')`,
  );
  await cluster.edges.applied();
  await changeAlias('docs', 'current');
  await taking.backUp();
  saved = { state: await cluster.state(0, 'docs'), rows: await lines(cluster, 0, withFields('docs')) };
});
afterAll(async () => {
  taking?.[Symbol.dispose]();
  await cluster?.[Symbol.asyncDispose]();
});

test('an empty cluster gets rows, versions, conflicts, CRDT fields, requests, indexes and aliases', async () => {
  await using empty = await startCluster({ count: 1, started: 'nodes' });
  const expected = [{ name: 'docs', how: 'created', rows: 101, inserted: 101, updated: 0, deleted: 0 }];
  expect(await restoreInto(empty, taking, { dryRun: true })).toMatchObject({
    dryRun: true,
    collections: expected,
  });
  expect(await lines(empty, 0, `select to_regclass('docs')`)).toEqual(['()']);

  expect(await restoreInto(empty, taking)).toMatchObject({ collections: expected, warnings: [] });
  expect(saved.state.filter((line) => line.startsWith('conflict '))).toHaveLength(1);
  expect(await empty.state(0, 'docs')).toEqual(saved.state);
  for (const select of [
    `select key, request, origin, counter from pgquorum.request where request = '${request}'`,
    `select id from pgquorum.conflict where state = 'open'`,
    'select name, collection from pgquorum.topology_alias',
    `select indexdef from pg_indexes where tablename in ('docs', 'version_docs')`,
  ]) {
    expect(await lines(empty, 0, select)).toEqual(await lines(cluster, 0, select));
    expect(await lines(empty, 0, select)).not.toEqual([]);
  }
  expect(await lines(empty, 0, `select pgquorum.counter_add('docs', 'k1', 'views', 1)`)).toEqual(['(6)']);
});

test('in the live cluster only the rows that differ are written, and counters go back on all nodes', async () => {
  await cluster.query(
    1,
    `delete from docs where id like 'k_' and id <> 'k2' and id <> 'k3';
     update docs set embedding = null where id = 'k10';
     update docs set metadata = metadata where id = 'k11'; insert into docs values ('later', '[1,1,1]');
     select pgquorum.crdt_change('docs', 'k2',
       '{"views": {"increment": 9}, "tags": {"add": "b"}, "title": {"set": 1}}')`,
  );
  await cluster.edges.applied();
  const before = await cluster.state(0, 'docs');
  const counts = { name: 'docs', how: 'overwritten', rows: 101, inserted: 7, updated: 2, deleted: 1 };
  expect((await restoreInto(cluster, taking, { dryRun: true })).collections).toEqual([counts]);
  expect(await cluster.state(0, 'docs')).toEqual(before);

  expect(await restoreInto(cluster, taking)).toMatchObject({ collections: [counts], warnings: [] });
  const after = await cluster.state(0, 'docs');
  expect(await cluster.state(1, 'docs')).toEqual(after);
  expect(await lines(cluster, 1, withFields('docs'))).toEqual(saved.rows);
  const written = after.filter((line) => !before.includes(line) && !line.startsWith('row '));
  expect(written).toHaveLength(10);
  expect(written.filter((line) => line.includes('"id": "later"'))).toEqual([
    expect.stringContaining('"deleted": true'),
  ]);

  expect((await restoreInto(cluster, taking)).collections).toMatchObject([
    { inserted: 0, updated: 0, deleted: 0 },
  ]);
  expect(await cluster.state(0, 'docs')).toEqual(after);
});

test('the progress counts each row once, however many nodes load it, and its total does not change', async () => {
  const seen: { done: number; total?: number | null }[] = [];
  const report = async (progress: { done: number; total?: number | null; unit: string }): Promise<void> => {
    if (progress.unit === 'rows') seen.push(progress);
  };
  await restoreInto(
    cluster,
    taking,
    { as: 'counted' },
    { id: request, checkpoint: null, report, reportLast: report },
  );
  expect(new Set(seen.map(({ total }) => total))).toEqual(new Set([101]));
  const done = seen.map((progress) => progress.done);
  expect(done).toEqual(done.toSorted((a, b) => a - b));
  expect([done[0], done.at(-1)]).toEqual([0, 101]);
});

test('a collection under another name stands beside the original, and is replicated', async () => {
  const original = await cluster.state(0, 'docs');
  await restoreInto(cluster, taking, { collections: ['docs'], as: 'before' });
  expect(await cluster.states('before')).toEqual([saved.state, saved.state]);
  const indexesOf = (table: string) =>
    lines(
      cluster,
      1,
      `select substr(indexname, length(tablename) + 1) from pg_indexes where tablename = '${table}'`,
    );
  expect(await indexesOf('before')).toEqual(await indexesOf('docs'));
  expect(await cluster.state(0, 'docs')).toEqual(original);
  const [conflict] = await cluster.query<Dot & { id: string }>(
    1,
    `select id, loser_origin as origin, loser_counter::integer as counter from pgquorum.conflict
     where collection = 'before'`,
  );
  expect(conflict!.id).toBe(conflictId('before', 'both', conflict!));

  await cluster.query(1, `update before set embedding = '[7,7,7]' where id = 'k1'`);
  await cluster.edges.applied();
  expect(await lines(cluster, 0, `select embedding from before where id = 'k1'`)).toEqual(['("[7,7,7]")']);
  await expect(restoreInto(cluster, taking, { as: 'before' })).rejects.toMatchObject({
    code: 'collection_exists',
  });
});

test('a restore into the live cluster switches no alias, and says so', async () => {
  await cluster.create('newer');
  await changeAlias('newer', 'docs');
  expect((await restoreInto(cluster, taking)).warnings).toContain(
    'current is an alias of docs in the backup, but stays as it is now',
  );
  expect(await lines(cluster, 0, 'select collection from pgquorum.topology_alias')).toEqual(['(newer)']);
  await expect(restoreInto(cluster, taking, { as: 'current' })).rejects.toMatchObject({ code: 'name_taken' });
});

test('a collection with tenants keeps its field and its constraint', async () => {
  await cluster.create('shared', { tenant: { field: 'org' } });
  await cluster.query(0, `insert into shared values ('acme/1', '[1,1,1]', '{"org": "acme"}')`);
  await cluster.edges.applied();
  using later = new Taking(cluster);
  await later.backUp();
  await restoreInto(cluster, later, { collections: ['shared'], as: 'again' });
  for (const place of [0, 1]) {
    const select = `select id, definition #>> '{tenant,field}' from again, pgquorum.collection where name = 'again'`;
    expect(await lines(cluster, place, select)).toEqual(['(acme/1,org)']);
    await expect(cluster.query(place, `update again set metadata = '{}'`)).rejects.toMatchObject({
      code: '23514',
    });
  }
});

test('slots do not copy the rows of a created collection to disk', async () => {
  await cluster.create('bulky');
  await cluster.query(
    0,
    `insert into bulky select n, '[1,1,1]', jsonb_build_object('text', repeat('x', 1500))
     from generate_series(1, 2000) n`,
  );
  await cluster.edges.applied();
  using later = new Taking(cluster);
  await later.backUp();
  await using reader = await cluster.session(0);
  await reader.query(`select pg_create_logical_replication_slot('restored_rows', 'pgoutput', true)`);
  await restoreInto(cluster, later, { collections: ['bulky'], as: 'bulky_again' });
  await reader.query(`set logical_decoding_work_mem = '1MB'`);
  const spillsWith = async (origin: string): Promise<boolean> => {
    await reader.query(
      `select from pg_logical_slot_peek_binary_changes('restored_rows', null, null,
         'proto_version', '1', 'publication_names', 'pgquorum', 'origin', $1)`,
      [origin],
    );
    const spilled = await reader.query(
      `select from pg_stat_replication_slots where slot_name = 'restored_rows' and spill_bytes > 0`,
    );
    return spilled.rowCount === 1;
  };
  expect([await spillsWith('none'), await spillsWith('any')]).toEqual([false, true]);
});
