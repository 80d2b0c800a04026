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
import { closeClient, connect } from '#core/postgres/connect.pg.ts';
import { pinSlotPosition } from '#core/replication/resync/pin-position.pg.ts';
import { savePinnedPosition, readSourceState } from '#core/changelog/resync-state.pg.ts';
import { testDefinition } from '#testing/definition.ts';
import { withServers } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { requireConfirmed } from '#core/changelog/wal/confirmed.pg.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { copying } from '#testing/copier.pg.ts';
import { confirming } from './confirming.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';

const collection = 'docs';
const cluster = `unconfirmed-${Math.random().toString(36).slice(2, 8)}`;
const logger = createLogger({ app: 'test', level: 'silent' });

test('a write of an unconfirmed server start is neither read nor copied before the confirmation', async () => {
  await withServers({ count: 2 }, async (servers) => {
    const nodes = servers.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
    const [origin, target] = await initCluster({ nodes, cluster, log: 'wal' });
    await createCollection({ nodes, name: collection, definition: { ...testDefinition, shards: 1 } });
    await requireConfirmed(origin!);
    const control = await connect(target!.address, { application: 'test' });
    const start = await readStart(control, { origin: origin!.number, log: 'wal' });
    await closeClient(control);
    await servers.nodes[0]!.restart('fast');
    await query(servers.nodes[0]!, `insert into public.${collection} values ('early', '[1,2,3]')`);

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
      const between = { cluster, source: origin!, target: target!, logger, signal };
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
});

test('no edge starts again from an unconfirmed server start, which would look like a restored server', async () => {
  await withServers({ count: 2 }, async (servers) => {
    const nodes = servers.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
    const [origin, target] = await initCluster({ nodes, cluster, log: 'wal' });
    await createCollection({ nodes, name: collection, definition: { ...testDefinition, shards: 1 } });
    await servers.nodes[0]!.restart('immediate');
    await query(servers.nodes[0]!, `insert into public.${collection} values ('early', '[1,2,3]')`);

    const edge = { origin: origin!.number, log: 'wal' };
    const control = await connect(target!.address, { application: 'test' });
    try {
      const source = await readSourceState(control, edge);
      const noted = pinSlotPosition({ cluster, origin: origin!, target: target! }, source!, {
        signal: AbortSignal.timeout(60_000),
      });
      expect(await Promise.race([noted, sleep(1000, 'nothing')])).toBe('nothing');

      await using _ = confirming(origin!, [target!]);
      await savePinnedPosition(control, edge, await noted);
      await sleep(500);
      const now = await query(servers.nodes[0]!, 'select number, former from pgquorum.node');
      expect(now).toEqual([{ number: origin!.number, former: null }]);
    } finally {
      await closeClient(control);
    }
  });
});

test('who reads from a server that stays unconfirmed is told why', async () => {
  await withServers({ count: 2 }, async (servers) => {
    const nodes = servers.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
    const [origin] = await initCluster({ nodes, cluster, log: 'wal' });
    await servers.nodes[0]!.restart('immediate');
    await query(servers.nodes[0]!, `update pgquorum.node set identity_problem = 'nobody can be asked'`);
    await expect(requireConfirmed(origin!)).rejects.toMatchObject({
      code: 'not_ready',
      message: expect.stringContaining('nobody can be asked'),
    });
  });
});
