/**
 * Carries Raft messages over gRPC, for programs that embed RaftNode. Each node keeps one stream open to each other
 * node.
 *
 * The port has no authentication: any client can send messages as any Raft member. So listen on a loopback or private
 * address, or pass credentials that check the certificates of clients.
 */
import type * as Grpc from '@grpc/grpc-js';
import type { NodeId } from '#core/raft/core/quorum.ts';
import type { Envelope } from '#core/raft/core/recovery.ts';
import type { RaftTransport } from '#core/raft/ports.ts';
import { decode, encode } from '#core/raft/wire.ts';

export interface GrpcRaftOptions {
  /** Host and port of this node. */
  readonly listen: string;
  /** Host and port of each other Raft member. The result may change when members join or leave. */
  readonly members: () => ReadonlyMap<NodeId, string>;
  readonly serverCredentials?: Grpc.ServerCredentials;
  readonly clientCredentials?: Grpc.ChannelCredentials;
}

interface Stream {
  readonly call: Grpc.ClientWritableStream<Envelope>;
  isFull: boolean;
}

/** No limit on the message size, because Raft snapshots can be large. */
const sizes = { 'grpc.max_receive_message_length': -1, 'grpc.max_send_message_length': -1 };
const send = {
  path: '/pgquorum.v1.Raft/Send',
  requestStream: true,
  responseStream: false,
  requestSerialize: (envelope: Envelope) => Buffer.from(encode(envelope)),
  requestDeserialize: (bytes: Buffer) => decode(bytes.toString()) as Envelope,
  responseSerialize: () => Buffer.alloc(0),
  responseDeserialize: () => null,
} as const;

export class GrpcRaftTransport implements RaftTransport {
  readonly #options: GrpcRaftOptions;
  readonly #clients = new Map<string, Grpc.Client>();
  readonly #streams = new Map<NodeId, Stream>();
  #grpc: typeof Grpc | undefined;
  #server: Grpc.Server | undefined;

  constructor(options: GrpcRaftOptions) {
    this.#options = options;
  }

  async start(receive: (envelope: Envelope) => void): Promise<void> {
    const grpc = await import('@grpc/grpc-js');
    const server = new grpc.Server(sizes);
    server.addService(
      { send },
      {
        send: (call: Grpc.ServerReadableStream<Envelope, null>, done: (error: null) => void) => {
          call.on('data', receive);
          call.on('error', () => undefined); // the sender opens another stream
          call.on('end', () => done(null));
        },
      },
    );
    const credentials = this.#options.serverCredentials ?? grpc.ServerCredentials.createInsecure();
    await new Promise<void>((resolve, reject) => {
      server.bindAsync(this.#options.listen, credentials, (error) =>
        error === null ? resolve() : reject(error),
      );
    });
    this.#grpc = grpc;
    this.#server = server;
  }

  /** Drops a message if the stream to its receiver is full. Raft resends the messages that matter. */
  send(envelopes: readonly Envelope[]): void {
    for (const envelope of envelopes) {
      const stream = this.#streams.get(envelope.to) ?? this.#open(envelope.to);
      if (stream !== undefined && !stream.isFull) stream.isFull = !stream.call.write(envelope);
    }
  }

  stop(): Promise<void> {
    this.#grpc = undefined;
    for (const node of this.#streams.keys()) this.#close(node);
    for (const client of this.#clients.values()) client.close();
    this.#server?.forceShutdown();
    return Promise.resolve();
  }

  /** Opens a stream to the node. A stream that fails is discarded, and the next message opens a new one. */
  #open(node: NodeId): Stream | undefined {
    const address = this.#options.members().get(node);
    if (address === undefined || this.#grpc === undefined) return undefined;
    const client = this.#clients.get(address) ?? this.#connect(this.#grpc, address);
    const call = client.makeClientStreamRequest(
      send.path,
      send.requestSerialize,
      send.responseDeserialize,
      () => this.#close(node, call),
    );
    const stream: Stream = { call, isFull: false };
    call.on('drain', () => (stream.isFull = false));
    call.on('error', () => this.#close(node, call));
    this.#streams.set(node, stream);
    return stream;
  }

  #connect(grpc: typeof Grpc, address: string): Grpc.Client {
    const credentials = this.#options.clientCredentials ?? grpc.credentials.createInsecure();
    const client = new grpc.Client(address, credentials, sizes);
    this.#clients.set(address, client);
    return client;
  }

  #close(node: NodeId, call = this.#streams.get(node)?.call): void {
    if (call === undefined || this.#streams.get(node)?.call !== call) return;
    this.#streams.delete(node);
    call.cancel();
  }
}
