/**
 * Transactions arrive whole, and in the order of their origin, while replicators and servers are killed. Three nodes
 * are a few milliseconds apart, with jitter. The short form runs two combinations, in which each value occurs.
 * PGQUORUM_TEST_LONG=1 runs all sixteen, with more rounds of kills. PGQUORUM_TEST_ROUNDS sets another number.
 */
import { join } from 'node:path';
import { test } from '@jest/globals';
import { Regions } from '#embedded/regions.ts';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { changeLogs, type LogName } from '#testing/change-logs.ts';
import { foundOn } from '#testing/cluster.pg.ts';
import { withServers, type Servers } from '#testing/servers.pg.ts';
import { Bank, createBank } from './bank/bank.ts';
import { AppProcess } from '../harness/processes.ts';

interface Combination {
  readonly log: LogName;
  readonly writers: 'one node' | 'all nodes';
  readonly hnsw: boolean;
  /** Without these privileges, the foreign key also acts on replicated rows. */
  readonly originPrivileges: boolean;
}

const long = process.env['PGQUORUM_TEST_LONG'] === '1';
const rounds = Number(process.env['PGQUORUM_TEST_ROUNDS'] ?? (long ? 20 : 1));
const logs = await changeLogs();
const short: readonly Combination[] = [
  { log: 'wal', writers: 'all nodes', hnsw: true, originPrivileges: true },
  { log: 'kafka', writers: 'one node', hnsw: false, originPrivileges: false },
];
const all: readonly Combination[] = logs.flatMap((log) =>
  (['one node', 'all nodes'] as const).flatMap((writers) =>
    [false, true].flatMap((hnsw) =>
      [false, true].map((originPrivileges) => ({ log, writers, hnsw, originPrivileges })),
    ),
  ),
);

test.each((long ? all : short).filter(({ log }) => logs.includes(log)))(
  'no snapshot is torn: through $log, written on $writers, HNSW: $hnsw, origin privileges: $originPrivileges',
  async (combination) => {
    const { originPrivileges } = combination;
    await withServers({ count: 3, originPrivileges }, (servers) => run(combination, servers));
  },
);

async function run({ log, writers, hnsw }: Combination, servers: Servers): Promise<void> {
  const name = `bank-${Math.random().toString(36).slice(2, 8)}`;
  await using cluster = await foundOn(servers.nodes, { cluster: name, collections: [], log });
  await createBank(cluster, { hnsw });
  await using regions = await Regions.of(servers.nodes.map(({ name, url, zone }) => ({ name, url, zone })));
  regions.shape({ roundTripMs: 4, jitterMs: 4 });
  const kafka: Record<string, string> =
    log === 'kafka' ? { PGQUORUM_KAFKA_BROKERS: (await sharedKafka()).brokers.join(',') } : {};
  const replicators = servers.nodes.map((node) => {
    const env = {
      PGQUORUM_NODES: JSON.stringify(regions.seenFrom(node.name)),
      PGQUORUM_CLUSTER: name,
      PGQUORUM_REPLICATOR_NODES: node.name,
      // Verification runs all the time. It must not copy the writes of a server that is briefly down.
      PGQUORUM_VERIFY_INTERVAL_MS: '1000',
      ...kafka,
    };
    return new AppProcess('replicator', env, join(servers.folder, `replicator-${node.name}.log`));
  });
  try {
    for (const replicator of replicators) replicator.start();
    const homes = writers === 'one node' ? [0] : [0, 1, 2];
    await using bank = await Bank.open(cluster, { homes, crashes: true });
    await bank.advance(20);
    for (let round = 0; round < rounds; round++) {
      // The first node always writes. So an origin and a target are hit in each round.
      for (const [replicator, server] of [
        [1 + (round % 2), 0],
        [0, 2 - (round % 2)],
      ] as const) {
        await replicators[replicator]!.kill('SIGKILL');
        replicators[replicator]!.start();
        await servers.nodes[server]!.kill9();
        await servers.nodes[server]!.start();
        await bank.advance(20);
      }
    }
    await bank.close();
    for (const replicator of replicators) replicator.checkRunning();
    process.stderr.write(`  bank through ${log}: ${JSON.stringify(bank.counts)}\n`);
  } finally {
    await Promise.all(replicators.map((replicator) => replicator.kill('SIGKILL')));
  }
}
