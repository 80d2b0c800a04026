/** The feed copies changes from the WAL into a change log. Tests its position when the origin or the log fails. */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import type pg from 'pg';
import type { LogBatch } from '#core/model/changes/change.ts';
import { runFeed, type FeedOptions } from '#core/changelog/kafka/feed.pg.ts';
import { MemoryLog } from '#core/changelog/memory.ts';
import type { ChangeLogAppender } from '#core/changelog/port.ts';
import { WalChangeLog } from '#core/changelog/wal/log.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { startCluster } from '../harness/cluster.ts';

interface Fed {
  readonly log: MemoryLog;
  readonly origin: ClusterNode;
  readonly client: pg.Client;
  readonly feed: (
    wrap?: (writer: ChangeLogAppender) => ChangeLogAppender,
    sent?: FeedOptions['sent'],
  ) => {
    readonly stop: () => void;
    readonly ended: Promise<unknown>;
  };
  readonly keys: () => Promise<string[]>;
}

async function withFeed(work: (fed: Fed) => Promise<void>): Promise<void> {
  await using cluster = await startCluster({ count: 2, started: false });
  // A log in memory takes the place of Kafka, so the cluster needs no broker.
  await cluster.initialize('kafka');
  await cluster.create('docs');
  const [origin] = cluster.numbered;
  const client = await cluster.session(0);
  const log = new MemoryLog({ origin: origin!.number });
  const running: (() => Promise<unknown>)[] = [];
  try {
    await work({
      log,
      origin: origin!,
      client,
      feed: (wrap = (writer) => writer, sent = {}) => {
        const stopped = new AbortController();
        const ended = runFeed(
          {
            origin: origin!,
            openReader: (start) =>
              new WalChangeLog({
                node: origin!.address,
                origin: origin!.number,
                slot: start.source.slot!,
                publication: start.source.publication,
                transactionBytesMax: 64 * 1024 * 1024,
                keepsBefore: true,
              }),
            openAppender: () => Promise.resolve(wrap(log.appender())),
            batchSize: 1,
            idleProgressMs: 0,
            sent,
          },
          stopped.signal,
        ).then(
          () => null,
          (cause: unknown) => cause,
        );
        running.push(() => {
          stopped.abort();
          return ended;
        });
        return { stop: () => stopped.abort(), ended };
      },
      keys: () => keysIn(log),
    });
  } finally {
    await Promise.all(running.map((stop) => stop()));
  }
}

async function keysIn(log: MemoryLog): Promise<string[]> {
  const reader = log.reader();
  const { first, end } = await reader.positions();
  const keys: string[] = [];
  const done = new AbortController();
  if (end < 0n) return keys;
  for await (const batch of reader.read({ from: first, signal: done.signal })) {
    for (const change of batch.changes) if (change.kind === 'write') keys.push(change.key[0]!);
    if (batch.position === end) done.abort();
  }
  return keys;
}

/** Waits until the expectation holds. */
const holds = (expectation: () => Promise<void>) =>
  eventually('the log holds what was written', async () => {
    await expectation();
    return true;
  });

const insert = (client: pg.Client, id: string) =>
  client.query(`insert into docs (id, embedding) values ($1, '[1,2,3]')`, [id]);

test('losing the origin while the position is saved ends the feed, and the next feed skips nothing', async () => {
  const unhandled: unknown[] = [];
  const note = (cause: unknown) => unhandled.push(cause);
  process.on('unhandledRejection', note);
  await withFeed(async ({ client, feed, keys }) => {
    const first = feed();
    await insert(client, 'a');
    await holds(async () => expect(await keys()).toContain('a'));
    await client.query(
      `select pg_terminate_backend(pid) from pg_stat_activity where application_name like 'pgquorum feed %'
        and datname = current_database()`,
    );
    await insert(client, 'b');
    await insert(client, 'c');
    expect(await first.ended).toBeInstanceOf(Error);
    const second = feed();
    await insert(client, 'd');
    await holds(async () => expect(new Set(await keys())).toEqual(new Set(['a', 'b', 'c', 'd'])));
    second.stop();
    expect(await second.ended).toBeNull();
  });
  process.off('unhandledRejection', note);
  expect(unhandled).toEqual([]);
});

test('after an append that the log refused no later one moves the position', async () => {
  await withFeed(async ({ client, feed, keys }) => {
    let refused = false;
    const first = feed((writer) => ({
      end: writer.end,
      lacks: (end) => writer.lacks(end),
      close: () => writer.close(),
      // Refuses the batch with key b but accepts later batches. No real writer may behave this badly.
      append: async (batches: readonly LogBatch[]) => {
        if (
          batches.some((batch) =>
            batch.changes.some((change) => change.kind === 'write' && change.key[0] === 'b'),
          )
        ) {
          await sleep(300); // long enough that the later batches are being appended
          refused = true;
          throw new Error('refused');
        }
        await writer.append(batches);
      },
    }));
    await insert(client, 'a');
    await holds(async () => expect(await keys()).toEqual(['a']));
    await client.query(`begin; insert into docs (id, embedding) values ('b', '[1,2,3]'); commit`);
    await insert(client, 'c');
    await sleep(400);
    await insert(client, 'd');
    expect(await first.ended).toBeInstanceOf(Error);
    expect(refused).toBe(true);
    feed();
    await holds(async () => expect(new Set(await keys())).toEqual(new Set(['a', 'b', 'c', 'd'])));
  });
});

test('messages that the log has lost are sent again, and readers learn what the slot no longer has', async () => {
  await withFeed(async ({ client, log, feed, keys }) => {
    const lost: boolean[] = [];
    const gap = async () =>
      (await client.query<{ gap: string }>(`select gap from pgquorum.source where log = 'capture'`)).rows[0]!
        .gap;
    const run = async (key: string, sent: FeedOptions['sent'] = {}) => {
      const running = feed(undefined, { ...sent, onLost: (lacksMore) => lost.push(lacksMore) });
      await insert(client, key);
      await holds(async () => expect(await keys()).toContain(key));
      running.stop();
      expect(await running.ended).toBeNull();
    };
    const before = await gap();
    for (const key of ['a', 'b', 'c']) await run(key);
    log.loseEnd(2);
    expect(await keys()).toEqual(['a']);
    await run('d');
    expect(new Set(await keys())).toEqual(new Set(['a', 'b', 'c', 'd']));
    expect(lost).toEqual([false]);
    expect(await gap()).toBe(before);

    // The slot removes its WAL immediately, and the log loses everything.
    await run('e', { keepMs: 0 });
    log.loseEnd(100);
    await run('f');
    expect(await keys()).not.toContain('a');
    expect(lost).toEqual([false, true]);
    expect(await gap()).not.toBe(before);
    await run('g');
    expect(lost).toEqual([false, true]);
  });
});
