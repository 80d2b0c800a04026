/**
 * Locks on a node. Only one loop can hold each lock at a time, also within a process. If the work for which a lock was
 * taken cannot start, the lock must be released.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import { freePorts } from '#local-cluster/ports.ts';
import { NodeLock } from '#core/postgres/node-lock.pg.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';

test('a lock goes when the connection for the work can not be had, or the work fails', async () => {
  await using fresh = await freshNodes({ count: 1 });
  const node = { ...fresh.nodes[0]!, weight: 1 };
  const take = async (): Promise<NodeLock> => {
    const lock = await NodeLock.take(node, 'verify', AbortSignal.timeout(60_000));
    expect(lock).not.toBeNull();
    return lock!;
  };
  const elsewhere = new URL(node.url);
  elsewhere.port = String((await freePorts(1))[0]);
  const lock = await take();
  await expect(
    lock.connected({ ...node, url: elsewhere.href }, { application: 'work' }, () => Promise.resolve()),
  ).rejects.toMatchObject({ code: 'node_unreachable' });
  const second = await take();
  await expect(
    second.connected(node, { application: 'work' }, (client) => client.query('select 1 / 0')),
  ).rejects.toMatchObject({ code: '22012' });
  const third = await take();
  expect(
    await third.connected(
      node,
      { application: 'work' },
      async (client) => (await client.query('select')).rowCount,
    ),
  ).toBe(1);
  await (await take()).release();
});

test('locks of a process may share a connection, and each of them is had once', async () => {
  await using fresh = await freshNodes({ count: 1 });
  const node = { ...fresh.nodes[0]!, weight: 1 };
  const signal = AbortSignal.timeout(60_000);
  const sessions = (): Promise<{ pid: number }[]> =>
    query(
      node,
      `select pid from pg_stat_activity where datname = current_database() and application_name = 'pgquorum locks'`,
    );
  const first = (await NodeLock.take(node, 'watch', signal, { beside: 'locks' }))!;
  const other = (await NodeLock.take(node, 'shards', signal, { beside: 'locks' }))!;
  expect(await sessions()).toHaveLength(1);

  // The second caller must wait, although Postgres would grant the advisory lock to the same session again.
  let waits = false;
  const again = NodeLock.take(node, 'watch', signal, { beside: 'locks', onStandby: () => (waits = true) });
  await eventually('the second one waits', () => Promise.resolve(waits));
  await expect(Promise.race([again, sleep(300).then(() => 'waits')])).resolves.toBe('waits');
  await first.release();
  const second = (await again)!;

  // If a session is terminated, it loses its locks. Locks of other sessions are not affected.
  const lost = expect(other.whenLost()).rejects.toMatchObject({ code: 'lock_lost' });
  await query(node, 'select pg_terminate_backend($1)', [(await sessions())[0]!.pid]);
  await lost;
  await expect(other.check()).rejects.toMatchObject({ code: 'lock_lost' });
  await second.check();
  await other.release();
  const afresh = (await NodeLock.take(node, 'shards', signal, { beside: 'locks' }))!;
  await afresh.check();
  await Promise.all([afresh.release(), second.release()]);
  await eventually('nothing is left open', async () => (await sessions()).length === 0);
});

test('a shared connection does not keep a lock whose check has failed', async () => {
  await using fresh = await freshNodes({ count: 1 });
  const node = { ...fresh.nodes[0]!, weight: 1 };
  const take = (name: 'watch' | 'control') =>
    NodeLock.take(node, name, AbortSignal.timeout(60_000), { beside: 'locks' });
  const other = await take('watch');
  try {
    await (await take('control'))!.release();
    // The check of a lock runs a locking select. That needs the update privilege, and a database that is not read-only.
    await query(node, 'revoke update on pgquorum.lock from pgquorum');
    await expect(take('control')).rejects.toMatchObject({ code: '42501' });
    const held = await query(
      node,
      `select from pg_locks l join pg_database d on d.oid = l.database
       where l.locktype = 'advisory' and d.datname = current_database()`,
    );
    expect(held).toHaveLength(1);
  } finally {
    await other!.release();
  }
});
