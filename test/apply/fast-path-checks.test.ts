/**
 * The conditions of the fast path. Each test lets a session prepare its statements, then changes one thing on the node.
 * The server must refuse the next pipeline for exactly that reason, and keep nothing of it.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { WriteChange } from '#core/model/changes/change.ts';
import { ApplySession } from '#core/replication/apply/target/session.pg.ts';
import { applyOnFastPath } from '#core/replication/apply/transaction/fast-path.pg.ts';
import { applyTransaction } from '#core/replication/apply/transaction/transaction.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { ApplyScene, originNumber } from './apply-scene.ts';

let cluster: Cluster;
beforeAll(async () => {
  cluster = await startCluster({ count: 1, started: 'nodes' });
});
afterAll(() => cluster[Symbol.asyncDispose]());

const whole = { vector: 1, note: 'whole' };

/** The node has the rows `a` and `b`, and a tombstone of `gone`. */
async function preparedScene(): Promise<ApplyScene> {
  const scene = await ApplyScene.on(cluster);
  await scene.keepDefinition();
  await scene.apply([...['a', 'b', 'gone'].map((key) => scene.write(key, whole)), scene.write('gone')]);
  expect((await scene.apply(updates(scene))).path).toBe('fast');
  return scene;
}

const updates = (scene: ApplyScene) => [scene.write('a', whole), scene.write('b', whole)];
const inserts = (count: number) => (scene: ApplyScene) =>
  Array.from({ length: count }, (_, at) => scene.write(`new${at}`, whole));

/** Takes the place of the statement that stores the progress, which must not commit without the changes. */
const markSql = `insert into pgquorum.heartbeat values (${originNumber}, now())
  on conflict (number) do update set at = now()`;

const send = (scene: ApplyScene, changes: readonly WriteChange[]) =>
  applyOnFastPath(scene.session, {
    changes,
    lockTimeoutMs: 300_000,
    flushedLater: false,
    writeProgress: async () => void (await scene.session.run('mark', markSql, [])),
  });

const stateOf = async (scene: ApplyScene) => [
  await cluster.state(0, scene.name),
  await scene.query('select at::text from pgquorum.heartbeat order by number'),
];

const waitsForLock = (scene: ApplyScene) =>
  eventually('the applier waits for a lock', async () => {
    const waiting = await scene.query(
      `select from pg_stat_activity where application_name = $name and wait_event_type = 'Lock'`,
    );
    return waiting.length > 0;
  });

/** Checks why the server refused the batch. Only `copy` refuses with an error; other statements send a notice. */
function expectRefusal({ errors, refusals }: ApplyScene, reason: RegExp): void {
  const found = [expect.stringMatching(reason)];
  expect({ errors, refusals }).toEqual(
    reason.test('duplicate key') ? { errors: found, refusals: [] } : { errors: [], refusals: found },
  );
}

const unversioned = `set local pgquorum.apply = on;`;
const trigger = `create trigger users before update on $rows for each row
  execute function suppress_redundant_updates_trigger(); alter table $rows enable always trigger users`;
const openConflict = (
  key: string,
) => `insert into pgquorum.conflict (id, collection, key, key_texts, shard, kind,
    loser_epoch, loser_hlc, loser_origin, loser_counter, loser_clock, loser_deleted, winner_hlc,
    winner_origin, winner_counter, state, state_hlc, state_origin, decided_by, reason, applied)
  values (gen_random_uuid(), $name, '${key}', '["${key}"]', 0, 'update-delete', 0, 1, 8, 1, '{"8": 1}', true,
    2, 7, 1, 'open', 2, 7, 'lww', '', true)`;
const horizon = `insert into pgquorum.horizon values ($name, 0, 0, '{"${originNumber}": 7}')`;

interface Check {
  readonly when: string;
  readonly sql?: string;
  readonly changes?: (scene: ApplyScene) => WriteChange[];
  readonly reason: RegExp;
}

const checks: readonly Check[] = [
  {
    when: 'a user has updated the row',
    sql: `update $rows set metadata = '{}' where id = 'b'`,
    reason: /not the base/,
  },
  {
    when: 'the clock of a delta covers the winner, but its base has not arrived',
    changes: (scene) => [scene.write('b', whole), scene.write('b', { note: 'delta' })].slice(1),
    reason: /not the base/,
  },
  {
    when: 'a key without a base has a tombstone',
    sql: `insert into $rows values ('new1'); delete from $rows where id = 'new1'`,
    changes: inserts(2),
    reason: /not the base/,
  },
  {
    when: 'the base was purged',
    sql: `delete from $versions where deleted`,
    changes: (scene) => [scene.write('gone', whole)],
    reason: /not the base/,
  },
  {
    when: 'the base of a delta is a tombstone',
    changes: (scene) => [scene.write('gone', { note: 'delta' })],
    reason: /has no row/,
  },
  {
    when: 'a key has seen more',
    sql: `update $versions set seen = clock || '{"8": 1}' where id = 'b'`,
    reason: /concurrent writes/,
  },
  {
    when: 'a key has CRDT fields',
    sql: `update $versions set crdt = '{"8.1": {}}' where id = 'b'`,
    reason: /CRDT/,
  },
  {
    when: 'a row has vanished',
    sql: `${unversioned} delete from $rows where id = 'b'`,
    reason: /does not agree/,
  },
  {
    when: 'a row has no version',
    sql: `${unversioned} insert into $rows values ('new1')`,
    changes: inserts(2),
    reason: /does not agree/,
  },
  {
    when: 'one of many new rows exists',
    sql: `${unversioned} insert into $rows values ('new1')`,
    changes: inserts(20),
    reason: /duplicate key/,
  },
  {
    when: 'one of many new keys has a tombstone',
    sql: `insert into $rows values ('new1'); delete from $rows where id = 'new1'`,
    changes: inserts(20),
    reason: /a new key has a version/,
  },
  { when: 'a change is under the purge horizon', sql: horizon, changes: inserts(2), reason: /purge horizon/ },
  {
    when: 'one of many new keys is under the purge horizon',
    sql: horizon,
    changes: inserts(20),
    reason: /purge horizon/,
  },
  { when: 'a key has an open conflict', sql: openConflict('b'), reason: /open conflict/ },
  {
    when: 'one of many new keys has an open conflict',
    sql: openConflict('new3'),
    changes: inserts(20),
    reason: /open conflict/,
  },
  {
    when: 'the node has given up the shard',
    sql: `update pgquorum.shard_role set role = 'none' where collection = $name`,
    reason: /role of a shard/,
  },
  {
    when: 'the collection has another epoch',
    sql: `insert into pgquorum.reconciled values ($name, 5) on conflict (collection) do update set epoch = 5`,
    reason: /created again/,
  },
  { when: 'the table has a new column', sql: 'alter table $rows add column more int', reason: /altered/ },
  { when: 'the table has a new trigger', sql: trigger, reason: /altered/ },
  {
    when: 'the table has a new rule',
    sql: 'create rule users as on delete to $rows do instead nothing; alter table $rows enable always rule users',
    reason: /altered/,
  },
  {
    when: 'row-level security applies',
    sql: 'alter table $rows enable row level security, force row level security; create policy p on $rows using (true)',
    reason: /altered/,
  },
];

test.each(checks)('a pipeline is refused when $when', async ({ sql, changes = updates, reason }) => {
  await using scene = await preparedScene();
  if (sql !== undefined) await scene.query(sql);
  const before = await stateOf(scene);
  expect(await send(scene, changes(scene))).toBe('refused');
  expectRefusal(scene, reason);
  expect(await stateOf(scene)).toEqual(before);
});

test('a pipeline is refused when the node now holds a shard whose changes it skips', async () => {
  await using scene = await preparedScene();
  scene.session.roles.update(scene.name, [0], new Map([[0, 'none']]));
  expect(await send(scene, updates(scene))).toBe('refused');
  expectRefusal(scene, /role of a shard/);
});

test('a pipeline and a change of the shard map exclude each other', async () => {
  await using scene = await preparedScene();
  const lockKey = 'pgquorum.shard_lock_key($name, 0)';
  const turn = async (): Promise<void> => {
    expect(await scene.query(`select pg_try_advisory_xact_lock(${lockKey}) as free`)).toEqual([
      { free: false },
    ]);
    expect(
      await scene.query(
        'select shard from pgquorum.shard_role where collection = $name for update skip locked',
      ),
    ).toEqual([{ shard: 1 }]);
  };
  expect((await scene.apply(updates(scene), { turn })).path).toBe('fast');
  const mover = await cluster.session(0);
  await mover.query(scene.sql(`begin; select pgquorum.take_shard_lock(${lockKey})`));
  expect(await send(scene, updates(scene))).toBe('refused');
  expectRefusal(scene, /role of a shard/);
  await mover.end();
});

test('a pipeline is refused when a foreign key can fire', async () => {
  await using scene = await preparedScene();
  if (scene.session.replicaRole) await scene.session.client.query('set session_replication_role = origin');
  await scene.query('create table $rows_notes (doc text collate "C" references $rows on delete cascade)');
  expect(await send(scene, [scene.write('a')])).toBe('refused');
  expectRefusal(scene, /altered/);
});

const races: readonly (Check & { readonly sql: string })[] = [
  { when: 'updates the row', sql: `update $rows set metadata = '{}' where id = 'b'`, reason: /not the base/ },
  {
    when: 'inserts the key',
    sql: `insert into $rows values ('new1')`,
    changes: inserts(2),
    reason: /meanwhile/,
  },
  {
    when: 'inserts the row without a version',
    sql: `${unversioned} insert into $rows values ('new1')`,
    changes: inserts(2),
    reason: /meanwhile/,
  },
  {
    when: 'inserts over the tombstone',
    sql: `insert into $rows values ('gone')`,
    changes: (scene) => [scene.write('gone', whole)],
    reason: /meanwhile/,
  },
  {
    when: 'merges a loser into the tombstone',
    sql: `update $versions set seen = clock || '{"8": 1}' where deleted`,
    changes: (scene) => [scene.write('gone', whole)],
    reason: /meanwhile/,
  },
  { when: 'adds a trigger', sql: trigger, reason: /altered/ },
];

test.each(races)(
  'a pipeline is refused when it waits for a session that $when',
  async ({ sql, changes = updates, reason }) => {
    await using scene = await preparedScene();
    const user = await cluster.session(0);
    await user.query(scene.sql(`begin; ${sql}`));
    const pipeline = send(scene, changes(scene));
    await waitsForLock(scene);
    await user.query('commit');
    await user.end();
    expect(await pipeline).toBe('refused');
    expectRefusal(scene, reason);
  },
);

test('a pipeline that waits for a gateway to deliver the same writes causes no error', async () => {
  await using scene = await preparedScene();
  const gateway = await ApplySession.open({
    node: cluster.numbered[0]!.address,
    application: 'gateway',
    originName: null,
  });
  try {
    for (const key of ['new', 'a', 'gone']) {
      const change = scene.write(key, { vector: 2, note: 'both' });
      const { base: _, ...state } = change;
      let pipeline: ReturnType<typeof send> | undefined;
      const turn = async (): Promise<void> => {
        pipeline = send(scene, [change]);
        await waitsForLock(scene);
      };
      await applyTransaction(gateway, {
        kind: 'log',
        changes: [state],
        progress: null,
        flushedLater: false,
        lockTimeoutMs: 1000,
        turn,
      });
      expect(await pipeline).toMatchObject({ path: 'fast' });
    }
  } finally {
    await gateway.close();
  }
  expect(await scene.rows()).toEqual(['a 2 both', 'b 1 whole', 'gone 2 both', 'new 2 both']);
  expect(scene.errors).toEqual([]);
});

test('a pipeline locks rows in key order and before any version, and yields to a user', async () => {
  await using scene = await preparedScene();
  await scene.apply([scene.write('c', whole)]);
  const user = await cluster.session(0);
  await user.query(scene.sql(`begin; select from $rows where id = 'b' for update`));
  const pipeline = send(scene, [
    scene.write('c'),
    scene.write('b', { note: 'delta' }),
    scene.write('a', whole),
  ]);
  await waitsForLock(scene);
  const free = async (table: string) =>
    (await scene.query<{ id: string }>(`select id from ${table} order by id for update skip locked`)).map(
      ({ id }) => id,
    );
  expect(await free('$rows')).toEqual(['c']);
  expect(await free('$versions')).toEqual(['a', 'b', 'c', 'gone']);
  await user.query('commit');
  expect(await pipeline).toMatchObject({ path: 'fast', written: 3 });
  await user.query(scene.sql(`begin; select from $rows where id = 'b' for update`));
  await expect(scene.apply(updates(scene), { lockTimeoutMs: 1 })).rejects.toMatchObject({ code: '55P03' });
  expect(scene.errors).toHaveLength(1);
  await user.end();
});
