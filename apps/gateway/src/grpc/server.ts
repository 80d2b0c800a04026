/**
 * The gRPC server: our services, health and reflection on one port. The application runs it as a custom transport
 * (strategy.ts).
 */
import { randomUUID } from 'node:crypto';
import { once } from 'node:events';
import {
  Metadata,
  Server,
  ServerCredentials,
  status as grpcStatus,
  type handleUnaryCall,
  type ServiceError,
  type ServerUnaryCall,
  type ServerWritableStream,
  type ServiceDefinition,
  type UntypedHandleCall,
} from '@grpc/grpc-js';
import { loadSync, type PackageDefinition } from '@grpc/proto-loader';
import { ReflectionService } from '@grpc/reflection';
import { HealthImplementation } from 'grpc-health-check';
import type { Settings } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { notSupported } from '#core/platform/requests/fields.ts';
import { deadlineIn, within } from '#core/postgres/session.pg.ts';
import { toPgquorumError } from '../http/problem.ts';
import type { Access } from '../access/access.ts';
import { isOver, whileKnown, type Identity } from '../access/identity.ts';
import { operationOfMethod, type Operation } from '../access/operation-table.ts';
import type { Leave } from '#core/platform/requests/waiting-room.ts';
import type { GatewayMetrics } from '../metrics.ts';
import { Admission, streamsPerConnectionMax } from './admission.ts';
import { methodOf, type Services, type StreamMethod } from './services.ts';
import type { CallContext, Method } from './method.ts';
import { protoFolder } from './message-types.ts';
import { checkReadable, readable, RequestStream, type RequestCall } from './request-stream.ts';
import { toServiceError } from './status.ts';
import { widenWindows } from './windows.ts';

const protoFiles = ['vectors', 'collections', 'replication', 'cluster', 'leases'].map(
  (name) => `pgquorum/v1/${name}.proto`,
);
const longestTimeoutMs = 300_000;
/**
 * Time that is reserved for sending the answer before the deadline of the call. Nobody would receive it later, and it
 * may be the receipt of a write.
 */
const answerMsMax = 500;
const closeTimeoutMs = 8000;
/** A stream is ended if the client reads nothing for this time, or opens the stream and sends nothing. */
const silenceMaxMs = 300_000;

/**
 * Returns only one message type, for reflection. Each type contains the descriptors of all files, and reflection reads
 * them for every type, which took 0.2 s of a start.
 */
function anyType(definition: PackageDefinition): PackageDefinition {
  const found = Object.entries(definition).find(([, type]) => 'fileDescriptorProtos' in type);
  return Object.fromEntries([found!]);
}

export interface GrpcServerOptions {
  readonly settings: Settings;
  readonly access: Access;
  readonly metrics: GatewayMetrics;
  readonly logger: Logger;
  readonly services: Services;
}

export class GrpcServer {
  readonly #options: GrpcServerOptions;
  readonly #server: Server;
  readonly #health: HealthImplementation;
  readonly #admission: Admission;

  constructor(options: GrpcServerOptions) {
    this.#options = options;
    this.#admission = new Admission(options.access, (path, cause) =>
      this.#fail(begin(path, new Metadata()), cause),
    );
    this.#server = new Server({
      interceptors: [this.#admission.interceptor],
      'grpc.max_concurrent_streams': streamsPerConnectionMax,
      'grpc.max_receive_message_length': options.settings.bodyBytesMax,
      'grpc.max_send_message_length': -1,
    });
    widenWindows(this.#server);
    const definition = loadSync(protoFiles, {
      includeDirs: [protoFolder],
      keepCase: false,
      longs: String,
      enums: String,
      defaults: false,
      arrays: false,
      oneofs: false,
    });
    for (const service of Object.keys(options.services)) this.#addService(service, definition);
    this.#health = new HealthImplementation({
      '': 'SERVING',
      ...Object.fromEntries(Object.keys(options.services).map((service) => [service, 'SERVING' as const])),
    });
    this.#health.addToServer(this.#server);
    new ReflectionService(anyType(definition)).addToServer(this.#server);
  }

  /** Resolves with the bound port. */
  listen(): Promise<number> {
    const { host, grpcPort } = this.#options.settings;
    const address = `${host.includes(':') ? `[${host}]` : host}:${grpcPort}`;
    return new Promise((resolve, reject) => {
      this.#server.bindAsync(address, credentialsOf(this.#options.access), (error, port) =>
        error === null ? resolve(port) : reject(error),
      );
    });
  }

  /** Waits for running calls, but only for a limited time. */
  async close(): Promise<void> {
    for (const service of ['', ...Object.keys(this.#options.services)])
      this.#health.setStatus(service, 'NOT_SERVING');
    const timer = setTimeout(() => this.#server.forceShutdown(), closeTimeoutMs);
    await new Promise<void>((resolve) => this.#server.tryShutdown(() => resolve()));
    clearTimeout(timer);
  }

  #addService(service: string, definition: PackageDefinition): void {
    const methods = definition[service] as ServiceDefinition;
    const handlers = Object.entries(methods).map(([name, { requestStream, responseStream }]) => {
      const path = `${service}/${name}`;
      const method = methodOf(this.#options.services, service, name);
      const handler = responseStream
        ? this.#streaming(path, method as StreamMethod, requestStream)
        : this.#unary(path, method as Method);
      return [name, handler] as const;
    });
    this.#server.addService(readable(methods), Object.fromEntries(handlers));
  }

  #unary(path: string, method: Method): UntypedHandleCall {
    const handle: handleUnaryCall<never, object> = (call, answer) => {
      const running = this.#begin(path, call);
      const run = async () => {
        const identity = await this.#admit(running);
        return this.#options.access.gate.show(
          await method(call.request, contextOf(call, running.gone.signal, identity)),
          identity,
        );
      };
      run().then(
        (response) => {
          const headers = new Metadata();
          headers.set('x-request-id', running.requestId);
          call.sendMetadata(headers);
          this.#end(running, { code: 'OK', outcome: 'ok' });
          answer(null, response);
        },
        (cause: unknown) => answer(this.#fail(running, cause)),
      );
    };
    return handle as UntypedHandleCall;
  }

  #streaming(path: string, method: StreamMethod, requestStream: boolean): UntypedHandleCall {
    const handle = (call: OpenStream): void => {
      const running = this.#begin(path, call);
      const messages = requestStream ? new RequestStream(call as unknown as RequestCall) : null;
      const run = async () => {
        const identity = await this.#admit(running, messages);
        const context = contextOf(call, running.gone.signal, identity);
        const signal = whileKnown(identity, context.caller.signal);
        const { gate } = this.#options.access;
        for await (const message of method(
          running.request as never,
          { ...context, caller: { ...context.caller, signal } },
          messages as never,
        ))
          if (!call.write(gate.show(message, identity))) await drained(call, signal);
        if (isOver(identity)) throw expired();
      };
      run().then(
        () => {
          this.#end(running, { code: 'OK', outcome: 'ok' });
          call.end();
        },
        (cause: unknown) => {
          if (call.cancelled) return this.#end(running, { code: 'CANCELLED', outcome: 'cancelled' });
          const { identity } = running;
          call.emit('error', this.#fail(running, identity !== null && isOver(identity) ? expired() : cause));
        },
      );
    };
    return handle as UntypedHandleCall;
  }

  #begin(path: string, call: OpenCall): RunningCall {
    const running = begin(path, call.metadata);
    if (call.cancelled) running.gone.abort();
    call.on('cancelled', () => running.gone.abort());
    if ('request' in call) running.request = call.request;
    return running;
  }

  /** `messages` is set if the requests are a stream. Its first message says what is requested. */
  async #admit(running: RunningCall, messages: RequestStream | null = null): Promise<Identity> {
    const { operation, metadata } = running;
    const { identity, leave } = this.#admission.take(metadata);
    running.identity = identity;
    running.leave = leave;
    if (operation === undefined)
      throw new PgquorumError('permission_denied', 'the method has no entry in the table of operations');
    if (messages !== null)
      running.request = {
        ...(await within(deadlineIn(silenceMaxMs, running.gone.signal), messages.next())),
      };
    const { request } = running;
    await this.#options.access.guard.check(identity, { operation, path: request, query: request });
    checkReadable(request);
    if (metadata.get('lease').length > 0)
      throw notSupported('lease', 'name the lease in the field lease of the request, not in the metadata');
    return identity;
  }

  #end(running: RunningCall, { code, outcome }: { code: string; outcome: string }): void {
    const { path, startedAt, operation, identity, request, requestId } = running;
    running.leave?.();
    this.#options.metrics.observeCall({ method: path, code }, (performance.now() - startedAt) / 1000);
    if (operation === undefined || identity === null) return;
    this.#options.access.audit.write({
      operation,
      principal: identity.principal,
      requestId,
      transport: 'grpc',
      fields: [request],
      outcome,
    });
  }

  #fail(running: RunningCall, cause: unknown): ServiceError {
    const { requestId, path, identity } = running;
    const { logger, access } = this.#options;
    const error = toPgquorumError(cause);
    if (error.code === 'internal') logger.error({ err: error, requestId, method: path }, 'call failed');
    const failure = toServiceError(
      identity === null ? error : access.gate.showError(error, identity),
      requestId,
    );
    this.#end(running, { code: grpcStatus[failure.code] ?? 'UNKNOWN', outcome: error.code });
    return failure;
  }
}

/** If the requests are a stream, the call is a duplex stream and has no `request`. */
type OpenStream = ServerWritableStream<never, object>;
type OpenCall = ServerUnaryCall<never, object> | OpenStream;

interface RunningCall {
  /** `<full service name>/<method>` */
  readonly path: string;
  request: Readonly<Record<string, unknown>>;
  readonly metadata: Metadata;
  readonly requestId: string;
  readonly startedAt: number;
  readonly operation: Operation | undefined;
  /** Aborts when the caller has disconnected. */
  readonly gone: AbortController;
  /** Null until the caller is known. */
  identity: Identity | null;
  leave?: Leave;
}

const begin = (path: string, metadata: Metadata): RunningCall => ({
  gone: new AbortController(),
  path,
  request: {},
  metadata,
  requestId: randomUUID(),
  startedAt: performance.now(),
  operation: operationOfMethod(path),
  identity: null,
});

/** If client certificates are required, a client without one cannot connect. */
function credentialsOf({ certificates }: Access): ServerCredentials {
  if (certificates === null) return ServerCredentials.createInsecure();
  const { cert, key, clientCa } = certificates;
  return ServerCredentials.createSsl(clientCa, [{ cert_chain: cert, private_key: key }], clientCa !== null);
}

async function drained(call: OpenStream, signal: AbortSignal): Promise<void> {
  const slow = AbortSignal.timeout(silenceMaxMs);
  await once(call, 'drain', { signal: AbortSignal.any([signal, slow]) }).catch((cause: unknown) => {
    throw slow.aborted
      ? new PgquorumError('timeout', `the caller read nothing of the answer for ${silenceMaxMs} ms`)
      : cause;
  });
}

const expired = (): PgquorumError => new PgquorumError('unauthenticated', 'the token has expired');

function contextOf(
  call: OpenCall,
  signal: AbortSignal,
  identity: Identity,
): CallContext & { readonly caller: { readonly signal: AbortSignal } } {
  const deadline = call.getDeadline();
  const at = deadline instanceof Date ? deadline.getTime() : deadline;
  const leftMs = Math.max(1, at - Date.now());
  const timeoutMs = Number.isFinite(at)
    ? Math.min(longestTimeoutMs, Math.ceil(leftMs - Math.min(answerMsMax, leftMs / 5)))
    : undefined;
  return { caller: { principal: identity.principal, signal }, identity, timeoutMs };
}
