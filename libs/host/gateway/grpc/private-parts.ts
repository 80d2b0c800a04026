/**
 * All code that uses private internals of grpc-js. The version of grpc-js is pinned, and private-parts.test.ts fails
 * when these internals change. grpc-js has no public API for flow-control windows on a server, or for a message size
 * limit per call.
 */
import type { Http2Server, ServerHttp2Session } from 'node:http2';
import type { Server, ServerInterceptingCallInterface } from '@grpc/grpc-js';

const streamBytes = 2 * 1024 * 1024;
const connectionBytes = 8 * 1024 * 1024;

interface Opening {
  readonly commonServerOptions: { settings?: object };
  createHttp2Server(credentials: unknown): Http2Server;
}

/**
 * Enlarges the flow-control windows of HTTP/2. By default a client may send 64 KiB, and must then wait for the server.
 * With that default, a batch of 1.5 MB from another continent takes seconds. The option of grpc-js for the window size
 * only applies to clients.
 */
export function widenWindows(server: Server): void {
  const opening = server as unknown as Opening;
  const options = opening.commonServerOptions;
  options.settings = { ...options.settings, initialWindowSize: streamBytes };
  const create = opening.createHttp2Server.bind(server);
  opening.createHttp2Server = (credentials) => {
    const opened = create(credentials);
    opened.on('session', (session: ServerHttp2Session) => session.setLocalWindowSize(connectionBytes));
    return opened;
  };
}

/** Limits the size of the messages of one call. grpc-js itself has only one limit for all methods. */
export function limitMessages(call: ServerInterceptingCallInterface, bytesMax: number): void {
  const { decoder } = call as unknown as { readonly decoder: { maxReadMessageLength: number } };
  decoder.maxReadMessageLength = bytesMax;
}
