/** Status queries may borrow the connection of a Raft member. They must not delay Raft. */
import { expect, test } from '@jest/globals';
import { ControlConnections } from '#core/topology/control/connections.pg.ts';
import { BorrowedSession } from '#core/nodes/borrowed-session.pg.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';

test('a borrowed statement that takes too long is cancelled, and repeated on another connection', async () => {
  await using fresh = await freshNodes({ count: 1 });
  const server = { ...fresh.nodes[0]!, weight: 1 };
  await using connections = new ControlConnections([]);
  const client = await connections.on(server);
  const session = new BorrowedSession({
    server,
    lend: () => ({ client, isIdle: true, limitMs: 50 }),
    useOwn: (work) => withConnection(server, { application: 'own' }, work),
    answerWithinMs: 60_000,
    onEnd: () => undefined,
  });
  const sql = `select current_setting('application_name') as name from pg_sleep(0.5)`;
  const { rows } = await session.use((on) => on.query<{ name: string }>(sql));
  expect(rows).toEqual([{ name: 'own' }]);
  expect((await client.query('show statement_timeout')).rows).toEqual([{ statement_timeout: '0' }]);
  expect((await client.query('show synchronous_commit')).rows).toEqual([{ synchronous_commit: 'on' }]);
});
