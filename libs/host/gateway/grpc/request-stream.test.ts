import { once } from 'node:events';
import { setImmediate } from 'node:timers/promises';
import { promisify } from 'node:util';
import * as grpc from '@grpc/grpc-js';
import { expect, test } from '@jest/globals';
import { readOnDemand, RequestStream, type RequestCall } from './request-stream.ts';

const path = '/test.Numbers/Send';
const encode = (message: object): Buffer => Buffer.from(JSON.stringify(message));
const decode = (bytes: Buffer): object => JSON.parse(bytes.toString()) as object;

/** Opens a call to a real server. `reads` counts the messages that the library has delivered. */
async function openCall() {
  let reads = 0;
  const count: grpc.ServerInterceptor = (_, call) =>
    new grpc.ServerInterceptingCall(call, {
      start: (next) =>
        next({
          onReceiveMessage: (message, proceed) => {
            reads += 1;
            proceed(message);
          },
        }),
    });
  const server = new grpc.Server({ interceptors: [count, readOnDemand] });
  const received = Promise.withResolvers<RequestCall>();
  server.register(path, received.resolve as never, encode, decode, 'bidi');
  const port = await promisify(server.bindAsync.bind(server))(
    '127.0.0.1:0',
    grpc.ServerCredentials.createInsecure(),
  );
  const client = new grpc.Client(`127.0.0.1:${port}`, grpc.credentials.createInsecure());
  const sending = client.makeBidiStreamRequest(path, encode, decode);
  sending.on('error', () => undefined); // the test cancels the call, or stops the server
  return {
    sending,
    call: await received.promise,
    reads: () => reads,
    [Symbol.dispose]: () => {
      client.close();
      server.forceShutdown();
    },
  };
}

test('no message is read before it is asked for', async () => {
  const messages = Array.from({ length: 40 }, (_, at) => ({ at }));
  using open = await openCall();
  const stream = new RequestStream(open.call);
  for (const message of messages) open.sending.write(message);
  await once(open.sending.end(), 'finish');
  for (const [at, message] of messages.entries()) {
    for (let ticks = 0; ticks < 3; ticks += 1) await setImmediate();
    expect(open.reads()).toBe(at);
    expect(await stream.next()).toEqual(message);
  }
  expect(await stream.next()).toBeNull();
});

test('waiting for a message fails if the caller cancels the call', async () => {
  using open = await openCall();
  const next = new RequestStream(open.call).next();
  open.sending.cancel();
  await expect(next).rejects.toMatchObject({ code: 'timeout' });
});
