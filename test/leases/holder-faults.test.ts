/**
 * Three processes wait in the queue for one lease. Its holder increments counters through the gateway and by SQL
 * (holders/holder.ts). In each round the holder, a node or both fail. PGQUORUM_TEST_RUNS sets the number of rounds.
 * In the long form there are 200, and the test also checks how long a takeover takes, which needs an idle
 * machine.
 */
import { spawn, type ChildProcess } from 'node:child_process';
import { once } from 'node:events';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import type { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { query } from '#testing/query.pg.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { askedRuns, isLong } from '#testing/variables.ts';
import { eventually } from '#testing/wait.ts';
import { convergedServers } from '../harness/checkers/states.ts';
import type { Cluster } from '../harness/cluster.ts';
import { ownLinks, partition } from '../harness/faults/network.ts';
import { cleanEnvironment } from '../harness/processes.ts';
import { createCollection, isWhole, startLeaseCluster } from './holders/cluster.ts';
import type { Grant, HolderOptions, Write } from './holders/holder.ts';
import { nowMs, Times } from './holders/times.ts';

/** Nine rounds run each fault once, and `killed` and `reset` twice: one of their takeovers must be immediate. */
const rounds = askedRuns ?? (isLong ? 200 : 9);
/** On a busy machine, the TTL must be long to distinguish an immediate takeover from a takeover after the TTL. */
const ttlMs = isLong ? 2000 : 6000;
const pauseMs = isLong ? 30 : 80;
const resource = 'counting';

let cluster: Cluster;
const holders = new Map<string, Holder>();
const grants: Grant[] = [];
const writes: Write[] = [];
/** Rejects when a holder process exits unexpectedly. */
const broken = Promise.withResolvers<never>();
const takeovers = new Times();
const began: { readonly fault: string; readonly atMs: number }[] = [];

class Holder {
  readonly proxies: readonly FaultProxy[];
  readonly #options: HolderOptions;
  #child!: ChildProcess;

  constructor(options: HolderOptions, proxies: readonly FaultProxy[]) {
    this.#options = options;
    this.proxies = proxies;
  }

  start(): void {
    const program = join(projectRoot, 'test/leases/holders/holder.ts');
    this.#child = spawn(process.execPath, [program, JSON.stringify(this.#options)], {
      env: cleanEnvironment({}),
      stdio: ['ignore', 'ignore', 'inherit', 'ipc'],
    });
    this.#child.on('exit', (code) => {
      if (code !== null) broken.reject(new Error(`${this.#options.holder} ended with code ${code}`));
    });
    this.#child.on('message', (event: Grant | Write) => {
      if (event.kind === 'write') return void writes.push(event);
      grants.push(event);
      // Sends the new epoch to all holders. Sending fails for a holder that was just killed, which does not matter.
      for (const other of holders.values()) other.#child.send(event.epoch, () => undefined);
    });
  }

  signal(signal: 'SIGSTOP' | 'SIGCONT'): void {
    this.#child.kill(signal);
  }

  async kill(): Promise<void> {
    if (this.#child.kill('SIGKILL')) await once(this.#child, 'exit');
  }
}

beforeAll(async () => {
  cluster = await startLeaseCluster();
  await createCollection(cluster, 'counters', { shards: 4 });
  const ids = ['gateway', ...cluster.servers.map(({ name }) => name)];
  const body = { vectors: ids.map((id) => ({ id, embedding: [1, 2], metadata: { count: 0 } })) };
  const path = '/v1/collections/counters';
  expect(
    await cluster.gateway.send('POST', `${path}/vectors?consistency=all&timeoutMs=60000`, { body }),
  ).toMatchObject({ status: 200 });
  const counters = `http://127.0.0.1:${cluster.gateway.gateway.httpPort}${path}`;
  const common = { cluster: cluster.name, resource, ttlMs, pauseMs, nodes: cluster.addresses(), counters };
  for (const holder of ['h1', 'h2', 'h3']) {
    const { nodes, links } = await ownLinks(cluster, { hidesClose: true });
    holders.set(holder, new Holder({ ...common, holder, leaseNodes: nodes }, links));
  }
  for (const holder of holders.values()) holder.start();
});

afterAll(async () => {
  await Promise.all([...holders.values()].map((holder) => holder.kill()));
  await cluster[Symbol.asyncDispose]();
});

interface Fault {
  readonly name: string;
  /** What happens to the holder. A holder that `stays` may still lose its lease on a busy machine. */
  readonly holder: 'dies' | 'goes on' | 'stays';
  /** Starts the fault, and returns a function that ends it. */
  readonly begin: (holder: Holder, node: TestServer) => Promise<() => unknown> | (() => unknown);
}

const killed: Fault = {
  name: 'the holder is killed',
  holder: 'dies',
  begin: async (holder) => {
    await holder.kill();
    return () => holder.start();
  },
};
const reset: Fault = {
  name: 'its connections are reset',
  holder: 'goes on',
  begin: ({ proxies }) => {
    for (const proxy of proxies) proxy.reset();
    return () => undefined;
  },
};
const frozen: Fault = {
  name: 'it is frozen',
  holder: 'goes on',
  begin: (holder) => {
    holder.signal('SIGSTOP');
    return () => holder.signal('SIGCONT');
  },
};
const cutOff: Fault = {
  name: 'it is cut off',
  holder: 'goes on',
  begin: ({ proxies }) => partition(proxies),
};
const faults: readonly Fault[] = [
  killed,
  reset,
  frozen,
  cutOff,
  {
    name: 'a node restarts',
    holder: 'stays',
    begin: async (_, node) => {
      await node.stop();
      return () => node.start();
    },
  },
  {
    name: 'a server and the holder are killed',
    holder: 'dies',
    begin: async (holder, node) => {
      await Promise.all([node.kill9(), holder.kill()]);
      return () => node.start().then(() => holder.start());
    },
  },
  {
    // The node whose replicator is frozen does not learn of the next holder.
    name: 'a replicator is frozen, and the connections are reset',
    holder: 'goes on',
    begin: async (holder, node) => {
      const replicator = cluster.replicators[cluster.servers.indexOf(node)]!;
      replicator.signal('SIGSTOP');
      await reset.begin(holder, node);
      return () => replicator.signal('SIGCONT');
    },
  },
];

const newest = (): Grant => grants.reduce((a, b) => (b.epoch > a.epoch ? b : a));
/** The earliest time at which a holder with a higher epoch learned that it has the lease. */
const supersededAtMs = (epoch: number): number =>
  Math.min(...grants.flatMap((grant) => (grant.epoch > epoch ? grant.atMs : [])));
const acknowledged = (through: string): Write[] =>
  writes.filter((write) => write.through === through && write.outcome === 'acknowledged');
const countsAfter = (atMs: number): Promise<Write> =>
  eventually('the holder counts through the gateway', () =>
    acknowledged('gateway').find(({ epoch, beganMs }) => epoch === newest().epoch && beganMs > atMs),
  );

async function allInLine(): Promise<void> {
  await isWhole(cluster);
  await eventually('one holds the lease, and the others wait', async () => {
    const found = await query(
      cluster.servers[0]!,
      `select from pgquorum.lease where resource = $1 and epoch = $2 and jsonb_array_length(details -> 'waiting') = $3`,
      [resource, newest().epoch, holders.size - 1],
    );
    return found.length === 1;
  });
  await countsAfter(nowMs());
}

async function round(fault: Fault, node: TestServer): Promise<void> {
  await allInLine();
  const old = newest();
  const atMs = nowMs();
  began.push({ fault: fault.name, atMs });
  const mend = await fault.begin(holders.get(old.holder)!, node);
  try {
    if (fault.holder !== 'stays') {
      await eventually('the next holder has the lease', () => newest().epoch > old.epoch);
      takeovers.add(fault.name, supersededAtMs(old.epoch) - atMs);
    }
    await countsAfter(nowMs());
  } finally {
    await mend();
  }
  if (fault.holder !== 'goes on') return;
  for (const through of ['gateway', ...cluster.servers.map(({ name }) => name)])
    await eventually(`the old holder is refused by ${through}`, () =>
      writes.some(
        (write) =>
          write.epoch === old.epoch &&
          write.through === through &&
          write.outcome === 'refused' &&
          write.beganMs > supersededAtMs(old.epoch),
      ),
    );
}

const isLate = ({ epoch, beganMs }: Write): boolean => beganMs > supersededAtMs(epoch);

/** Returns the pairs of acknowledged writes in which the later write, by epoch and time, has no higher count. */
function outOfOrder(through: string): Write[][] {
  const all = acknowledged(through).toSorted((a, b) => a.epoch - b.epoch || a.beganMs - b.beganMs);
  return all.slice(1).flatMap((write, at) => (write.count! > all[at]!.count! ? [] : [[all[at]!, write]]));
}

function printLateSql(): void {
  const late = cluster.servers.flatMap(({ name }) => acknowledged(name)).filter(isLate);
  const lateness = new Times();
  for (const { epoch, beganMs } of late)
    lateness.add(
      began.findLast(({ atMs }) => atMs < beganMs)?.fault ?? 'none',
      beganMs - supersededAtMs(epoch),
    );
  lateness.print('SQL commits of old holders on nodes that lag: the time since the next grant');
}

test(`in ${rounds} rounds of faults, no write of an old holder is acknowledged`, async () => {
  const all = async (): Promise<void> => {
    for (let at = 0; at < rounds; at += 1)
      await round(faults[at % faults.length]!, cluster.servers[at % cluster.servers.length]!);
    await allInLine();
  };
  await Promise.race([all(), broken.promise]);
  await Promise.all([...holders.values()].map((holder) => holder.kill()));
  takeovers.print(`Takeovers with a TTL of ${ttlMs} ms`);
  printLateSql();
  const outcomes = Object.entries(Object.groupBy(writes, ({ outcome }) => outcome));
  process.stderr.write(
    `Writes: ${outcomes.map(([outcome, { length }]) => `${length} ${outcome}`).join(', ')}\n`,
  );

  expect(acknowledged('gateway').filter(isLate)).toEqual([]);
  // A write by SQL checks the lease only on its own node. So an old holder may still commit, but not after that node
  // has learned of a newer epoch.
  for (const { name } of cluster.servers)
    expect(acknowledged(name).filter(({ epoch, known }) => known! > epoch)).toEqual([]);
  await convergedServers(cluster.servers, 'counters');
  const counters = await query<{ id: string; count: number }>(
    cluster.servers[0]!,
    `select id, (metadata ->> 'count')::int as count from counters`,
  );
  expect(counters).toHaveLength(1 + cluster.servers.length);
  for (const { id, count } of counters) {
    expect(outOfOrder(id)).toEqual([]);
    expect(acknowledged(id).filter((write) => write.count! > count)).toEqual([]);
  }
});

test('the next holder follows at once after a crash, and after the TTL when the holder is silent', () => {
  for (const { name } of [killed, reset]) {
    expect(takeovers.percentile(name, 0)).toBeLessThan(ttlMs / 2);
    if (isLong) expect(takeovers.percentile(name, 99)).toBeLessThan(1000);
  }
  for (const { name } of [frozen, cutOff]) {
    // The holder was last heard at most a quarter of the TTL before the fault, so most of the TTL was still left.
    expect(takeovers.percentile(name, 100)).toBeGreaterThan(ttlMs / 2);
    expect(takeovers.percentile(name, 0)).toBeLessThan(2 * ttlMs);
    if (isLong) expect(takeovers.percentile(name, 100)).toBeLessThanOrEqual(ttlMs + 1000);
  }
});
