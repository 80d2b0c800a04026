import { expect, test } from '@jest/globals';
import { MemoryRaftDisk } from '#core/raft/memory.ts';
import { RaftNode } from '#core/raft/raft-node.ts';
import { freePorts } from '#local-cluster/ports.ts';
import { GrpcRaftTransport } from './raft-transport.ts';

test('a Raft group speaks gRPC, also after a node was away', async () => {
  const ports = await freePorts(3);
  const members = new Map(ports.map((port, at) => [at + 1, `127.0.0.1:${port}`]));
  const disks = new Map([...members.keys()].map((id) => [id, new MemoryRaftDisk()]));
  const start = async (id: number) => {
    const values: string[] = [];
    const node = new RaftNode({
      id,
      voters: [1, 2, 3],
      stateMachine: {
        apply: (command: Uint8Array) => values.push(Buffer.from(command).toString()),
        snapshot: () => Buffer.from(JSON.stringify(values)),
        restore: (snapshot) => {
          values.splice(0, Infinity, ...(JSON.parse(Buffer.from(snapshot).toString()) as string[]));
        },
      },
      storage: disks.get(id)!.storage(),
      transport: new GrpcRaftTransport({ listen: members.get(id)!, members: () => members }),
      settings: { requestTimeoutMs: 60_000 },
    });
    await node.start();
    return node;
  };
  const nodes = await Promise.all([1, 2, 3].map(start));
  try {
    for (const [at, node] of nodes.entries()) expect(await node.propose(Buffer.from('x'))).toBe(at + 1);
    const leader = await nodes[0]!.waitForLeader();
    await nodes[leader - 1]!.stop();
    const other = nodes.find(({ id }) => id !== leader)!;
    expect(await other.propose(Buffer.from('y'))).toBe(4);
    nodes[leader - 1] = await start(leader);
    expect(await nodes[leader - 1]!.propose(Buffer.from('z'))).toBe(5);
  } finally {
    for (const node of nodes) await node.stop();
  }
});
