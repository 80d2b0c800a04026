/** A plain gRPC client that has only the .proto files. */
import { join } from 'node:path';
import grpc from '@grpc/grpc-js';
import { loadSync } from '@grpc/proto-loader';
import protobuf from 'protobufjs';
import { protoFileOf } from '#api/catalog.ts';
import { services } from '#testing/operations.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';

/** The loaded .proto files are cached in `globalThis`, because Jest loads this module again for each test file. */
const worker = globalThis as { pgquorumServices?: unknown };
const definition = (worker.pgquorumServices ??= loadSync(services.map(protoFileOf), {
  includeDirs: [join(projectRoot, 'libs/core/proto')],
  longs: String,
  defaults: true,
})) as Record<string, grpc.ServiceDefinition>;

type Message = Record<string, unknown>;

const status = protobuf.parse(
  `syntax = "proto3";
  message Any { string type_url = 1; bytes value = 2; }
  message Status { int32 code = 1; string message = 2; repeated Any details = 3; }
  message ErrorInfo { string reason = 1; string domain = 2; map<string, string> metadata = 3; }`,
  { keepCase: true },
).root;
const messages = new protobuf.Root();
messages.resolvePath = (_from, file) => join(projectRoot, 'libs/core/proto', file);
messages.loadSync('pgquorum/v1/vectors.proto');

export interface Failure {
  readonly status: string;
  readonly reason: string;
  readonly domain: string;
  readonly receipts: readonly Message[];
}

const detailsOf = (error: grpc.ServiceError, name: string): Buffer[] => {
  const bytes = error.metadata.get('grpc-status-details-bin')[0] as Buffer | undefined;
  if (bytes === undefined) throw error;
  const { details } = status.lookupType('Status').decode(bytes) as unknown as {
    readonly details: readonly { readonly type_url: string; readonly value: Buffer }[];
  };
  return details.flatMap(({ type_url: url, value }) =>
    url === `type.googleapis.com/${name}` ? [value] : [],
  );
};

export const errorInfoOf = (error: grpc.ServiceError) =>
  status.lookupType('ErrorInfo').decode(detailsOf(error, 'google.rpc.ErrorInfo')[0]!) as unknown as {
    readonly reason: string;
    readonly domain: string;
    readonly metadata: Readonly<Record<string, string>>;
  };

/** Reads the details in the status of a failed call. */
export function failureOf(error: grpc.ServiceError): Failure {
  const { reason, domain } = errorInfoOf(error);
  const receipt = messages.lookupType('pgquorum.v1.Receipt');
  const receipts = detailsOf(error, 'pgquorum.v1.Receipt').map((value) =>
    receipt.toObject(receipt.decode(value), { longs: String }),
  );
  return { status: grpc.status[error.code]!, reason, domain, receipts };
}

/** Returns the failure of a call that must fail. */
export const failure = (call: Promise<unknown>): Promise<Failure> =>
  call.then(
    () => {
      throw new Error('the call succeeded');
    },
    (error: unknown) => failureOf(error as grpc.ServiceError),
  );

export class GrpcClient implements Disposable {
  readonly #client: grpc.Client;
  readonly #metadata = new grpc.Metadata();

  constructor(port: number, key: string | null = null, credentials = grpc.credentials.createInsecure()) {
    // TLS does not permit an IP address as the server name.
    const options = credentials._isSecure() ? { 'grpc.ssl_target_name_override': 'localhost' } : {};
    this.#client = new grpc.Client(`127.0.0.1:${port}`, credentials, options);
    if (key !== null) this.#metadata.set('authorization', `Bearer ${key}`);
  }

  /** Sends this metadata with each call from now on. */
  with(name: string, value: string): this {
    this.#metadata.add(name, value);
    return this;
  }

  call(service: string, name: string, request: object, deadlineMs = 20_000): Promise<Message> {
    const { path, requestSerialize, responseDeserialize } = definition[`pgquorum.v1.${service}`]![name]!;
    return new Promise((resolve, reject) => {
      this.#client.makeUnaryRequest(
        path,
        requestSerialize,
        responseDeserialize,
        request,
        this.#metadata,
        { deadline: Date.now() + deadlineMs },
        (error, response) => (error === null ? resolve(response as Message) : reject(error as Error)),
      );
    });
  }

  stream(service: string, name: string, request: object): grpc.ClientReadableStream<Message> {
    const { path, requestSerialize, responseDeserialize } = definition[`pgquorum.v1.${service}`]![name]!;
    return this.#client.makeServerStreamRequest(
      path,
      requestSerialize,
      responseDeserialize as (value: Buffer) => Message,
      request,
      this.#metadata,
    );
  }

  /** Opens a call that streams in both directions. */
  exchange(
    service: string,
    name: string,
    options: grpc.CallOptions = {},
  ): grpc.ClientDuplexStream<object, Message> {
    const { path, requestSerialize, responseDeserialize } = definition[`pgquorum.v1.${service}`]![name]!;
    return this.#client.makeBidiStreamRequest(
      path,
      requestSerialize,
      responseDeserialize as (value: Buffer) => Message,
      this.#metadata,
      options,
    );
  }

  [Symbol.dispose](): void {
    this.#client.close();
  }
}
