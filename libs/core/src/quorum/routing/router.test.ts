import { setImmediate } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import type { RoutedNode } from '../../nodes/routed-node.ts';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { deadlineIn } from '../../postgres/deadline.ts';
import { notYetVisible } from '../replica/token.ts';
import { Router, type RouterParts } from './router.ts';

const parts = { replicas: { nodes: { lacks: () => false } } } as unknown as RouterParts<RoutedNode>;
const collection = { name: 'docs' } as CollectionRow;
const lockOn = (name: string) => new PgquorumError('table_busy', `a lock on ${name}`);

/** The error of a request that finds the table locked on n1, and times out while it asks n2. */
async function errorOfLateRequest(lockOfSecond: PgquorumError | undefined): Promise<unknown> {
  const nodes = [lockOn('n1'), lockOfSecond].map(
    (lock) => ({ locks: { errorFor: () => lock } }) as unknown as RoutedNode,
  );
  let error: unknown;
  await new Router(parts).run([{ shard: 0 as ShardNumber }], {
    collection,
    deadline: deadlineIn(1000),
    order: () => nodes,
    work: (node) => Promise.reject(node === nodes[0] ? lockOn('n1') : new PgquorumError('timeout', 'late')),
    failed: (_items, cause) => void (error = cause),
  });
  return error;
}

test('names the lock of the first node, also if the time ends on another locked node', async () => {
  expect(await errorOfLateRequest(lockOn('n2'))).toMatchObject({ detail: 'a lock on n1' });
});

test('reports a timeout on a node without a lock as a timeout', async () => {
  expect(await errorOfLateRequest(undefined)).toMatchObject({ code: 'timeout' });
});

const unlocked = (name: string) => ({ name, locks: { errorFor: () => undefined } }) as unknown as RoutedNode;
const n1 = unlocked('n1');
const n2 = unlocked('n2');
const twoShards = [0, 1].map((shard) => ({ shard: shard as ShardNumber }));
const lost = new PgquorumError('node_unreachable', 'lost');

/** Routes a read to n1 and n2. Its attempts fail with these errors, one after the other, and the next one succeeds. */
async function readAfter(errors: readonly Error[], timeoutMs = 60_000) {
  const asked: string[] = [];
  let error: unknown;
  await new Router(parts).run(twoShards, {
    collection,
    deadline: deadlineIn(timeoutMs),
    order: () => [n1, n2],
    work: (node) => {
      const failure = errors[asked.length];
      asked.push(node.name);
      return failure === undefined ? Promise.resolve([]) : Promise.reject(failure);
    },
    failed: (_items, cause) => void (error = cause),
  });
  return { asked, error };
}

test('asks all nodes again until one has the writes of the read token', async () => {
  expect(await readAfter([notYetVisible(), lost, notYetVisible()])).toEqual({
    asked: ['n1', 'n2', 'n1', 'n2'],
  });
});

test('names the missing writes if the time ends while it waits for them, or in a later attempt', async () => {
  const behind = [notYetVisible(), notYetVisible()];
  const error = { code: 'not_yet_visible' };
  expect(await readAfter(behind, 10)).toMatchObject({ asked: ['n1', 'n2'], error });
  expect(await readAfter([...behind, new PgquorumError('timeout', 'late')])).toMatchObject({
    asked: ['n1', 'n2', 'n1'],
    error,
  });
});

test('stops waiting for writes when the node that lacked them fails', async () => {
  for (const ofSecond of [lost, lockOn('n2')]) {
    const { error } = await readAfter([notYetVisible(), ofSecond, lost, lost]);
    expect(error).toMatchObject({ code: 'replicas_unavailable' });
  }
});

test('assigns only the items of a failed node again', async () => {
  const served: string[] = [];
  await new Router(parts).run(twoShards, {
    collection,
    deadline: deadlineIn(1000),
    assign: (items, { tried }) =>
      Map.groupBy(items, ({ shard }) => (shard === 0 && !tried.has(n1) ? n1 : n2)),
    work: (node, items) => {
      if (node === n1) return Promise.reject(lost);
      served.push(...items.map(({ shard }) => `${shard} on ${node.name}`));
      return Promise.resolve([]);
    },
    failed: () => undefined,
  });
  expect(served).toEqual(['1 on n2', '0 on n2']);
});

test('leaves no rejection unhandled if one item has no node, and another one fails later', async () => {
  const request = new Router(parts).run(twoShards, {
    collection,
    deadline: deadlineIn(1000),
    order: ({ shard }) => (shard === 0 ? [n1] : []),
    work: () => Promise.reject(lost),
    failed: ([item]) => {
      throw new Error(`shard ${item!.shard} has failed`);
    },
  });
  await expect(request).rejects.toThrow('has failed');
  // Node.js reports an unhandled rejection before the next turn of the event loop, which fails the test.
  await setImmediate();
});
