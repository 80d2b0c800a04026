/**
 * Measures the control plane of three nodes with the default settings, each node with a process of its own.
 *
 * - `idle`: its processor time while nothing is decided, in the processes and in their sessions on the servers. The
 *   baseline is a polling client (setup/polling.ts).
 * - `kills`: the time from SIGKILL of the leader's process until another node leads.
 * - `decisions`: how long a process waits for a decision, and how soon the nodes reconcile one by themselves.
 *
 *     npx node dist/bench/control-plane.bench.js [idle] [kills] [decisions]
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { fork, type ChildProcess } from 'node:child_process';
import { once } from 'node:events';
import { threadsCpuMs } from './setup/cpu.ts';
import { chosen, finish, full, quantile, show, size, title, whole } from './setup/figures.ts';
import { pollingPercent } from './setup/polling.ts';
import { addresses, asyncIndex, clusterName, definition, startBenchServers } from './setup/servers.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { TopologyStore } from '#core/topology/control/store.pg.ts';
import { eventually } from '#testing/wait.ts';
import { query } from '#testing/query.pg.ts';
import { ownTable } from '#core/tables/definition.ts';

const seconds = size('SECONDS', 40);
const kills = size('KILLS', full ? 50 : 10);
const small = { ...definition(asyncIndex, 3), shards: 8 };

await using servers = await startBenchServers(3);
const nodes = addresses(servers.nodes);
await initCluster({ nodes, cluster: clusterName, log: 'wal' });

const start = (name: string): ChildProcess =>
  fork(new URL('setup/control-member.js', import.meta.url), {
    env: {
      PGQUORUM_NODES: JSON.stringify(nodes),
      PGQUORUM_CLUSTER: clusterName,
      PGQUORUM_REPLICATOR_NODES: name,
    },
  });
const processes = new Map(nodes.map(({ name }) => [name, start(name)]));

/** Waits until these many members run and follow one of them. */
async function leader(count: number): Promise<string> {
  await using store = new TopologyStore(nodes);
  const agreed = async (): Promise<string | undefined> => {
    const running = (await store.members()).filter(({ isRunning }) => isRunning);
    if (running.length !== count) return undefined;
    return running.find(({ member }) => running.every((peer) => peer.leader === member))?.name;
  };
  return await eventually('there is a leader', agreed, { everyMs: 25 });
}

async function idle(): Promise<void> {
  title(`an idle control plane, ${seconds} s`);
  await leader(3);
  await sleep(40_000); // pools close their unused connections after half a minute
  const sessions = await Promise.all(
    servers.nodes.map((node) =>
      query<{ pid: number }>(
        node,
        `select pid from pg_stat_activity where application_name like 'pgquorum%'`,
      ),
    ),
  );
  const parts = [[...processes.values()].map(({ pid }) => pid!), sessions.flat().map(({ pid }) => pid)];
  const used = (): number[] => parts.map((pids) => pids.reduce((sum, pid) => sum + threadsCpuMs(pid), 0));
  const before = used();
  await sleep(seconds * 1000);
  const [own, server] = used().map((ms, at) => (ms - before[at]!) / (10 * seconds)) as [number, number];
  const polling = await pollingPercent(nodes);
  show({ name: 'a polling client', value: `${polling.toFixed(2)} % of a core` });
  show({
    name: 'of one core',
    value: `${(own + server).toFixed(2)} % (processes ${own.toFixed(2)}, servers ${server.toFixed(2)})`,
    ratio: (own + server) / polling,
    against: 'a polling client',
    limit: { atMost: 2 },
  });
}

const spread = (took: readonly number[]): string =>
  `p50 ${whole(quantile(took, 0.5))}, p99 ${whole(quantile(took, 0.99))}, most ${whole(Math.max(...took))} ms`;

async function killLeaders(): Promise<void> {
  title(`${kills} kills of the leader`);
  const took: number[] = [];
  while (took.length < kills) {
    const name = await leader(3);
    // At any moment between two heartbeats.
    await sleep(Math.random() * 500);
    const killedMs = performance.now();
    processes.get(name)!.kill('SIGKILL');
    await once(processes.get(name)!, 'exit');
    await leader(2);
    took.push(performance.now() - killedMs);
    processes.set(name, start(name));
  }
  show({
    name: 'until the others follow a new leader',
    value: spread(took),
  });
}

async function decisions(): Promise<void> {
  title('200 decisions, one after the other');
  await leader(3);
  await using store = new TopologyStore(nodes);
  const took: number[] = [];
  for (let revision = 0; revision < 200; revision += 1) {
    const beganMs = performance.now();
    await store.propose({ kind: 'set', name: 'bench', revision, value: revision });
    took.push(performance.now() - beganMs);
  }
  show({ name: 'until the proposer knows', value: spread(took) });
  const followed: number[] = [];
  for (let at = 0; at < 20; at += 1) {
    const name = `late_${at}`;
    await sleep(Math.random() * 500);
    const wanted = { table: ownTable(name, small), definition: small, replicas: [] };
    await store.propose({ kind: 'create-collection', name, revision: 0, ...wanted });
    const beganMs = performance.now();
    for (const node of servers.nodes)
      await eventually('it has the table', () => query(node, `select from ${name}`), { everyMs: 10 });
    followed.push(performance.now() - beganMs);
  }
  show({
    name: 'until all nodes have a new table',
    value: spread(followed),
  });
}

const variants = { idle, kills: killLeaders, decisions };
try {
  for (const variant of chosen(['idle', 'kills', 'decisions']))
    await variants[variant as keyof typeof variants]();
} finally {
  for (const child of processes.values()) child.kill();
}
finish();
