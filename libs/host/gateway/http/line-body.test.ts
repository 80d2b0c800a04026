import { once } from 'node:events';
import type { AddressInfo } from 'node:net';
import { text } from 'node:stream/consumers';
import { expect, test } from '@jest/globals';
import { linesType } from '#api/schemas.ts';
import { installLineBodies, lineBodyOf } from './line-body.ts';
import http from 'node:http';
import Fastify from 'fastify';
import { operationCatalog } from '#testing/operations.ts';

test('a body of lines may take longer than others to be here', async () => {
  const server = Fastify({
    requestTimeout: 200,
    http: { connectionsCheckingInterval: 50, requestTimeout: 200 },
  });
  installLineBodies(server, operationCatalog);
  server.post('/v1/collections/:collection/import', async (request) => {
    let bytes = 0;
    for await (const part of lineBodyOf(request).parts) bytes += part.length;
    return { bytes };
  });
  server.post('/others', async () => ({}));
  await server.listen({ port: 0, host: '127.0.0.1' });
  const begin = (path: string, type: string): http.ClientRequest => {
    const { port } = server.server.address() as AddressInfo;
    const request = http.request({ port, path, method: 'POST', headers: { 'content-type': type } });
    request.write('{}');
    return request;
  };
  const lines = begin('/v1/collections/docs/import', linesType);
  const other = begin('/others', 'application/json');
  const [refused] = (await once(other, 'response')) as [http.IncomingMessage];
  expect(refused.statusCode).toBe(408);
  refused.resume();
  lines.end('\n{}');
  const [answer] = (await once(lines, 'response')) as [http.IncomingMessage];
  expect([answer.statusCode, await text(answer)]).toEqual([200, '{"bytes":5}']);
  await server.close();
});

test('the rest of a body is dropped when its answer has ended, and the connection serves the next one', async () => {
  const server = Fastify();
  installLineBodies(server, operationCatalog);
  server.post('/v1/collections/:collection/import', async (request) => {
    const body = lineBodyOf(request);
    const parts = body.parts[Symbol.asyncIterator]();
    await parts.next();
    // Simulates a reader that reads ahead: this read is still pending when the body is ended.
    const ahead = parts.next();
    body.end();
    await ahead;
    await parts.return?.();
    return {};
  });
  await server.listen({ port: 0, host: '127.0.0.1' });
  const { port } = server.server.address() as AddressInfo;
  const agent = new http.Agent({ keepAlive: true, maxSockets: 1 });
  const send = async (body: string): Promise<boolean> => {
    const request = http.request({
      agent,
      port,
      path: '/v1/collections/docs/import',
      method: 'POST',
      headers: { 'content-type': linesType },
    });
    request.end(body);
    const [answer] = (await once(request, 'response')) as [http.IncomingMessage];
    expect([answer.statusCode, await text(answer)]).toEqual([200, '{}']);
    return request.reusedSocket;
  };
  const large = '{}\n'.repeat(1_000_000);
  await send(large);
  expect(await send(large)).toBe(true);
  agent.destroy();
  await server.close();
});
