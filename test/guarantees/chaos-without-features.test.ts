/**
 * A short chaos run with the empty list of features (docs/internals/features.md). It shows that the core keeps its
 * promises alone. The other chaos runs have all features, because faults also lie where features meet.
 */
import { expect, test } from '@jest/globals';
import { Registry } from '#core/platform/observability/metrics.ts';
import { features } from '#features/index.ts';
import { loadParts } from '#host/feature.ts';
import { changeLogs } from '#testing/change-logs.ts';
import { loadSettings } from '#testing/settings.ts';
import { finish, play, startChaosCluster, type Act } from '../harness/chaos.ts';
import { gatewayKilled } from '../harness/faults/processes.ts';
import { Run, without, type Checker } from '../harness/run.ts';
import { orderedWrites, versionedWrites } from '../harness/workloads/histories.ts';
import { keys } from '../harness/workloads/keys.ts';
import { repeats } from '../harness/workloads/repeats.ts';
import { metricsAt, metricsPortIn } from '../support/metric-lines.ts';

const workloads = [
  orderedWrites,
  versionedWrites,
  without(keys, 'searches'),
  without(repeats, 'transactions with a key'),
];

const tempo = {
  available: ['writes at quorum', 'writes of leased shards', 'late repeats'],
  availableWithoutBroker: ['writes at one'],
  seconds: 60,
};

const isNeeded = (): boolean => true;
const brokerActs: Act[] = [{ faults: ['broker killed'], isNeeded }];
const acts: Act[] = [
  {
    faults: ['writers handed over', 'gateway killed', 'server killed', 'replicator killed'],
    place: 0,
    isNeeded,
  },
  { faults: ['region cut off'], place: 0 },
  { faults: ['slot dropped', 'connections reset'] },
  { faults: ['server frozen'] },
  { faults: ['node joins', 'replicator killed'], place: 3, isNeeded },
];

const loopsOfFeatures = (await loadParts(features, 'replicator'))
  .flatMap(({ replicatorPart }) => replicatorPart(loadSettings({}), new Registry()).loops ?? [])
  .map(({ name }) => name);

const noFeatureRuns: Checker = async (run) => {
  const { cluster } = run;
  const collection = await run.collection('everywhere');
  for (const at of cluster.gateways.keys()) {
    const search = cluster.client(at).vectors.search(collection, { embedding: [1, 1, 1], k: 1 });
    await expect(search).rejects.toMatchObject({ code: 'route_not_found' });
  }
  expect(loopsOfFeatures).toContain('indexer');
  for (const { log } of cluster.replicators) {
    const metrics = await metricsAt(metricsPortIn(log));
    const loops = [...metrics.matchAll(/^pgquorum_loop_running\{.*?loop="([^ "]+)/gm)].map(
      ([, name]) => name!,
    );
    expect(loops).toContain('heartbeat');
    expect(loops.filter((name) => loopsOfFeatures.includes(name))).toEqual([]);
  }
};

test.each(await changeLogs())(
  'without features, writes under faults lose nothing, and leave all nodes equal, with the log %s',
  async (log) => {
    await using cluster = await startChaosCluster({
      features: [],
      brokers: log === 'kafka' ? 'own' : [],
      // All processes share one machine. A busy moment should not start an election.
      env: { PGQUORUM_ELECTION_TIMEOUT_MS: '3000' },
      replicatorEnv: { PGQUORUM_METRICS_PORT: '0' },
    });
    const run = await Run.start(cluster, workloads);
    run.faults['gateway killed'] = gatewayKilled;
    await noFeatureRuns(run);
    await play(run, log === 'kafka' ? [...brokerActs, ...acts] : acts, tempo);
    // The faults have restarted a gateway and a replicator, and added a replicator.
    await noFeatureRuns(run);
    await finish(run);
  },
);
