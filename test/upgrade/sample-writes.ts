/** The writes from which the golden changes and the golden backup were made. The cluster has two nodes. */
import { largeText } from '../features/backup/archiving.ts';
import { crdtRules } from '../features/backup/restoring.ts';
import type { Cluster } from '../harness/cluster.ts';

export async function createSample(cluster: Cluster): Promise<void> {
  await cluster.create('sample', { conflicts: crdtRules });
  await cluster.everywhere(`alter table sample add body text, add flag boolean, add small int2, add whole int4,
    add large int8, add single float4, add double float8, add exact numeric, add day date, add at timestamptz,
    add ticket uuid, add raw bytea, add tags text[], add half halfvec(2), add sparse sparsevec(4), add bits bit(3)`);
}

/** Leaves a value of each type, a tombstone, a remembered request, CRDT fields and an open conflict. */
export async function firstWrites(cluster: Cluster): Promise<void> {
  for (const place of [1, 0])
    await cluster.query(place, `insert into sample values ('both', '[${place},1,1]')`);
  for (const statement of [
    `insert into sample values ('typed', '[1,0.1,-3]', '{"a": [1, "ü"]}', E'a\\tb\\n', true, -2, 3, 9007199254740993,
      0.5, 1e-30, 12.340, '2020-02-29', '2020-02-29 12:00:00.123456+00', '0000000b-0000-8000-8000-000000000000',
      '\\x00ff', '{a,null}', '[1,2]', '{2:1.5}/4', '101')`,
    `insert into sample (id, body) values ('large', ${largeText("'a'")}), ('gone', null)`,
    `update sample set flag = false where id = 'large'`,
    `delete from sample where id = 'gone'`,
    `set local pgquorum.request = '0000000a-0000-8000-8000-000000000000'; insert into sample values ('asked')`,
    `select pgquorum.crdt_change('sample', 'typed',
      '{"views": {"increment": 5}, "stock": {"decrement": 2}, "tags": {"add": "a"}, "title": {"set": "old"}}')`,
  ])
    await cluster.query(0, statement);
  cluster.edges.start(1, 0);
  await cluster.edges.applied();
}

export async function laterWrites(cluster: Cluster): Promise<void> {
  for (const statement of [
    `update sample set whole = 7 where id in ('large', 'both')`,
    `update sample set id = 'moved' where id = 'asked'; insert into sample values ('gone', '[3,2,1]')`,
    `select pgquorum.counter_add('sample', 'typed', 'views', 1)`,
  ])
    await cluster.query(0, statement);
}
