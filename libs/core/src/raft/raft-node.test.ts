import { afterEach, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { MemoryRaftDisk, MemoryNetwork } from './memory.ts';
import { RaftNode, type RaftNodeOptions } from './raft-node.ts';
import type { StateMachine } from './ports.ts';

/** Appends words to a list, and says how many there are. */
class Words implements StateMachine {
  list: string[] = [];

  apply(command: Uint8Array): number {
    return this.list.push(Buffer.from(command).toString());
  }

  snapshot(): Uint8Array {
    return Buffer.from(JSON.stringify(this.list));
  }

  restore(snapshot: Uint8Array): void {
    this.list = JSON.parse(Buffer.from(snapshot).toString()) as string[];
  }
}

type Node = RaftNode<Words>;

const running = new Set<Node>();
afterEach(async () => {
  for (const node of running) await node.stop();
  running.clear();
});

class Group {
  readonly network = new MemoryNetwork();
  readonly disks = new Map<number, MemoryRaftDisk>();

  async start(id: number, options: Partial<RaftNodeOptions<Words>> = {}): Promise<Node> {
    const disk = this.disks.get(id) ?? new MemoryRaftDisk();
    this.disks.set(id, disk);
    const node = new RaftNode({
      id,
      stateMachine: new Words(),
      storage: disk.storage(),
      transport: this.network.transport(id),
      settings: {
        heartbeatIntervalMs: 20,
        electionTimeoutMinMs: 200,
        electionTimeoutMaxMs: 400,
        snapshotThreshold: 20,
        requestTimeoutMs: 60_000,
      },
      ...options,
    });
    running.add(node);
    await node.start();
    return node;
  }

  startAll(count: number): Promise<Node[]> {
    const voters = Array.from({ length: count }, (_, at) => at + 1);
    return Promise.all(voters.map((id) => this.start(id, { voters })));
  }
}

const say = (node: Node, word: string): Promise<number> => node.propose(Buffer.from(word));
const leaderOf = async (nodes: readonly Node[]): Promise<Node> => {
  const id = await nodes[0]!.waitForLeader();
  return nodes.find((node) => node.id === id)!;
};

test('large commands are compacted by their size, long before their number would do that', async () => {
  const group = new Group();
  const node = await group.start(1, { voters: [1], settings: { snapshotBytes: 1000 } });
  for (let count = 0; count < 30; count++) await say(node, 'x'.repeat(400));
  await node.stop();
  const stored = await group.disks.get(1)!.storage().open();
  expect(stored!.entries.length).toBeLessThanOrEqual(6);
  expect(stored!.entries.length).toBeGreaterThanOrEqual(3);
});

test('every node proposes, and reads what was committed before', async () => {
  const nodes = await new Group().startAll(3);
  const results = await Promise.all(nodes.map((node) => say(node, `of ${node.id}`)));
  expect(results.toSorted((a, b) => a - b)).toEqual([1, 2, 3]);
  for (const node of nodes) {
    await node.readIndex();
    expect(node.stateMachine.list.toSorted()).toEqual(['of 1', 'of 2', 'of 3']);
  }
  expect(nodes.filter((node) => node.isLeader)).toHaveLength(1);
});

test('a slow group appends a repeatable command once, however many nodes propose it meanwhile', async () => {
  const nodes = await new Group().startAll(3);
  const leader = await leaderOf(nodes);
  await Promise.all(nodes.map((node) => node.readIndex()));
  const repeat = (node: Node) => node.propose(Buffer.from('again'), { isRepeatable: true });
  expect(await Promise.all([...nodes, ...nodes].map(repeat))).toEqual([1, 1, 1, 1, 1, 1]);
  // When the command is applied, it may be proposed anew. Other equal commands are never joined.
  expect(await repeat(leader)).toBe(2);
  await Promise.all(nodes.map((node) => say(node, 'each')));
  await leader.readIndex();
  expect(leader.stateMachine.list).toEqual(['again', 'again', 'each', 'each', 'each']);
});

test('without its leader the group goes on, and the old leader learns of it', async () => {
  const group = new Group();
  const nodes = await group.startAll(3);
  const old = await leaderOf(nodes);
  await say(old, 'before');
  group.network.cutOff(old.id);
  const others = nodes.filter((node) => node !== old);
  // The others do not know yet. What they send to the old leader is lost, and proposed again to the next one.
  expect(await say(others[0]!, 'after')).toBe(2);
  await eventually('the old leader to step down', () => !old.isLeader);
  group.network.reconnect(old.id);
  await old.readIndex();
  expect(old.stateMachine.list).toEqual(['before', 'after']);
});

test('a group without a majority takes no proposals and confirms no reads', async () => {
  const group = new Group();
  const nodes = await group.startAll(3);
  const leader = await leaderOf(nodes);
  for (const node of nodes) if (node !== leader) await node.stop();
  const alone = { heartbeatIntervalMs: 20, electionTimeoutMinMs: 200, electionTimeoutMaxMs: 400 };
  await leader.stop();
  const again = await group.start(leader.id, { settings: { ...alone, requestTimeoutMs: 1_000 } });
  await expect(say(again, 'x')).rejects.toMatchObject({ code: 'timeout' });
  await expect(again.readIndex()).rejects.toMatchObject({ code: 'timeout' });
});

test('a node that is added gets a snapshot, and may lead after the others are removed', async () => {
  const group = new Group();
  const nodes = await group.startAll(2);
  for (let word = 1; word <= 50; word += 1) await say(nodes[word % 2]!, String(word));
  const added = await group.start(3);
  await nodes[0]!.addNode(3, { isLearner: true });
  await added.readIndex();
  expect(added.stateMachine.list).toHaveLength(50);
  await nodes[0]!.addNode(3);
  await added.removeNode(1);
  await added.removeNode(2);
  expect(added.membership.voters).toEqual([3]);
  expect(await say(added, 'alone')).toBe(51);
  await expect(added.removeNode(3)).rejects.toMatchObject({ code: 'last_node' });
});

test('the leader hands over', async () => {
  const nodes = await new Group().startAll(3);
  const leader = await leaderOf(nodes);
  const next = nodes.find((node) => node !== leader)!;
  await leader.transferLeadership(next.id);
  expect(next.isLeader).toBe(true);
  expect(leader.isLeader).toBe(false);
});

test('nodes that start again have everything, also what is older than their snapshot', async () => {
  const group = new Group();
  const nodes = await group.startAll(3);
  for (let word = 1; word <= 45; word += 1) await say(nodes[0]!, String(word));
  for (const node of nodes) await node.stop();
  const [again] = await Promise.all([1, 2, 3].map((id) => group.start(id)));
  expect(await say(again!, 'more')).toBe(46);
});

test('a node stops when another process has taken over its storage', async () => {
  const group = new Group();
  const failures: Error[] = [];
  const first = await group.start(1, { voters: [1], onFailure: (cause) => failures.push(cause) });
  expect(await say(first, 'first')).toBe(1);
  const second = await group.start(1);
  await expect(first.readIndex()).rejects.toMatchObject({ code: 'lock_lost' });
  expect(failures).toMatchObject([{ code: 'lock_lost' }]);
  expect(await say(second, 'second')).toBe(2);
});

test('nodes that start with old backups first learn what they have forgotten, one after the other', async () => {
  const group = new Group();
  const nodes = await group.startAll(3);
  await say(nodes[0]!, 'old');
  const backups = new Map([...group.disks].map(([id, disk]) => [id, disk.backup()]));
  for (let word = 1; word <= 30; word += 1) await say(nodes[0]!, String(word));
  for (const [at, node] of nodes.entries()) {
    await node.stop();
    group.disks.set(node.id, backups.get(node.id)!);
    nodes[at] = await group.start(node.id);
    await nodes[at].readIndex();
    expect(nodes[at].stateMachine.list).toHaveLength(31);
  }
  expect(await say(nodes[0]!, 'more')).toBe(32);
});

test('a node that may have forgotten votes waits for a majority, and answers the others meanwhile', async () => {
  const group = new Group();
  const nodes = await group.startAll(3);
  await say(nodes[0]!, 'before');
  for (const node of nodes) {
    await node.stop();
    group.disks.set(node.id, group.disks.get(node.id)!.backup());
  }
  const settings = { heartbeatIntervalMs: 20, electionTimeoutMinMs: 200, electionTimeoutMaxMs: 400 };
  const two = [1, 2].map((id) => group.start(id, { settings: { ...settings, requestTimeoutMs: 2_000 } }));
  await expect((await two[0]!).waitForLeader()).rejects.toMatchObject({ code: 'timeout' });
  const third = await group.start(3);
  expect(await say(third, 'after')).toBe(2);
});

test.each(['after', 'before'])(
  'a node that starts with a backup from %s the removal of a lost node does not wait for that one',
  async (when) => {
    const group = new Group();
    const [first, second, lost] = (await group.startAll(3)) as [Node, Node, Node];
    await say(second, 'before');
    const early = group.disks.get(2)!.backup();
    await lost.stop();
    await first.addNode(3, { isLearner: true });
    await first.removeNode(3);
    await say(second, 'between');
    await second.stop();
    group.disks.set(2, when === 'before' ? early : group.disks.get(2)!.backup());
    expect(await say(await group.start(2), 'after')).toBe(3);
  },
);

const canResume = (node: Node): Promise<unknown> =>
  eventually(`node ${node.id} and those who answer it are a majority`, () => node.waiting?.majority);

test('two nodes that resume at once while the third is down lose nothing', async () => {
  const group = new Group();
  const nodes = await group.startAll(3);
  await say(nodes[0]!, 'before');
  for (const node of nodes) {
    await node.stop();
    group.disks.set(node.id, group.disks.get(node.id)!.backup());
  }
  const two = await Promise.all([1, 2].map((id) => group.start(id)));
  for (const node of two) await canResume(node);
  expect(two.map((node) => node.waiting?.isContradicted)).toEqual([false, false]);
  for (const node of two) node.resume();
  expect(await say(two[0]!, 'after')).toBe(2);
  const third = await group.start(3);
  await third.readIndex();
  expect(third.stateMachine.list).toEqual(['before', 'after']);
});

test('a node learns that it has lost entries from the node to which it had confirmed them', async () => {
  const group = new Group();
  const nodes = await group.startAll(3);
  await say(nodes[0]!, 'old');
  const backup = group.disks.get(2)!.backup();
  await nodes[2]!.stop();
  await eventually('node 3 does not lead', () => [1, 2].includes(nodes[0]!.leaderId ?? 3));
  await say(nodes[0]!, 'confirmed');
  await nodes[1]!.stop();
  group.disks.set(2, backup);
  const restored = await group.start(2);
  await canResume(restored);
  expect(restored.waiting).toMatchObject({ isContradicted: true });
});

test.each([1, 15])(
  'a node that returns with %i committed entries which the new era lacks takes a snapshot',
  async (count) => {
    const group = new Group();
    const nodes = await group.startAll(3);
    await say(nodes[0]!, 'old');
    await nodes[0]!.stop();
    const backup = group.disks.get(2)!.backup();
    await nodes[2]!.readIndex();
    for (let word = 0; word < count; word += 1) await say(nodes[2]!, 'lost');
    const lostIndex = nodes[2]!.appliedIndex;
    for (const node of nodes.slice(1)) await node.stop();

    group.disks.set(2, backup);
    const first = await group.start(1);
    const restored = await group.start(2);
    await canResume(restored);
    restored.resume();
    for (const word of ['a', 'b', 'c']) await say(first, word);
    expect(first.appliedIndex).toBeGreaterThan(lostIndex + 100_000);

    const returned = await group.start(3);
    expect(await returned.readIndex()).toBeGreaterThanOrEqual(first.appliedIndex);
    expect(returned.stateMachine.list).toEqual(['old', 'a', 'b', 'c']);
    // Node 3 counts for the majority again, so the group works without node 2.
    await restored.stop();
    await eventually('node 2 does not lead', () => [1, 3].includes(returned.leaderId ?? 2));
    expect(await say(returned, 'd')).toBe(5);
  },
);
