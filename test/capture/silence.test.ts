/**
 * A server stops answering or shuts down while the stream of a slot is opened. The caller must get an error, at
 * whichever step this happens.
 */
import { once } from 'node:events';
import net from 'node:net';
import { expect, test } from '@jest/globals';
import { SlotStream } from '#core/changelog/wal/slot.pg.ts';
import { edgeSlot } from '#core/model/names.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { startCluster } from '../harness/cluster.ts';

test('opening a stream ends when the server answers nothing any more', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  const [origin, target] = cluster.numbered;
  const slot = edgeSlot(cluster.name, origin!.number, target!.number);
  const steps = ['pg_try_advisory_lock', 'confirmed_flush_lsn', 'START_REPLICATION'];
  await Promise.all(
    steps.map(async (step) => {
      await using proxy = await FaultProxy.beforeUrl(origin!.address.url);
      let reached = false;
      proxy.toServer.swallowFrom = (piece) => (reached ||= piece.includes(step));
      const stream = new SlotStream({
        node: { ...origin!.address, url: proxy.through(origin!.address.url) },
        // A slot allows only one reader, so the cases that fail before START_REPLICATION use other slot names.
        slot: step === 'START_REPLICATION' ? slot : `${slot}_${step.length}`,
        from: 2n ** 60n,
        publication: null,
        beginsWithinMs: 5000,
      });
      await expect(stream.open()).rejects.toMatchObject({ code: 'node_unreachable' });
      expect(reached).toBe(true);
      await stream.close();
    }),
  );
});

const message = (kind: string, ...parts: Buffer[]): Buffer => {
  const body = Buffer.concat(parts);
  const head = Buffer.alloc(5, kind);
  head.writeInt32BE(body.length + 4, 1);
  return Buffer.concat([head, body]);
};
const field = (kind: string, text: string): Buffer => Buffer.from(`${kind}${text}\0`);

test('the last message of a server that stops while it accepts a reader is an error of the stream only', async () => {
  // The messages of a new backend when the postmaster ends suddenly, all in one packet.
  const server = net.createServer((socket) => {
    socket.on('error', () => undefined); // the client may close first
    socket.once('data', () =>
      socket.end(
        Buffer.concat([
          message('R', Buffer.alloc(4)),
          message('Z', Buffer.from('I')),
          message('E', field('S', 'FATAL'), field('C', '57P01'), field('M', 'gone'), Buffer.alloc(1)),
        ]),
      ),
    );
  });
  server.listen(0, '127.0.0.1');
  await once(server, 'listening');
  const { port } = server.address() as net.AddressInfo;
  const stream = new SlotStream({
    node: { name: 'n1', url: `postgres://a:b@127.0.0.1:${port}/c`, zone: 'a', weight: 1 },
    slot: 's',
    from: 0n,
    publication: null,
  });
  await expect(stream.open()).rejects.toMatchObject({ message: 'gone' });
  server.close();
});
