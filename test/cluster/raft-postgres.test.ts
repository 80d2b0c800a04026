/** Raft members that keep their state in their nodes' databases, and send each other messages through them. */
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect, jest, test } from '@jest/globals';
import pg from 'pg';
import { RaftNode } from '#core/raft/raft-node.ts';
import type { Envelope } from '#core/raft/core/recovery.ts';
import type { StateMachine } from '#core/raft/ports.ts';
import { lineageSql, PostgresRaftStorage } from '#core/raft/storage.pg.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { query } from '#testing/query.pg.ts';
import { startServers, type TestServer } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { FaultProxy, totalTraffic } from '#local-cluster/fault-proxy.ts';
import { copyFolder, promote } from '../identity/copies.ts';
import { mailboxOn } from '#testing/mailbox.pg.ts';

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

type Address = { readonly url: string };

async function startNode(
  member: number,
  addresses: readonly Address[],
  voters?: readonly number[],
): Promise<RaftNode<Words>> {
  const members = new Map(addresses.map((address, at) => [at + 1, address]));
  const node = new RaftNode({
    id: member,
    stateMachine: new Words(),
    storage: new PostgresRaftStorage(members.get(member)!, member),
    transport: mailboxOn(member, members, 100),
    settings: { snapshotThreshold: 10, requestTimeoutMs: 120_000 },
    ...(voters === undefined ? {} : { voters }),
  });
  await node.start();
  return node;
}

const say = (node: RaftNode<Words>, word: string): Promise<number> => node.propose(Buffer.from(word));

test('members agree through their databases, also without their leader, and start again with everything', async () => {
  await using fresh = await freshNodes({ count: 3 });
  const nodes = await Promise.all([1, 2, 3].map((member) => startNode(member, fresh.nodes, [1, 2, 3])));
  try {
    for (let word = 1; word <= 30; word += 1) expect(await say(nodes[word % 3]!, `w${word}`)).toBe(word);
    const [{ entries }] = (await query<{ entries: number }>(
      fresh.nodes[0]!,
      'select count(*)::int as entries from pgquorum.raft_entry',
    )) as [{ entries: number }];
    expect(entries).toBeLessThan(30);

    const leader = await nodes[0]!.waitForLeader();
    await nodes[leader - 1]!.stop();
    const others = nodes.filter(({ id }) => id !== leader);
    expect(await say(others[0]!, 'without')).toBe(31);
    nodes[leader - 1] = await startNode(leader, fresh.nodes);
    expect(await say(nodes[leader - 1]!, 'again')).toBe(32);
  } finally {
    for (const node of nodes) await node.stop();
  }
});

test('a leader that is cut off answers nothing, and what it was asked is done once when it is back', async () => {
  await using fresh = await freshNodes({ count: 3 });
  await using stack = new AsyncDisposableStack();
  const ids = [1, 2, 3];
  const lines: { readonly ends: readonly number[]; readonly proxy: FaultProxy }[] = [];
  const nodes: RaftNode<Words>[] = [];
  for (const from of ids) {
    const addresses: Address[] = [];
    for (const [at, { url }] of fresh.nodes.entries()) {
      const proxy = stack.use(await FaultProxy.beforeUrl(url));
      if (from !== at + 1) lines.push({ ends: [from, at + 1], proxy });
      addresses.push({ url: proxy.through(url) });
    }
    nodes.push(stack.use(await startNode(from, addresses, ids)));
  }
  await say(nodes[0]!, 'before');
  const leader = nodes[(await nodes[0]!.waitForLeader()) - 1]!;
  const cut = lines.filter(({ ends }) => ends.includes(leader.id)).map(({ proxy }) => proxy);
  for (const proxy of cut) proxy.blackHole();
  const written = say(leader, 'late');
  const read = leader.readIndex().then(() => leader.stateMachine.list.slice(0, 2));
  expect(
    await say(
      nodes.find((node) => node !== leader)!,
      'meanwhile',
    ),
  ).toBe(2);
  expect(leader.stateMachine.list).not.toContain('late');

  for (const proxy of cut) proxy.heal();
  expect(await written).toBe(3);
  expect(await read).toEqual(['before', 'meanwhile']);
  for (const node of nodes) {
    await node.readIndex();
    expect(node.stateMachine.list).toEqual(['before', 'meanwhile', 'late']);
  }
});

test('a far follower answers in place, but only while it runs and reaches the leader', async () => {
  await using fresh = await freshNodes({ count: 2 });
  const first = fresh.nodes[0]!;
  const second = fresh.nodes[1]!;
  await using there = await FaultProxy.beforeUrl(second.url);
  await using back = await FaultProxy.beforeUrl(first.url);
  there.toServer.delayMs = 15;
  const mailbox = (member: number, ...urls: string[]) =>
    mailboxOn(member, new Map(urls.map((url, at) => [at + 1, { url }])), 5);
  const leader = mailbox(1, first.url, there.through(second.url));
  const follower = mailbox(2, back.through(first.url), second.url);
  const envelope = (from: number, kind: 'heartbeat' | 'heartbeat-answer'): Envelope => {
    const ends = { from, to: 3 - from };
    return { ...ends, starts: {}, kind: 'message', message: { ...ends, term: 1, kind, commit: 0, reads: 0 } };
  };
  let heard = 0;
  let answers = 0;
  let isAnswering = true;
  await leader.start(() => answers++);
  await follower.start(() => {
    heard += 1;
    if (isAnswering) follower.send([envelope(2, 'heartbeat-answer')]);
  });
  /** Sends this many heartbeats. Returns how many answers the leader has received meanwhile. */
  const beat = async (times: number): Promise<number> => {
    const before = answers;
    for (const last = heard + times; heard < last;) {
      const had = heard;
      leader.send([envelope(1, 'heartbeat')]);
      await eventually('the follower has the heartbeat', () => heard > had, { everyMs: 20 });
    }
    return answers - before;
  };
  try {
    await eventually('most answers do not travel', async () => {
      back.clearTraffic();
      return (await beat(10)) >= 8 && totalTraffic(back.traffic.values()).roundTrips <= 2;
    });
    isAnswering = false;
    await eventually('no answer is made up', async () => (await beat(4)) === 0);
    isAnswering = true;
    await eventually('it is heard again', async () => (await beat(4)) > 0);
    back.blackHole();
    await eventually('it is no longer heard', async () => (await beat(10)) === 0);
  } finally {
    back.reset();
    await Promise.all([leader.stop(), follower.stop()]);
  }
});

test('without a majority nothing is decided, and the group goes on when one more member is back', async () => {
  await using fresh = await freshNodes({ count: 3 });
  await using stack = new AsyncDisposableStack();
  const nodes = await Promise.all(
    [1, 2, 3].map(async (id) => stack.use(await startNode(id, fresh.nodes, [1, 2, 3]))),
  );
  await say(nodes[0]!, 'before');
  const leader = nodes[(await nodes[0]!.waitForLeader()) - 1]!;
  const others = nodes.filter((node) => node !== leader);
  for (const node of others) await node.stop();
  const written = say(leader, 'alone');
  await eventually('the leader steps down', () => !leader.isLeader);
  expect(leader.stateMachine.list).not.toContain('alone');

  const back = stack.use(await startNode(others[0]!.id, fresh.nodes));
  expect(await written).toBe(2);
  await back.readIndex();
  expect(back.stateMachine.list).toEqual(['before', 'alone']);
});

test('a process that was frozen cannot vote or confirm entries when another one has its member', async () => {
  await using fresh = await freshNodes({ count: 1 });
  const [node] = fresh.nodes;
  const frozen = new PostgresRaftStorage(node!, 1);
  const next = new PostgresRaftStorage(node!, 1);
  try {
    expect(await frozen.open()).toBeUndefined();
    await frozen.write({ hardState: { term: 3, vote: 1, commit: 0 } });
    expect(await next.open()).toMatchObject({ hardState: { term: 3, vote: 1 } });

    const entry = { index: 1, term: 4, kind: 'data', data: Buffer.from('x') } as const;
    const vote = { hardState: { term: 4, vote: 2, commit: 0 }, replaceFrom: 1, entries: [entry] };
    await expect(frozen.write(vote)).rejects.toMatchObject({ code: 'lock_lost' });
    await expect(frozen.write({})).rejects.toMatchObject({ code: 'lock_lost' });
    await next.write({ hardState: { term: 4, vote: 3, commit: 0 } });
    const [stored] = await query(node!, 'select r.term::int, r.vote from pgquorum.raft r');
    expect(stored).toEqual({ term: 4, vote: 3 });
    expect(await query(node!, 'select from pgquorum.raft_entry')).toEqual([]);
  } finally {
    await Promise.all([frozen.close(), next.close()]);
  }
});

test('two processes that send for one member, as during a takeover, cause no error on the server', async () => {
  await using fresh = await freshNodes({ count: 2 });
  const members = new Map(fresh.nodes.map((address, at) => [at + 1, address]));
  const former = mailboxOn(1, members, 100);
  const next = mailboxOn(1, members, 100);
  using errors = jest.spyOn(
    pg.Query.prototype as unknown as { handleError(error: Error): void },
    'handleError',
  );
  const deliver = (mailbox: typeof next, commit: number) =>
    eventually(`heartbeat ${commit} arrives`, async () => {
      const message = { kind: 'heartbeat', commit, reads: 0 };
      mailbox.send([{ from: 1, to: 2, starts: {}, kind: 'message', message } as unknown as Envelope]);
      const sql = `select from pgquorum.raft_message where body::jsonb #>> '{message,commit}' = $1`;
      return (await query(fresh.nodes[1]!, sql, [commit])).length > 0;
    });
  try {
    for (const [commit, mailbox] of [next, former, next].entries()) await deliver(mailbox, commit);
  } finally {
    await Promise.all([former.stop(), next.stop()]);
  }
  expect(errors.mock.calls.map(([error]) => error.message)).toEqual([]);
});

test('after a failover to a standby the member has to ask: the last votes may be missing', async () => {
  await using servers = await startServers({ count: 1 });
  const [server] = servers.nodes as [TestServer];
  const memory = { nonces: [] };
  const before = new PostgresRaftStorage(server, 1, memory);
  await before.open();
  await before.write({ hardState: { term: 3, vote: 1, commit: 0 } });
  await before.close();
  await server.stop();
  writeFileSync(join(server.dataDir, 'standby.signal'), '');
  await server.start();
  await promote(server);

  const after = new PostgresRaftStorage(server, 1);
  expect(await after.open()).toMatchObject({ hardState: { term: 3, vote: 1 }, mayHaveLost: true });
  await after.close();
  expect(await query(server, `select lineage = ${lineageSql} as same from pgquorum.raft`)).toEqual([
    { same: false },
  ]);
  // A process that remembers its last write finds that write in the database, so it knows that nothing was lost. This
  // holds even though another process has opened the storage in between.
  const remembering = new PostgresRaftStorage(server, 1, memory);
  expect(await remembering.open()).toMatchObject({ mayHaveLost: false });
  await remembering.close();
  // A member with a new number has no stored state, so it has no earlier votes to lose.
  const anew = new PostgresRaftStorage(server, 2);
  expect(await anew.open()).toBeUndefined();
  await anew.write({ hardState: { term: 1, vote: undefined, commit: 0 } });
  await anew.close();
});

test('a member whose data folder is put back learns what it has forgotten, and nothing committed is lost', async () => {
  await using servers = await startServers({ count: 1 });
  await using fresh = await freshNodes({ count: 2 });
  const [server] = servers.nodes as [TestServer];
  const backup = join(servers.folder, 'backup');
  const addresses = [server, ...fresh.nodes];
  const nodes = await Promise.all([1, 2, 3].map((member) => startNode(member, addresses, [1, 2, 3])));
  const exchange = async (from: string, to: string): Promise<void> => {
    await nodes[0]!.stop();
    await server.stop();
    await copyFolder(from, to);
    await server.start();
    nodes[0] = await startNode(1, addresses);
    await nodes[0].readIndex();
  };
  try {
    await say(nodes[0]!, 'old');
    await exchange(server.dataDir, backup);
    for (let word = 2; word <= 20; word += 1) expect(await say(nodes[word % 3]!, `w${word}`)).toBe(word);
    const startsSql = `select (r.starts ->> '1')::float8 as start from pgquorum.raft r`;
    const [{ start }] = (await query<{ start: number }>(addresses[1]!, startsSql)) as [{ start: number }];

    await exchange(backup, server.dataDir);
    expect(nodes[0]!.stateMachine.list).toHaveLength(20);
    // The other members have recorded a new start of member 1, so they no longer count its earlier votes and
    // confirmations.
    const [after] = await query<{ start: number }>(addresses[1]!, startsSql);
    expect(after!.start).toBeGreaterThan(start);
    // Member 1 counts for the majority again: with member 3 stopped, no commit is possible without it.
    await nodes[2]!.stop();
    expect(await say(nodes[0]!, 'new')).toBe(21);
  } finally {
    for (const node of nodes) await node.stop();
  }
});
