/**
 * A server restarts just before a peer reads from it. Its new writes may be sent to other nodes only after it was
 * confirmed to be the same database. A confirmation from before the restart does not count. Otherwise other nodes might
 * get writes whose dots (node number and counter) this node has to give up later.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import { readStart } from '#core/changelog/progress.pg.ts';
import type { LogBatch } from '#core/model/changes/change.ts';
import { WalChangeLog } from '#core/changelog/wal/log.pg.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { pinSlotPosition } from '#core/replication/resync/pin-position.pg.ts';
import { savePinnedPosition, readSourceState } from '#core/changelog/resync-state.pg.ts';
import { eventually } from '#testing/wait.ts';
import { requireConfirmed } from '#core/changelog/wal/confirmed.pg.ts';
import { copying } from '#testing/copier.pg.ts';
import { startCluster } from '../harness/cluster.ts';
import { confirming } from './confirming.ts';

const collection = 'docs';
const options = { count: 2, servers: true, collections: { docs: { shards: 1 } }, started: 'nodes' } as const;
const logger = createLogger({ app: 'test', level: 'silent' });

test('a write of an unconfirmed server start is neither read nor copied before the confirmation', async () => {
  await using cluster = await startCluster(options);
  const [origin, target] = cluster.numbered;
  await requireConfirmed(origin!);
  const control = await cluster.session(1);
  const start = await readStart(control, { origin: origin!.number, log: 'wal' });
  await cluster.servers[0]!.restart('fast');
  await cluster.query(0, `insert into public.${collection} values ('early', '[1,2,3]')`);

  const abort = new AbortController();
  const { signal } = abort;
  const log = new WalChangeLog({
    node: origin!.address,
    origin: origin!.number,
    slot: start.source.slot!,
    publication: start.source.publication,
    transactionBytesMax: 1_000_000,
    confirmed: true,
  });
  const batches: LogBatch[] = [];
  const reading = (async () => {
    for await (const batch of log.read({ from: start.from, signal })) batches.push(batch);
  })();
  const copied: number[] = [];
  const copies = (async () => {
    const between = { cluster: cluster.name, source: origin!, target: target!, logger, signal };
    const steps = copying(between, (copy) => copy.from(collection, { shard: 0, after: null }));
    for await (const { written } of steps) copied.push(written);
  })();
  await sleep(1000);
  expect({ batches, copied }).toEqual({ batches: [], copied: [] });

  await using _ = confirming(origin!, [target!]);
  await copies;
  expect(copied).toEqual([1]);
  const keys = () =>
    batches.flatMap(({ changes }) => changes.flatMap((change) => ('key' in change ? change.key : [])));
  await eventually('the write is read', () => keys().includes('early'));
  abort.abort();
  await reading;
  await log.close();
});

test('no edge starts again from an unconfirmed server start, which would look like a restored server', async () => {
  await using cluster = await startCluster(options);
  const [origin, target] = cluster.numbered;
  await cluster.servers[0]!.restart('immediate');
  await cluster.query(0, `insert into public.${collection} values ('early', '[1,2,3]')`);

  const edge = { origin: origin!.number, log: 'wal' };
  const control = await cluster.session(1);
  const source = await readSourceState(control, edge);
  const noted = pinSlotPosition({ cluster: cluster.name, origin: origin!, target: target! }, source!, {
    signal: AbortSignal.timeout(60_000),
  });
  expect(await Promise.race([noted, sleep(1000, 'nothing')])).toBe('nothing');

  await using _ = confirming(origin!, [target!]);
  await savePinnedPosition(control, edge, await noted);
  await sleep(500);
  const now = await cluster.query(0, 'select number, former from pgquorum.node');
  expect(now).toEqual([{ number: origin!.number, former: null }]);
});

test('who reads from a server that stays unconfirmed is told why', async () => {
  await using cluster = await startCluster(options);
  const [origin] = cluster.numbered;
  await cluster.servers[0]!.restart('immediate');
  await cluster.query(0, `update pgquorum.node set identity_problem = 'nobody can be asked'`);
  await expect(requireConfirmed(origin!)).rejects.toMatchObject({
    code: 'not_ready',
    message: expect.stringContaining('nobody can be asked'),
  });
});
