/**
 * Extends Nest's gRPC transport with what its options cannot configure: health and reflection on the same port, larger
 * flow-control windows, access to the bound port, and a time limit for closing.
 */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import * as grpc from '@grpc/grpc-js';
import * as loader from '@grpc/proto-loader';
import { ReflectionService } from '@grpc/reflection';
import { ServerGrpc, type GrpcMethodStreamingType } from '@nestjs/microservices';
import { isObservable, ReplaySubject } from 'rxjs';
import { HealthImplementation } from 'grpc-health-check';
import protobuf from 'protobufjs';
import { protoPackage } from '#api/catalog.ts';
import { valuesMaxOf } from '#core/platform/event-loop/bounded-json.ts';
import { inSpan } from '#core/platform/observability/tracing.ts';
import { clearTimer, setTimer } from '#core/platform/runtime.ts';
import type { Access } from '../access/access.ts';
import type { Certificates } from '../access/transport.ts';
import { Admission, streamsPerConnectionMax } from './admission.ts';
import { refusalOf, RpcCall, type CallParts, type OpenCall } from './call.ts';
import { protoFiles, protoFolder } from './message-types.ts';
import { readable, readOnDemand } from './request-stream.ts';
import { widenWindows } from './private-parts.ts';

const closeTimeoutMs = 8000;

export type GrpcServerOptions = Omit<CallParts, 'admission'>;

export class GrpcServer extends ServerGrpc {
  /** The bound port. 0 before the server listens. */
  port = 0;
  readonly #parts: CallParts;
  readonly #healthNames: readonly string[];
  readonly #health: HealthImplementation;

  constructor(options: GrpcServerOptions) {
    const { host, grpcPort } = options.settings;
    const services = options.access.operations.services.map((service) => `${protoPackage}.${service}`);
    super({
      url: `${host.includes(':') ? `[${host}]` : host}:${grpcPort}`,
      package: protoPackage,
      packageDefinition: loadDefinition(services, valuesMaxOf(options.settings)),
    });
    this.#healthNames = ['', ...services];
    this.#health = new HealthImplementation(
      Object.fromEntries(this.#healthNames.map((name) => [name, 'SERVING'])),
    );
    const admission = new Admission(options.access, (path, cause) => refusalOf(path, cause, options));
    this.#parts = { ...options, admission };
  }

  /**
   * Gives Nest the gRPC packages that this file has imported. Nest would otherwise load them by name, and in a bundled
   * build get a second copy of each.
   */
  protected override loadPackageSynchronously<T>(name: string): T {
    return (name === '@grpc/grpc-js' ? grpc : loader) as T;
  }

  override async createClient(): Promise<grpc.Server> {
    const { admission, settings, access } = this.#parts;
    const server = new grpc.Server({
      interceptors: [admission.interceptor, readOnDemand],
      'grpc.enable_channelz': 0,
      'grpc.max_concurrent_streams': streamsPerConnectionMax,
      'grpc.max_receive_message_length': settings.bodyBytesMax,
      'grpc.max_send_message_length': -1,
    });
    widenWindows(server);
    this.#health.addToServer(server);
    reflection().addToServer(server);
    this.port = await new Promise((resolve, reject) =>
      server.bindAsync(this.url, credentialsOf(access), (error, port) =>
        error === null ? resolve(port) : reject(error),
      ),
    );
    return server;
  }

  /**
   * Creates an `RpcCall` for each call before Nest handles it. Guards, methods and filters find it with `RpcCall.of`.
   */
  override createServiceMethod(
    handler: Function,
    method: { path: string },
    type: GrpcMethodStreamingType,
  ): Function {
    const serve = super.createServiceMethod(runToEnd(handler), method, type);
    const path = method.path.slice(1);
    return (call: OpenCall, answer: unknown): unknown => {
      const { span } = RpcCall.begin(path, call, this.#parts);
      return inSpan(span, (): unknown => serve(call, answer));
    };
  }

  /** Waits for running calls, but only for a limited time. */
  override async close(): Promise<void> {
    const server = this.grpcClient as grpc.Server | undefined;
    if (server === undefined) return;
    for (const name of this.#healthNames) this.#health.setStatus(name, 'NOT_SERVING');
    const timer = setTimer(() => server.forceShutdown(), closeTimeoutMs);
    await new Promise((resolve) => server.tryShutdown(resolve));
    clearTimer(timer);
  }
}

/**
 * Nest stops listening to a handler when its caller has left. But a call releases its slot and writes its audit entry
 * only at the handler's end. So this subscribes to the handler's result at once, and passes on a copy.
 */
function runToEnd(handler: Function): Function {
  const run = async (...args: unknown[]): Promise<unknown> => {
    const result: unknown = await handler(...args);
    if (!isObservable(result)) return result;
    const copy = new ReplaySubject();
    result.subscribe(copy);
    return copy;
  };
  return Object.assign(run, handler);
}

/** Loading the .proto files takes half of the start time, so all gateways in a process share the result. */
let loaded: loader.PackageDefinition | undefined;

function loadDefinition(services: readonly string[], valuesMax: number): loader.PackageDefinition {
  loaded ??= loader.loadSync(protoFiles(), { includeDirs: [protoFolder] });
  const definition = { ...loaded };
  for (const name of services)
    definition[name] = readable(
      definition[name] as grpc.ServiceDefinition,
      valuesMax,
    ) as loader.ServiceDefinition;
  return definition;
}

/**
 * Reflection serves the descriptors that buf has compiled (`npm run generate`). Those of proto-loader are not valid:
 * their map entries have wrong names, so clients such as grpcurl refuse them.
 */
function reflection(): ReflectionService {
  const set = protobuf.Reader.create(readFileSync(join(protoFolder, 'reflection.binpb')));
  const fileDescriptorProtos: Uint8Array[] = [];
  // A FileDescriptorSet has only one field, which is repeated.
  while (set.pos < set.len) fileDescriptorProtos.push(set.skip().bytes());
  // The cast is safe: ReflectionService reads only `fileDescriptorProtos`.
  return new ReflectionService({ files: { fileDescriptorProtos } as loader.EnumTypeDefinition });
}

const credentialsOf = ({ certificates }: Access): grpc.ServerCredentials =>
  certificates === null ? grpc.ServerCredentials.createInsecure() : new ReloadedCredentials(certificates);

/** If client certificates are required, a client without one cannot connect. */
class ReloadedCredentials extends grpc.ServerCredentials {
  constructor(certificates: Certificates) {
    const { current } = certificates;
    super({ requestCert: current.ca !== undefined, rejectUnauthorized: true }, current);
    certificates.onChange((files) => this.updateSecureContextOptions(files));
  }

  override _equals(other: grpc.ServerCredentials): boolean {
    return other === this;
  }
}
