/** Pools and shared sessions when the server is slow. test/gateway/starvation.test.ts starves whole processes. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { isConnectionError } from '#core/postgres/classify.ts';
import { closeClient, connect, withConnection } from '#core/postgres/connect.pg.ts';
import { LockSession } from '#core/postgres/lock-session.pg.ts';
import { runPrepared } from '#core/postgres/driver/statements.pg.ts';
import { troubleError } from '#core/postgres/request-error.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { withSession } from '#core/postgres/session.pg.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import pg from 'pg';
import { KeptConnections } from '#core/postgres/kept-connections.pg.ts';

let fresh: Awaited<ReturnType<typeof freshNodes>>;
let node: { readonly name: string; readonly url: string; readonly zone: string; readonly weight: number };
const application = 'starved';

beforeAll(async () => {
  fresh = await freshNodes({ count: 1 });
  node = { ...fresh.nodes[0]!, weight: 1 };
});
afterAll(async () => fresh[Symbol.asyncDispose]());

test('a request may stop waiting for a connection before the pool gives up', async () => {
  const pool = new pg.Pool({ connectionString: node.url, max: 1 });
  const busy = await pool.connect();
  pool.options.connectionTimeoutMillis = 100;
  const waiting = withSession({ pool, deadline: deadlineIn(20) }, () => Promise.resolve());
  await expect(waiting).rejects.toMatchObject({ code: 'timeout' });
  await eventually('the pool has given up', () => pool.waitingCount === 0);
  busy.release();
  await pool.end();
});

test('statements that pile up on a session run in their order, and none waits in the queue of the driver', async () => {
  await withConnection(node, { application }, async (client) => {
    await client.query('create temporary sequence turn');
    const text = `select nextval('turn')::int as turn`;
    const asked = [
      client.query(text),
      runPrepared(client, { name: 'turn', text, values: [] }),
      client.query('select 1 / 0').catch(() => null),
      client.query({ text }),
      runPrepared(client, { name: 'turn', text, values: [] }),
    ];
    expect((client as unknown as { _queryQueue: unknown[] })._queryQueue).toEqual([]);
    const turns = (await Promise.all(asked)).map((result) => result?.rows[0] as unknown);
    expect(turns).toEqual([{ turn: 1 }, { turn: 2 }, undefined, { turn: 3 }, { turn: 4 }]);
  });
});

test('after a statement without an answer, later ones are not sent', async () => {
  await query(node, 'create table sent_late (n int)');
  const client = await connect(node, { application });
  const silent = client.query({ text: 'select pg_sleep(0.5)', query_timeout: 20 } as { text: string });
  const outcomes = await Promise.allSettled([silent, client.query('insert into sent_late values (1)')]);
  expect(
    outcomes.map((outcome) => outcome.status === 'rejected' && isConnectionError(outcome.reason)),
  ).toEqual([true, true]);
  await closeClient(client);
  expect(await query(node, 'table sent_late')).toEqual([]);
});

test('a lock that could not be released goes with its session', async () => {
  const kept = await LockSession.on(node);
  const other = await LockSession.on(node);
  expect(await kept.tryLock('7')).toBe(true);
  // An aborted transaction makes the server refuse the unlock. This simulates an unlock that somebody cancels.
  await kept.query('begin');
  await expect(kept.query('select 1 / 0')).rejects.toThrow();
  await kept.leave('7');
  expect(other.lost.aborted).toBe(true);
  await other.leave();
});

test.each([
  ['set statement_timeout = 1; select pg_sleep(9)', 'timeout'],
  ['begin read only; create table refused ()', 'node_cannot_serve'],
  [`do $$ begin raise out_of_memory; end $$`, 'node_cannot_serve'],
  [`do $$ begin raise disk_full; end $$`, 'node_cannot_serve'],
  [`do $$ begin raise io_error; end $$`, 'node_cannot_serve'],
  ['table dropped_meanwhile', 'node_cannot_serve'],
  ['select 1 / 0', undefined],
])('the error of "%s" has the code %s', async (statement, code) => {
  const cause = await withConnection(node, { application }, (client) =>
    client.query(statement).catch((error: unknown) => error),
  );
  expect(cause).toBeInstanceOf(Error);
  expect(troubleError(cause)?.code).toBe(code);
});

test('a kept connection is used again, unless its session has ended or its work has failed', async () => {
  const kept = new KeptConnections();
  const sessions = async () =>
    (await query(node, `select from pg_stat_activity where application_name = 'kept'`)).length;
  const pidAfter = (text: string): Promise<number> =>
    kept.use(node, { application: 'kept' }, async (client) => {
      await client.query(text);
      return (await client.query<{ pid: number }>('select pg_backend_pid() as pid')).rows[0]!.pid;
    });
  const first = await pidAfter('select');
  expect(await pidAfter('select')).toBe(first);
  await query(node, 'select pg_terminate_backend($1, 10000)', [first]);
  const second = await pidAfter('select');
  await expect(pidAfter('begin; select 1 / 0')).rejects.toMatchObject({ code: '22012' });
  expect([first, second]).not.toContain(await pidAfter('select'));
  await kept[Symbol.asyncDispose]();
  await eventually('all are closed', async () => (await sessions()) === 0);
});
