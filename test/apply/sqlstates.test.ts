/**
 * Checks what each SQLSTATE does to the change that caused it. The test uses a real server with many collections, each
 * with its own error.
 */
import { expect, test } from '@jest/globals';
import { ApplySession } from '#core/replication/apply/target/session.pg.ts';
import { applyTransaction } from '#core/replication/apply/transaction/transaction.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { SlotReading } from '../harness/slot-reading.ts';

type Outcome = 'waits' | 'paused' | 'dead letter';

const outcomes: Readonly<Record<Outcome, readonly string[]>> = {
  waits: [
    '40001', // serialization_failure
    '40P01', // deadlock_detected
    '55P03', // lock_not_available
    '57014', // query_canceled
    '55000', // object_not_in_prerequisite_state
    '55006', // object_in_use
    '25006', // read_only_sql_transaction
    '25P03', // idle_in_transaction_session_timeout
    // A user's trigger may raise these about a connection to another server. The connection of the applier is fine.
    '08000',
    '08001',
    '08006',
    '53300',
    '57P01',
    '57P02',
    '57P03',
    // Temporary, because the other row may still arrive.
    '23503',
    '23505',
    '23P01',
  ],
  paused: [
    '42P01', // undefined_table
    '42703', // undefined_column
    '42804', // datatype_mismatch
    '42883', // undefined_function
    '42501', // insufficient_privilege
    '428C9', // generated_always
    '3F000', // invalid_schema_name
    '0A000', // feature_not_supported
    '28000', // invalid_authorization_specification
    '53100', // disk_full
    '53200', // out_of_memory
    '58030', // io_error
    'XX001', // data_corrupted
    'ZZ999', // an unknown SQLSTATE
  ],
  'dead letter': [
    '22001', // string_data_right_truncation
    '22003', // numeric_value_out_of_range
    '22012', // division_by_zero
    '22P02', // invalid_text_representation
    '23502', // not_null_violation
    '23514', // check_violation
    '44000', // with_check_option_violation
    '54000', // program_limit_exceeded
    'P0001', // raise_exception
  ],
};
const states = Object.values(outcomes).flat();
const collectionOf = (state: string): string => `c_${state.toLowerCase()}`;

/** A user's trigger. It raises the SQLSTATE that the table `trouble` lists for the collection, if there is one. */
const troubleSql = `create table trouble (collection text primary key, state text not null);
  create function trouble() returns trigger language plpgsql as $$
  declare named text := (select t.state from public.trouble t where t.collection = tg_table_name);
  begin
    if named is not null then raise exception 'trouble of %', tg_table_name using errcode = named; end if;
    return new;
  end $$`;
const troubled = (collection: string): string =>
  `create trigger trouble before insert or update on ${collection} for each row execute function trouble()`;

async function outcomesOf(cluster: Cluster): Promise<Record<string, string>> {
  const found = await cluster.query<{ collection: string; outcome: Outcome; state: string | null }>(
    1,
    `select collection, 'paused' as outcome, sqlstate as state from pgquorum.pause
     union all select collection, 'dead letter', sqlstate from pgquorum.dead_letter
     union all select p.collection, 'waits', null from pgquorum.parked p
     where not exists (select from pgquorum.pause u where u.collection = p.collection)`,
  );
  return Object.fromEntries(
    found.map(({ collection, outcome, state }) => [
      collection,
      state === null || collectionOf(state) === collection ? outcome : `${outcome} for ${state}`,
    ]),
  );
}

test('each collection waits, pauses or gives up a change by its SQLSTATE; none stops another', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['steady'], started: 'nodes' });
  for (const state of states) await cluster.create(collectionOf(state));
  await cluster.query(1, troubleSql);
  for (const state of states) {
    await cluster.query(1, troubled(collectionOf(state)));
    await cluster.query(1, 'insert into trouble values ($1, $2)', [collectionOf(state), state]);
  }
  // All transactions commit before the edge starts, so the applier gets them in one batch.
  for (const collection of [...states.map(collectionOf), 'steady'])
    await cluster.query(0, `insert into ${collection} values ('k', '[1,2,3]')`);
  cluster.edges.start(0, 1, { syncIntervalMs: 200 });
  await cluster.query(0, `insert into steady values ('later', '[1,2,3]')`);
  await cluster.edges.caughtUp({});
  const expected = Object.entries(outcomes).flatMap(([outcome, of]) =>
    of.map((state) => [collectionOf(state), outcome]),
  );
  expect(await outcomesOf(cluster)).toEqual(Object.fromEntries(expected));
  expect(await cluster.query(1, 'select id from steady order by id')).toEqual([{ id: 'k' }, { id: 'later' }]);
  // Without the error, waiting changes are applied automatically. Dead letters stay.
  await cluster.query(1, 'delete from trouble');
  await eventually('all that waited has arrived', async () => {
    const left = Object.values(await outcomesOf(cluster));
    return (
      left.length === outcomes['dead letter'].length && left.every((outcome) => outcome === 'dead letter')
    );
  });
  for (const state of [...outcomes.waits, ...outcomes.paused]) {
    const [origin, target] = await cluster.states(collectionOf(state));
    expect(target).toEqual(origin);
  }
  expect(cluster.edges.running[0]!.failures).toEqual([]);
});

test('no error leaks into the next transaction of its session', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs', 'others'], started: 'nodes' });
  await cluster.query(1, troubleSql);
  await cluster.query(1, troubled('docs'));
  await using reading = await SlotReading.start(cluster);
  const session = await ApplySession.open({
    node: cluster.numbered[1]!.address,
    application: 'pgquorum apply test',
    originName: null,
  });
  try {
    const settings = async () =>
      (
        await session.client.query(
          `select pg_backend_pid() as pid, coalesce(nullif(current_setting('pgquorum.apply', true), ''),
            'off') as apply, current_setting('lock_timeout') as lock_timeout,
            current_setting('session_replication_role') as role,
             now() = statement_timestamp() as alone`,
        )
      ).rows[0] as Record<string, unknown>;
    const before = await settings();
    const survivable = states.filter((state) => state !== '25006');
    for (const [at, state] of survivable.entries()) {
      await cluster.query(
        1,
        `insert into trouble values ('docs', $1) on conflict (collection) do update set state = excluded.state`,
        [state],
      );
      await cluster.query(
        0,
        `begin; insert into others values ('with ${at}', '[1,2,3]');
          insert into docs values ('bad ${at}', '[1,2,3]'); commit`,
      );
      await cluster.query(0, `insert into others values ('after ${at}', '[1,2,3]')`);
      await reading.until('both', ({ writes }) => writes.length === 3 * (at + 1));
      const [withBad, bad, after] = reading.writes.slice(-3);
      const apply = (changes: typeof reading.writes) =>
        applyTransaction(session, {
          kind: 'log',
          changes,
          progress: null,
          flushedLater: false,
          lockTimeoutMs: 300,
        });
      await expect(apply([withBad!, bad!])).rejects.toMatchObject({ code: state });
      expect(await settings()).toEqual(before);
      await apply([after!]);
    }
    expect(await cluster.query(1, 'select from docs')).toEqual([]);
    const kept = await cluster.query<{ id: string }>(1, 'select id from others');
    expect(kept.map(({ id }) => id).toSorted()).toEqual(survivable.map((_, at) => `after ${at}`).toSorted());
  } finally {
    await session.close();
  }
});

test('a terminated session, a read-only database and a lock that is held for long only cause a delay', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs', 'others'], started: 'nodes' });
  cluster.edges.start(0, 1);
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  const end = () =>
    cluster.query<{ ended: boolean }>(
      1,
      `select pg_terminate_backend(pid) as ended from pg_stat_activity where datname = current_database()
        and application_name like 'pgquorum apply%'`,
    );
  expect(await end()).toContainEqual({ ended: true });
  await cluster.query(0, `update docs set metadata = '{"n":1}'`);
  await cluster.edges.caughtUp();
  // Sessions read a database setting only at their start, so existing sessions are terminated.
  const [{ name }] = (await cluster.query<{ name: string }>(1, 'select current_database() as name')) as [
    { name: string },
  ];
  const readOnly = (set: 'on' | 'off') =>
    cluster.asSuper(
      1,
      `begin read write; alter database "${name}" set default_transaction_read_only = ${set}; commit`,
    );
  const rollbacks = async (): Promise<number> => {
    const [row] = await cluster.query<{ n: number }>(
      1,
      'select xact_rollback::int as n from pg_stat_database where datname = current_database()',
    );
    return row!.n;
  };
  await readOnly('on');
  await end();
  const before = await rollbacks();
  await cluster.query(0, `update docs set metadata = '{"n":2}'`);
  await eventually('it was refused', async () => (await rollbacks()) > before);
  expect(await cluster.query(1, 'select metadata from docs')).toEqual([{ metadata: { n: 1 } }]);
  await readOnly('off');
  await cluster.edges.caughtUp();
  // A user locks a row. Its change waits, and other changes are applied.
  const user = await cluster.session(1);
  await user.query('begin; select from docs for update');
  await cluster.query(0, `update docs set metadata = '{"n":3}'`);
  await cluster.query(0, `insert into others values ('beside', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  expect(await cluster.query(1, 'select id from others')).toEqual([{ id: 'beside' }]);
  expect(await outcomesOf(cluster)).toEqual({ docs: 'waits' });
  await user.query('rollback');
  await eventually('it has arrived', async () => Object.keys(await outcomesOf(cluster)).length === 0);
  for (const collection of ['docs', 'others']) {
    const [origin, target] = await cluster.states(collection);
    expect(target).toEqual(origin);
  }
});
