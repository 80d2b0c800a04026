/**
 * Measures a Raft group of three processes, whose disks and mailboxes are three Postgres servers.
 *
 * - `proposals`: rate and latency of proposals of 112 bytes at the leader, by one client and by many. The baseline is
 *   etcd, if that program is installed. Both get the same gRPC calls, and both write with fsync.
 * - `kills`: the time from SIGKILL of the leader until a new leader has committed a proposal.
 *
 *     npx node dist/bench/consensus.bench.js [proposals] [kills]
 */
import { spawnSync } from 'node:child_process';
import { foundCluster } from '#core/cluster/topology/found.pg.ts';
import { eventually } from '#testing/wait.process.ts';
import {
  chosen,
  finish,
  median,
  quantile,
  rate,
  rounds,
  say,
  show,
  size,
  title,
  whole,
} from './setup/figures.ts';
import { leaderOf, startEtcd, startOurGroup, type Group } from './setup/raft-groups.ts';
import { addresses, clusterName, startBenchServers } from './setup/servers.ts';

const seconds = size('SECONDS', 4);
const kills = size('KILLS', 50);
const keys = 1000;

await using servers = await startBenchServers(3);
await foundCluster({ nodes: addresses(servers.nodes), cluster: clusterName, log: 'wal' });
await using ours = await startOurGroup(servers);

async function propose({ members }: Group, clients: number) {
  const leader = await leaderOf(members);
  const took: number[] = [];
  const beganMs = performance.now();
  const client = async (): Promise<void> => {
    for (let sentMs = performance.now(); sentMs < beganMs + seconds * 1000; sentMs = performance.now()) {
      await leader.put(took.length % keys);
      took.push(performance.now() - sentMs);
    }
  };
  await Promise.all(Array.from({ length: clients }, client));
  return {
    rate: rate(took.length, performance.now() - beganMs),
    p50: quantile(took, 0.5),
    p99: quantile(took, 0.99),
  };
}

async function compareProposals(): Promise<void> {
  title(`proposals to the leader of three, ${seconds} s each`);
  await using etcd = spawnSync('etcd', ['--version']).status === 0 ? await startEtcd(servers.folder) : null;
  if (etcd === null) say('etcd is left out: it is not installed (Debian: apt-get install etcd-server)');
  const groups = new Map([['pgquorum', ours], ...(etcd === null ? [] : [['etcd', etcd] as const])]);
  for (const group of groups.values()) await propose(group, 16); // a warm-up
  for (const clients of [1, 16, 128]) {
    const rates = new Map([...groups.keys()].map((name) => [name, [] as number[]]));
    for (let round = 1; round <= rounds; round += 1)
      for (const [name, group] of groups) {
        const { rate: perSecond, p50, p99 } = await propose(group, clients);
        rates.get(name)!.push(perSecond);
        say(
          `  round ${round}, ${name}: ${whole(perSecond)}/s, p50 ${p50.toFixed(1)} ms, p99 ${p99.toFixed(1)} ms`,
        );
      }
    const value = median(rates.get('pgquorum')!);
    const ratio = value / median(rates.get('etcd') ?? []);
    show({
      name: `${clients} ${clients === 1 ? 'client' : 'clients'}`,
      value: `${whole(value)}/s`,
      ...(etcd === null ? {} : { ratio, against: 'etcd', goal: { text: 'at least 0.5', met: ratio >= 0.5 } }),
    });
  }
}

async function killLeaders(): Promise<void> {
  title(`${kills} kills of the leader, default settings`);
  const took: number[] = [];
  while (took.length < kills) {
    const leader = await leaderOf(ours.members);
    const killedMs = performance.now();
    await leader.kill();
    const next = await leaderOf(ours.members.filter((member) => member !== leader));
    await next.put(0);
    took.push(performance.now() - killedMs);
    await leader.start();
    await eventually('the member takes part again', () => leader.put(0));
  }
  const [p50, p99] = [quantile(took, 0.5), quantile(took, 0.99)];
  show({
    name: 'until a new leader has committed',
    value: `p50 ${whole(p50)}, p99 ${whole(p99)} ms`,
    goal: { text: 'p99 at most 3 s', met: p99 <= 3000 },
  });
}

for (const variant of chosen(['proposals', 'kills']))
  await (variant === 'kills' ? killLeaders() : compareProposals());
finish();
