/**
 * One member of a Raft group in its own process, with its disk and its mailbox in a node's database. It takes the same
 * gRPC call as etcd and proposes its bytes, so that one client measures both. raft-groups.ts starts it.
 */
import grpc from '@grpc/grpc-js';
import { raftNodeDefaults } from '#core/raft/raft-node-settings.ts';
import { RaftNode } from '#core/raft/raft-node.ts';
import { PostgresRaftStorage } from '#core/raft/storage.pg.ts';
import { methods } from './raft-groups.ts';
import { mailboxOn } from '#testing/mailbox.pg.ts';

const { member, port, urls } = JSON.parse(process.argv[2]!) as {
  readonly member: number;
  readonly port: number;
  readonly urls: readonly string[];
};
const members = new Map(urls.map((url, at) => [at + 1, { url }]));

let last: Uint8Array = new Uint8Array();
const node = new RaftNode({
  id: member,
  voters: [...members.keys()],
  stateMachine: {
    apply: (command: Uint8Array) => void (last = command),
    snapshot: () => last,
    restore: (snapshot: Uint8Array) => void (last = snapshot),
  },
  storage: new PostgresRaftStorage(members.get(member)!, member),
  transport: mailboxOn(member, members, raftNodeDefaults.heartbeatIntervalMs),
  onFailure: (cause) => console.error(cause),
});
await node.start();

const server = new grpc.Server();
server.addService(methods, {
  put: ({ request }: { request: Buffer }, answer: grpc.sendUnaryData<Buffer>) =>
    void node.propose(request).then(
      () => answer(null, Buffer.alloc(0)),
      (cause: unknown) => answer(cause as Error),
    ),
  isLeader: (_: unknown, answer: grpc.sendUnaryData<Buffer>) =>
    answer(null, Buffer.of(Number(node.isLeader))),
});
server.bindAsync(`127.0.0.1:${port}`, grpc.ServerCredentials.createInsecure(), (error) => {
  if (error !== null) throw error;
});
