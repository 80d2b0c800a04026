/**
 * Measures leases on three nodes with one replicator process and one gateway.
 *
 * - `acquire`: how often a store acquires and releases in a second, with one caller and with many.
 * - `writes`: single upserts and batches through the gateway: plain, fenced, and into a leased collection of 64 shards.
 *   The three take short turns, because the speed of the machine drifts.
 * - `idle`: the processor time of a process and its sessions while it holds 1,000 leases.
 *
 *     npx node dist/bench/leases.bench.js [acquire] [writes] [idle]
 */
import { randomBytes, randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { PostgresLeaseNetwork } from '#core/cluster/leases/network.pg.ts';
import { LeaseStore, type WriterLease } from '#core/cluster/leases/store.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { query } from '#testing/query.pg.ts';
import { processCpuMs } from './setup/cpu.ts';
import { chosen, finish, median, rate, show, size, title, whole } from './setup/figures.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { dimension } from './setup/rows.ts';
import { addresses, clusterName, startBenchServers } from './setup/servers.ts';
import { index } from './setup/vector-index.ts';

const turns = size('TURNS', 15);
const turnMs = 600;
const idleSeconds = size('SECONDS', 30);

await using servers = await startBenchServers(3);
const nodes = addresses(servers.nodes);
await initCluster({ nodes, cluster: clusterName, log: 'wal' });
await using _replicator = await ReplicatorProcess.start({
  pair: { servers },
  serves: nodes.map(({ name }) => name),
});

const openStore = (): LeaseStore =>
  new LeaseStore(new PostgresLeaseNetwork(clusterName, nodes), { holder: 'bench' });

async function acquired(store: LeaseStore, resource: string): Promise<WriterLease> {
  const outcome = await store.acquire(resource);
  if (outcome.kind === 'held') throw new Error(`${resource} is held`);
  return outcome.lease;
}

/** Returns how often `work` was done in a second. */
async function repeated(
  callers: number,
  ms: number,
  work: (caller: number) => Promise<void>,
): Promise<number> {
  const beganMs = performance.now();
  let done = 0;
  await Promise.all(
    Array.from({ length: callers }, async (_, caller) => {
      for (; performance.now() < beganMs + ms; done += 1) await work(caller);
    }),
  );
  return rate(done, performance.now() - beganMs);
}

async function acquire(): Promise<void> {
  title('acquire and release');
  await using store = openStore();
  const cycle = async (caller: number): Promise<void> => (await acquired(store, `cycle/${caller}`)).release();
  await repeated(4, 3000, cycle);
  for (const callers of [1, 16, 256])
    show({ name: `${callers} callers`, value: `${whole(await repeated(callers, 5000, cycle))} pairs/s` });
}

/** Small floats, so that none is infinite. */
const embedding = (): string => {
  const bytes = randomBytes(4 * dimension);
  for (let at = 3; at < bytes.length; at += 4) bytes[at] = 0x3e;
  return bytes.toString('base64');
};

async function writes(): Promise<void> {
  await using gateway = await GatewayProcess.start(servers);
  await using store = openStore();
  const { resource, epoch } = await acquired(store, 'writes');
  const ways = {
    plain: { writes: 'any', headers: {} },
    fenced: { writes: 'any', headers: { lease: `${resource};${epoch}` } },
    leased: { writes: 'leased', headers: {} },
  };
  const names = Object.keys(ways) as (keyof typeof ways)[];
  for (const name of names) {
    const definition = { dimension, shards: 64, index, writes: ways[name].writes };
    await gateway.send('PUT', `/v1/collections/${name}`, JSON.stringify(definition));
  }
  for (const [level, clients, rows] of [
    ['one', 16, 1],
    ['quorum', 1, 1],
    ['quorum', 16, 1],
    ['quorum', 64, 1],
    ['quorum', 2, 200],
  ] as const) {
    title(`${level}, ${clients} clients, ${rows} rows in a request`);
    const write = async (name: keyof typeof ways): Promise<void> => {
      const vectors = Array.from({ length: rows }, () => ({
        id: randomUUID(),
        embedding: { base64: embedding() },
      }));
      const path = `/v1/collections/${name}/vectors?consistency=${level}`;
      const status = await gateway.send('POST', path, JSON.stringify({ vectors }), ways[name].headers);
      if (status !== 200) throw new Error(`${name}: status ${status}`);
    };
    const rates = { plain: [] as number[], fenced: [] as number[], leased: [] as number[] };
    // The first three turns warm up.
    for (let turn = -3; turn < turns; turn += 1)
      for (const at of names.keys()) {
        const name = names[(at + turn + 3) % names.length]!;
        const perSecond = await repeated(clients, turnMs, () => write(name));
        if (turn >= 0) rates[name].push(rows * perSecond);
      }
    for (const name of names) {
      const ratio = median(rates[name].map((one, turn) => one / rates.plain[turn]!));
      const compared = { ratio, against: 'plain', goal: { text: 'at least 0.95', met: ratio >= 0.95 } };
      show({ name, value: `${whole(median(rates[name]))} rows/s`, ...(name === 'plain' ? {} : compared) });
    }
  }
}

async function idle(): Promise<void> {
  title(`a process that holds leases and does nothing, ${idleSeconds} s`);
  for (const count of [1, 1000]) {
    await using store = openStore();
    await Promise.all(Array.from({ length: count }, (_, at) => acquired(store, `idle/${at}`)));
    await sleep(5000);
    const text = `select pid from pg_stat_activity where application_name = 'pgquorum leases'`;
    const sessions = (
      await Promise.all(servers.nodes.map((node) => query<{ pid: number }>(node, text)))
    ).flat();
    const used = (): number[] => {
      const { user, system } = process.cpuUsage();
      return [(user + system) / 1000, sessions.reduce((sum, { pid }) => sum + processCpuMs(pid), 0)];
    };
    const before = used();
    await sleep(idleSeconds * 1000);
    const [own, server] = used().map((ms, at) => ((ms - before[at]!) / (10 * idleSeconds)).toFixed(2));
    show({ name: `${whole(count)} held, of one core`, value: `${own} %, and ${server} % in the servers` });
  }
}

const variants = { acquire, writes, idle };
for (const variant of chosen(['acquire', 'idle', 'writes'])) await variants[variant]();
finish();
