/** A client of an event stream that stops reading. */
import { once } from 'node:events';
import { connect, type AddressInfo } from 'node:net';
import { promisify } from 'node:util';
import { expect, test } from '@jest/globals';
import fastify from 'fastify';
import { eventually } from '#testing/wait.ts';
import { beginEvents } from '#host/gateway/http/event-answer.ts';

test('it is let go with its connection, whatever is still to be sent', async () => {
  const server = fastify({ forceCloseConnections: true });
  let refused: unknown = null;
  server.get('/', async (_request, reply) => {
    const write = beginEvents(reply, { signal: new AbortController().signal, slowMaxMs: 300 });
    try {
      for (;;) await write(`data: ${'x'.repeat(1_000_000)}\n\n`);
    } catch (cause) {
      refused = cause;
    } finally {
      reply.raw.end();
    }
  });
  await server.listen({ host: '127.0.0.1', port: 0 });
  const client = connect((server.server.address() as AddressInfo).port, '127.0.0.1');
  client.on('error', () => undefined); // the server resets its connection
  try {
    client.write('GET / HTTP/1.1\r\nhost: localhost\r\n\r\n');
    await once(client, 'readable'); // the client never reads the data
    const connections = promisify(server.server.getConnections.bind(server.server));
    expect(await connections()).toBe(1);
    await eventually('it is let go', async () => (await connections()) === 0);
    expect(refused).toMatchObject({ name: 'AbortError' });
  } finally {
    client.destroy();
    await server.close();
  }
});
