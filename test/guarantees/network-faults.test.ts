/**
 * Faults of the links that the chaos run does not cover: from a replicator to its own node, and to the broker. A link
 * that drops all packets is never reset here. The programs must notice the silence within a limited time, health must
 * report it meanwhile, and no connection may be left over.
 */
import { readFileSync } from 'node:fs';
import { expect, test } from '@jest/globals';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { freePorts } from '#local-cluster/ports.ts';
import { startKafka } from '#testing/broker.kafka.ts';
import { changeLogs } from '#testing/change-logs.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { healthHasNoProblem, replicasAreEqual } from '../harness/checkers/cluster.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { afflict, ownLinks } from '../harness/faults/network.ts';
import type { Program } from '../harness/program.ts';
import { Run } from '../harness/run.ts';
import { contended } from '../harness/workloads/contended.ts';
import { healthOf, isReplicating } from '../health/health-fixture.ts';
import { metricIn, metricsAt } from '../support/metric-lines.ts';

const lagReadyMaxMs = 4000;
const env = { PGQUORUM_LAG_READY_MAX_MS: String(lagReadyMaxMs) };
/** Twice the time to notice a silent connection, because a busy machine may take longer. */
const noticed = { withinMs: 80_000, everyMs: 1000 };

const portOf = ({ log }: Program): number => Number(/"port":(\d+),"msg":"metrics are served"/.exec(log)![1]);
const waitingLoops = async (replicator: Program): Promise<string[]> =>
  ((await (await fetch(`http://127.0.0.1:${portOf(replicator)}/readyz`)).json()) as { waiting: string[] })
    .waiting;

async function stuckEdges(replicator: Program): Promise<number> {
  const text = await metricsAt(portOf(replicator));
  const codes = ['edge_down', 'edge_starting', 'edge_lagging', 'edge_resync'];
  return codes.reduce((sum, code) => sum + metricIn(text, 'pgquorum_problems', { code })!, 0);
}

/** Starts the programs, each with its own links to the nodes. Returns the links per program, the replicators first. */
async function startPrograms(cluster: Cluster): Promise<FaultProxy[][]> {
  await cluster.initialize();
  const all = [];
  for (const program of [...cluster.replicators, cluster.gateways[1]!]) {
    const { nodes, links } = await ownLinks(cluster);
    await program.start({ PGQUORUM_NODES: JSON.stringify(nodes), PGQUORUM_METRICS_PORT: '0' });
    all.push(links);
  }
  await cluster.gateways[0]!.start();
  return all;
}

async function survives(
  cluster: Cluster,
  links: readonly FaultProxy[],
  silence: () => Promise<void>,
): Promise<void> {
  const run = await Run.start(cluster, [contended({ truncates: true })]);
  const recovers = async (): Promise<void> => {
    await cluster.caughtUp();
    for (const replicator of cluster.replicators)
      await eventually(
        `${replicator.name} works`,
        async () => {
          expect([await waitingLoops(replicator), await stuckEdges(replicator)]).toEqual([[], 0]);
          return true;
        },
        noticed,
      );
    await run.goesOn();
  };
  await recovers();
  const before = links.map(({ open }) => open);
  await afflict(links, run.choice)();
  await recovers();
  await silence();
  for (const link of links) link.heal();
  await recovers();
  // Allow a few more connections than before, because some may be opening at this moment.
  await eventually(
    'no connection is left over',
    () => {
      expect(links.map(({ open }, at) => open - before[at]!).filter((more) => more > 3)).toEqual([]);
      return true;
    },
    longWait,
  );
  for (const { process } of cluster.replicators) {
    const residentKb = Number(/VmRSS:\s+(\d+)/.exec(readFileSync(`/proc/${process.pid}/status`, 'utf8'))![1]);
    expect(residentKb).toBeLessThan(512 * 1024);
  }
  await run.finish([healthHasNoProblem, replicasAreEqual]);
}

const options = {
  count: 2,
  replicators: 'each',
  gateways: 2,
  children: 'replicators',
  started: false,
  env,
} as const;

test('faults of the links to the nodes lose and double nothing, and silence is noticed', async () => {
  await using cluster = await startCluster(options);
  const links = await startPrograms(cluster);
  await survives(cluster, links.flat(), async () => {
    for (const [toFirst] of links) toFirst!.blackHole();
    const areStuck = async (): Promise<boolean> => {
      const { edges } = await cluster.client().replication.lag();
      expect(edges.filter(({ state, ms }) => state === 'active' || (ms ?? 0) <= lagReadyMaxMs)).toEqual([]);
      return !isReplicating(await healthOf(cluster.gateway));
    };
    await eventually('lag and health report it', areStuck, noticed);
    for (const [place, edge] of ['edge n2 n1', 'edge n1 n2'].entries())
      await eventually(
        `${edge} notices it`,
        async () => (await waitingLoops(cluster.replicators[place]!)).includes(edge),
        noticed,
      );
  });
});

const available = (await changeLogs(['wal'])).includes('kafka');
const withKafka = available ? test : test.skip;
withKafka('in the long form, the same holds for the links to the broker', async () => {
  const [port] = await freePorts(1);
  await using link = await FaultProxy.before({ host: '127.0.0.1', port: port! });
  await using _broker = await startKafka({ through: { port: port!, advertisedPort: link.port } });
  await using cluster = await startCluster({ ...options, brokers: [`127.0.0.1:${link.port}`] });
  await startPrograms(cluster);
  await survives(cluster, [link], async () => {
    link.blackHole();
    for (const replicator of cluster.replicators)
      await eventually('the metrics report it', async () => (await stuckEdges(replicator)) > 0, noticed);
    // The programs close connections that get no answer, and open new ones, which get no answer either.
    const before = link.opened;
    await eventually('the silence is noticed', () => link.opened > before, noticed);
  });
});
