/**
 * The long form of the chaos run, on six nodes in three regions with Kafka: docs/internals/chaos.md. `npm run soak`
 * runs this file for an hour, and then plays one drawn configuration for every three minutes of that time.
 *
 *   PGQUORUM_TEST_SECONDS=<n>        no new fault begins after this time
 *   PGQUORUM_TEST_SEED=<seed>        repeats the choices, but not the timing
 */
import { spawnSync } from 'node:child_process';
import { join } from 'node:path';
import { test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { askedSeconds, isLong } from '#testing/variables.ts';
import {
  actsOf,
  available,
  backupAct,
  finish,
  play,
  startChaosCluster,
  workloads,
  type Tempo,
} from '../harness/chaos.ts';
import { growth } from '../harness/checkers/growth.ts';
import { preferBroker, raisePriority } from '../harness/priority.ts';
import { Run } from '../harness/run.ts';
import { configurationTimeoutMs, playSeed, seedsOf } from '../harness/swarm.ts';

const minutes = (askedSeconds ?? (isLong ? 3600 : 120)) / 60;
const kafka = await kafkaAvailable();
if (kafka.kind === 'unavailable') throw new Error(`the long run needs Kafka: ${kafka.reason}`);
if (spawnSync('adya', ['--version']).status !== 0) throw new Error('the long run needs adya');

const distances = [
  { between: ['eu', 'us'], ms: 70 },
  { between: ['us', 'asia'], ms: 90 },
  { between: ['eu', 'asia'], ms: 150 },
] as const;

const heartbeatMs = 3000;
const env = {
  // Records expire after minutes instead of days. Otherwise an hour could not show that they are deleted.
  PGQUORUM_REQUEST_RETENTION_MS: '600000',
  PGQUORUM_CONFLICTS_KEPT_MS: '600000',
  PGQUORUM_TOMBSTONE_GRACE_MS: '120000',
  PGQUORUM_SNAPSHOT_THRESHOLD: '200',
  // With the default timeouts and two cores, each busy moment would start an election or end a lease.
  PGQUORUM_HEARTBEAT_INTERVAL_MS: String(heartbeatMs),
  PGQUORUM_ELECTION_TIMEOUT_MS: '6000',
  PGQUORUM_FAILURE_TIMEOUT_MS: '15000',
  NODE_OPTIONS: `--expose-gc --import=${JSON.stringify(join(projectRoot, 'test/gateway/starvation/usage.mjs'))}`,
};

const tempo: Tempo = {
  available,
  timesMs: (choice) => [choice.between(2, 45) * 1000, choice.between(20, 120) * 1000],
  spared: 0,
};

test(
  `${minutes} minutes of all workloads under all faults lose nothing, and nothing grows`,
  async () => {
    using priority = raisePriority(process.pid, -15);
    const regions = ['eu', 'us', 'asia', 'eu', 'us', 'asia', 'asia', 'us'];
    await using cluster = await startChaosCluster({
      count: 6,
      spare: 2,
      regions,
      gateways: 3,
      brokers: 'regional',
      shape: (links) => distances.forEach(({ between, ms }) => links.shape({ roundTripMs: ms }, between)),
      env,
      // Compare the replicas often: a tombstone is purged only after three comparisons that no fault has disturbed.
      tuning: { verifyIntervalMs: 240_000 },
    });
    for (const broker of cluster.ownBrokers) preferBroker(broker);
    const run = await Run.start(cluster, [growth(heartbeatMs), ...workloads], { slowdown: 6, purges: true });
    if (priority === null) run.say('the links run without priority: with few cores, requests may time out');
    const endSeconds = run.seconds + minutes * 60;
    await play(run, [backupAct], tempo);
    for (let round = 0; run.seconds < endSeconds; round++)
      for (const act of actsOf(run, round)) {
        const isVisiting = cluster.places.length > run.initialNodes.length;
        if (run.seconds < endSeconds || isVisiting) await play(run, [act], tempo);
      }
    await finish(run);
  },
  (minutes + 120) * 60_000,
);

test.each(seedsOf(Math.ceil(minutes / 3)))(
  'the promises hold in the configuration of seed %i',
  playSeed,
  configurationTimeoutMs,
);
