/** Rows that are read again with SQL must be complete, come from one moment, be durable, and use limited memory. */
import { describe, expect, test } from '@jest/globals';
import { randomBytes } from 'node:crypto';
import { setTimeout as delay } from 'node:timers/promises';
import type { WriteChange } from '#core/model/changes/change.ts';
import { eventually } from '#testing/wait.ts';
import { laterColumns } from '#core/model/changes/delta.ts';
import { dotText } from '#core/model/clocks/dot.ts';
import { startCluster } from '../harness/cluster.ts';
import { openWal } from '../harness/edges.ts';
import { columnOf, SlotReading, startOf } from '../harness/slot-reading.ts';

const dimension = 1024; // 4 kB: stored out of line, so the WAL of an update omits it unless it has changed

const vector = (first: number): string =>
  `[${Array.from({ length: dimension }, (_, at) => (at === 0 ? first : (at % 7) / 8)).join(',')}]`;
const firstOf = (change: WriteChange): number => columnOf(change, 'embedding')!.readFloatBE(4);
const metadataOf = (change: WriteChange): Record<string, unknown> =>
  JSON.parse(columnOf(change, 'metadata')!.toString('utf8', 1)) as Record<string, unknown>;
/** Waits long enough for an error to show. */
const meanwhile = () => delay(400);

describe.each([18, 16] as const)('on Postgres %i', (major) => {
  test('a commit that is visible but not yet durable leaves the node only once it is durable', async () => {
    await using cluster = await startCluster({
      count: 2,
      major,
      servers: { settings: { wal_writer_delay: '10s', autovacuum: 'off' } },
      started: 'nodes',
    });
    const server = cluster.servers[0]!;
    await cluster.create('docs', { dimension });
    await cluster.query(0, `insert into docs values ('k', $1, '{"n":0}')`, [vector(1)]);
    const versionNow = async () =>
      (
        await cluster.query<{ dot: string; n: string }>(
          0,
          `select origin || '.' || counter as dot, metadata ->> 'n' as n from pgquorum.version_docs v
            join docs using (id)`,
        )
      )[0]!;
    const writeAsync = async (n: number) => {
      // Uses up the sequence values that are already logged in the WAL. The next value is then logged together with the
      // transaction that draws it.
      await cluster.query(
        0,
        `do $$ begin while (select log_cnt from pgquorum.dot) > 0 loop perform nextval('pgquorum.dot'); end ` +
          'loop; end $$',
      );
      await cluster.query(0, `update docs set metadata = '{"n":1}'`);
      await cluster.query(
        0,
        `do $$ begin while (select log_cnt from pgquorum.dot) > 0 loop perform nextval('pgquorum.dot'); end ` +
          'loop; end $$',
      );
      // The WAL writer writes full pages at once. On a new page, the whole transaction stays in memory.
      await cluster.asSuper(0, 'select pg_switch_wal()');
      const client = await cluster.session(0);
      await client.query(
        `set synchronous_commit = off; update docs set metadata = '{"n":${n}}', embedding = '${vector(n)}'`,
      );
      return versionNow();
    };
    const crash = async () => {
      await server.stop('immediate');
      await server.start();
      await eventually('the server answers', () => versionNow());
    };
    // Without a reader, the write is lost in the crash, and the next write gets the same dot. This proves that the
    // problem exists.
    const lost = await writeAsync(2);
    await crash();
    expect((await versionNow()).n).toBe('1');
    await cluster.query(0, `update docs set metadata = '{"n":3}'`);
    expect(await versionNow()).toEqual({ dot: lost.dot, n: '3' });
    // Repeat this with a reader. When it re-reads the row for the synchronous update, it sees the vector of the
    // asynchronous update.
    const kept = await writeAsync(4);
    await using reading = await SlotReading.start(cluster);
    const read = await reading.until('the re-read', ({ writes }) =>
      writes.find((change) => firstOf(change) === 4),
    );
    await crash();
    expect(laterColumns(read)).toEqual(['embedding']);
    expect(await versionNow()).toEqual(kept);
  });

  test('with synchronous replication a re-read waits for the commit to become visible', async () => {
    await using cluster = await startCluster({ count: 2, major, servers: true, started: 'nodes' });
    await cluster.create('docs', { dimension });
    await cluster.query(0, `insert into docs values ('k', $1, '{"n":0}')`, [vector(1)]);
    await using reading = await SlotReading.start(cluster);
    await reading.until('the insert', ({ writes }) => writes.length === 1);
    await cluster.asSuper(0, `alter system set synchronous_standby_names = 'nobody'`);
    await cluster.asSuper(0, 'select pg_reload_conf()');
    const user = await cluster.session(0);
    await eventually(
      'the setting counts',
      async () =>
        (await user.query<{ names: string }>(`select current_setting('synchronous_standby_names') as names`))
          .rows[0]!.names === 'nobody',
    );
    const committing = user.query(`update docs set metadata = '{"n":1}'`);
    await eventually(
      'the commit waits for a standby',
      async () =>
        (await cluster.query(0, `select from pg_stat_activity where wait_event = 'SyncRep'`)).length > 0,
    );
    await meanwhile();
    expect(await cluster.query(0, `select metadata ->> 'n' as n from docs`)).toEqual([{ n: '0' }]);
    // Checks the assumption that the slot has decoded the commit, which still waits for the standby.
    await eventually(
      'the WAL of the commit was sent',
      async () =>
        (
          await cluster.asSuper(
            0,
            `select from pg_stat_replication where application_name = 'pgquorum pgquorum_${cluster.name}_1_2'
              and sent_lsn >= pg_current_wal_flush_lsn()`,
          )
        ).length > 0,
    );
    await meanwhile();
    expect(reading.writes).toHaveLength(1);
    await cluster.asSuper(0, `alter system reset synchronous_standby_names`);
    await cluster.asSuper(0, 'select pg_reload_conf()');
    await committing;
    const second = await reading.until('the update', ({ writes }) => writes[1]);
    expect(metadataOf(second)).toEqual({ n: 1 });
    expect(second.version.clock).toEqual({ 1: second.version.dot.counter });
  });
});

test('unchanged values that the WAL leaves out are re-read, and never pass for those of another moment', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.create('docs', { dimension });
  await using reading = await SlotReading.start(cluster);
  const keys = 4;
  const writes = 240;
  for (let key = 0; key < keys; key += 1)
    await cluster.query(0, `insert into docs values ($1, $2, '{"vector":1,"n":0}')`, [`k${key}`, vector(1)]);
  const vectors = new Map<string, number>();
  await Promise.all(
    [0, 1].map(async (writer) => {
      for (let n = 1; n <= writes / 2; n += 1) {
        const key = `k${(n + writer) % keys}`;
        if (n % 3 === 0) {
          const tag = writer * 1000 + n;
          await cluster.query(0, `update docs set embedding = $2, metadata = $3 where id = $1`, [
            key,
            vector(tag),
            JSON.stringify({ vector: tag, n }),
          ]);
          vectors.set(key, tag);
        } else
          await cluster.query(0, `update docs set metadata = metadata || $2 where id = $1`, [
            key,
            JSON.stringify({ n, writer }),
          ]);
      }
    }),
  );
  const final = new Map(
    (
      await cluster.query<{ id: string; dot: string }>(
        0,
        `select id, origin || '.' || counter as dot from pgquorum.version_docs`,
      )
    ).map((row) => [row.id, row.dot]),
  );
  await reading.until('the last write of each key', (at) =>
    [...final].every(([key, dot]) =>
      at.writes.some((change) => change.key[0] === key && dotText(change.version.dot) === dot),
    ),
  );
  await reading.until('as many deliveries as writes', (at) => at.writes.length === keys + writes);
  for (const change of reading.writes)
    if (change.row === null) expect(laterColumns(change)).toEqual(['embedding']);
    else expect([change.key, metadataOf(change).vector]).toEqual([change.key, firstOf(change)]);
  // Each write arrives with its own version, not with the version of a later write.
  expect(new Set(reading.writes.map(({ version }) => dotText(version.dot))).size).toBe(keys + writes);
});

test('reads an update again with a toasted text key, values without binary form, or another key type', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await using reading = await SlotReading.start(cluster);
  const key = randomBytes(32).toString('hex');
  const wide = Array.from({ length: 40 }, (_, at) => `w${at}`);
  await cluster.query(0, `alter table docs ${wide.map((name) => `add ${name} text`).join(', ')}`);
  await cluster.query(
    0,
    `insert into docs (id, metadata, ${wide.join(', ')})
      values ($1, '{"n":0}', ${wide.map(() => `'${randomBytes(30).toString('hex')}'`).join(', ')})`,
    [key],
  );
  const written = (n: number) =>
    reading.until(`write ${n}`, ({ writes }) => writes.find((change) => metadataOf(change).n === n));
  await cluster.query(0, `update docs set metadata = '{"n":1}'`);
  expect((await written(1)).key).toEqual([key]);
  await cluster.query(0, 'alter table docs replica identity full');
  await cluster.query(0, `update docs set metadata = '{"n":2}'`);
  expect(columnOf(await written(2), 'w39')).toHaveLength(60);
  // The stream is read only after the column was dropped. Then the row is sent without it.
  await using later = await SlotReading.start(cluster, { origin: 1, target: 0 });
  await cluster.query(1, 'alter table docs add acl aclitem');
  await cluster.query(
    1,
    `begin; insert into docs (id, metadata, acl) values ('a', '{"n":3}', makeaclitem(10, 10, 'SELECT', false));
      alter table docs drop acl; commit`,
  );
  await later.until('the row without it', ({ writes }) => writes.some((change) => change.key[0] === 'a'));
  await cluster.query(0, 'alter table docs alter column id type varchar(64)');
  await cluster.query(0, `update docs set metadata = '{"n":4}'`);
  expect((await written(4)).key).toEqual([key]);
});

test('a re-read has the columns that came after the stream was last told of the table', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.create('docs', { dimension });
  await cluster.query(0, `insert into docs values ('k', $1)`, [vector(1)]);
  const start = await startOf(cluster, 0, 1);
  const batches = openWal(cluster.numbered[0]!, start).read({
    from: start.from,
    signal: AbortSignal.timeout(60_000),
  });
  const nextWrite = async (): Promise<WriteChange> => {
    for (;;) {
      const batch = await batches.next();
      if (batch.done === true) throw new Error('the log has ended');
      for (const change of batch.value.changes)
        if (change.kind === 'write' && !change.version.deleted) return change;
    }
  };
  expect(firstOf(await nextWrite())).toBe(1);
  // In the WAL, the first update comes before the new column. It changes the key, so it cannot be a delta. The state
  // that is read for it already has the last write.
  await cluster.query(0, `update docs set id = 'other'`);
  await cluster.query(0, 'alter table docs add note text');
  await cluster.query(0, `update docs set note = 'kept'`);
  const [last] = await cluster.query<{ dot: string }>(
    0,
    `select origin || '.' || counter as dot from pgquorum.version_docs where id = 'other'`,
  );
  const read = await nextWrite();
  expect(dotText(read.version.dot)).toBe(last!.dot);
  expect(columnOf(read, 'note')?.toString()).toBe('kept');
  await batches.return(undefined);
});

test('a transaction beyond the budget is re-read in chunks, whole and exact', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.create('docs', { dimension: 64 });
  await using reading = await SlotReading.start(cluster, { transactionBytesMax: 64 * 1024 });
  const rows = 5000;
  const client = await cluster.session(0);
  await client.query(`begin; insert into docs values ('before', null)`);
  await client.query(
    `insert into docs select 'k' || i, array_fill(i::real, array[64])::vector,
      jsonb_build_object('n', i, 'text', repeat('x', i % 400)) from generate_series(1, $1) i`,
    [rows],
  );
  await client.query(
    `update docs set metadata = '{"late": true}' where id = 'k7'; delete from docs where id = 'k8';
      insert into docs values ('after', null); commit`,
  );
  await reading.until('the end of the transaction', (at) =>
    at.batches.some((batch) => batch.position !== null && batch.changes.length > 0),
  );
  const parts = reading.batches.filter((batch) => batch.changes.length > 0);
  expect(parts.length).toBeGreaterThan(4);
  expect(parts.map((batch) => batch.position !== null)).toEqual([...parts.slice(1).map(() => false), true]);
  expect(new Set(parts.map((batch) => batch.commitLsn)).size).toBe(1);
  for (const part of parts) expect(part.changes.length).toBeLessThanOrEqual(1001);
  const last = new Map(reading.writes.map((change) => [change.key[0]!, change]));
  expect(last.size).toBe(rows + 2);
  expect(metadataOf(last.get('k7')!)).toEqual({ late: true });
  expect(last.get('k8')!).toMatchObject({ row: null, version: { deleted: true } });
  for (let n = 1; n <= rows; n += 97) {
    const change = last.get(`k${n}`)!;
    if (n === 7 || n === 8) continue;
    expect([firstOf(change), columnOf(change, 'embedding')!.length]).toEqual([n, 4 + 64 * 4]);
    expect(metadataOf(change)).toEqual({ n, text: 'x'.repeat(n % 400) });
  }
});

test('what is read again at once is bounded in bytes too, and counts once against a limit of bandwidth', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const rows = 40;
  const bytes = 300_000;
  await cluster.query(0, 'alter table docs add body text; alter table docs alter body set storage external');
  await cluster.query(
    0,
    `insert into docs (id, body) select 'k' || i, repeat('x', $2) from generate_series(1, $1) i`,
    [rows, bytes],
  );
  let spent = 0;
  await using reading = await SlotReading.start(cluster, {
    transactionBytesMax: 1_000_000,
    limiter: { spend: (byteCount) => void (spent += byteCount), waitMs: () => 0, askBytesMax: null },
  });
  await reading.until('the rows', ({ writes }) => writes.length === rows);
  const before = spent;
  await cluster.query(0, `update docs set metadata = '{"n":1}'`);
  await reading.until('the rows once more', ({ writes }) => writes.length === 2 * rows);
  expect((spent - before) / (rows * bytes)).toBeCloseTo(1, 1);
  for (const batch of reading.batches) expect(batch.bytes).toBeLessThanOrEqual(1_000_000);
  expect(new Set(reading.writes.map((change) => columnOf(change, 'body')!.length))).toEqual(new Set([bytes]));
});

test('a row that went behind the triggers is reported and not published as alive', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.create('docs', { dimension });
  await cluster.query(0, `insert into docs values ('k', $1), ('stays', $1)`, [vector(1)]);
  await cluster.query(0, `update docs set metadata = '{"n":1}'`);
  await cluster.query(
    0,
    `alter table docs disable trigger pgquorum_delete; delete from docs where id = 'k';
      alter table docs enable always trigger pgquorum_delete`,
  );
  const rowless: string[] = [];
  await using reading = await SlotReading.start(cluster, {
    onRowless: (_collection, keys) => void rowless.push(...keys),
  });
  await reading.until('the update', ({ writes }) =>
    writes.some((change) => change.key[0] === 'stays' && metadataOf(change).n === 1),
  );
  expect(rowless).toEqual(['k']);
});
