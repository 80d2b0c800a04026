import { expect, test } from '@jest/globals';
import type { RoutedNode } from '../../cluster/nodes/routed-node.ts';
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { deadlineIn } from '../../postgres/deadline.ts';
import { Router, type RouterParts } from './router.ts';

const lockOn = (name: string) => new PgquorumError('table_busy', `a lock on ${name}`);

/** The error of a request that finds the table locked on n1, and times out while it asks n2. */
async function errorOfLateRequest(lockOfSecond: PgquorumError | undefined): Promise<unknown> {
  const nodes = [lockOn('n1'), lockOfSecond].map(
    (lock) => ({ locks: { errorFor: () => lock } }) as unknown as RoutedNode,
  );
  const parts = { replicas: { nodes: { lacks: () => false } } } as unknown as RouterParts<RoutedNode>;
  let error: unknown;
  await new Router(parts).run([{ shard: 0 as ShardNumber }], {
    collection: { name: 'docs' } as CollectionRow,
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
