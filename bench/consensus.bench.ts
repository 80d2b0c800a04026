/**
 * Measures a Raft group of three processes, whose disks and mailboxes are three Postgres servers.
 *
 * Reports rate and latency of proposals of 112 bytes at the leader, by one client and by many. The baseline is etcd, if
 * that program is installed. Both get the same gRPC calls, and both write with fsync.
 *
 *     npx node dist/bench/consensus.bench.js
 */
import { spawnSync } from 'node:child_process';
import { finish, median, quantile, rate, rounds, say, show, size, title, whole } from './setup/figures.ts';
import { leaderOf, startEtcd, startOurGroup, type Group } from './setup/raft-groups.ts';
import { startBenchServers } from './setup/servers.ts';

const seconds = size('SECONDS', 4);

const keys = 1000;

await using servers = await startBenchServers(3);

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

await compareProposals();
finish();
