/** The chaos run: all workloads at once, under all faults, and then all checkers. See docs/internals/chaos.md. */
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { findFakeClock } from '#testing/fake-clock.ts';
import { pgBin } from '../features/backup/taking.ts';
import {
  healthHasNoProblem,
  nothingIsLeft,
  programsStopInOrder,
  replicasAreEqual,
  slotsHaveReaders,
} from './checkers/cluster.ts';
import { copies } from './checkers/copies.ts';
import type { Choice } from './choice.ts';
import { hasFeature, startCluster, type Cluster, type ClusterOptions } from './cluster.ts';
import { publicationRemade, sessionsEnded, slotDropped } from './faults/database.ts';
import {
  allRegionsCutOff,
  connectionsReset,
  linksAfflicted,
  regionCutOff,
  regionsFarApart,
  twoNodesLostOneWay,
} from './faults/network.ts';
import * as processes from './faults/processes.ts';
import { clusterResized, nodeJoins, nodeLeaves, shardMoves, writersHandedOver } from './faults/topology.ts';
import type { Fault, Run, Workload } from './run.ts';
import { ages } from './workloads/ages.ts';
import { application } from './workloads/application.ts';
import { backups } from './workloads/backups.ts';
import { bank } from './workloads/bank.ts';
import { contended } from './workloads/contended.ts';
import { documents } from './workloads/documents.ts';
import { orderedWrites, versionedWrites } from './workloads/histories.ts';
import { keys } from './workloads/keys.ts';
import { lists } from './workloads/lists.ts';
import { repeats } from './workloads/repeats.ts';
import { searches } from './workloads/searches.ts';
import { shop } from './workloads/shop.ts';
import { tableTopics } from './workloads/table-topics.ts';
import { tallies } from './workloads/tallies.ts';

export const workloads: readonly Workload[] = [
  keys,
  searches,
  ages,
  // No `truncate` here: it would wait for a running backup, and all writers of its table would wait behind it.
  contended({ truncates: false }),
  // Without Kafka, a stream keeps a slot, which `slotDropped` and `slotsHaveReaders` do not expect.
  (run) => copies(run.cluster.brokers.length > 0 ? ['docs', 'legacy'] : [])(run),
  shop,
  orderedWrites,
  versionedWrites,
  repeats,
  bank({ accounts: 'everywhere', ledger: 'everywhere', clients: 3 }),
  bank({ accounts: 'parts', ledger: 'leased', clients: 1 }),
  bank({ accounts: 'leased', ledger: 'parts' }),
  bank({ accounts: 'single', ledger: 'single', level: 'one', clients: 1 }),
  lists({ layouts: ['parts', 'everywhere'] }),
  application,
  tallies,
  documents,
  tableTopics,
  backups,
];

export const finish = (run: Run): Promise<void> =>
  run.finish([healthHasNoProblem, replicasAreEqual], [nothingIsLeft, slotsHaveReaders, programsStopInOrder]);

const fakeClock = findFakeClock();
if ('missing' in fakeClock) process.stderr.write(`skipped: the faults of clocks (${fakeClock.missing})\n`);
export const clockFaults = 'missing' in fakeClock ? [] : ['clock wrong'];
export const clockPlace = 1;

export const faults: Readonly<Record<string, Fault | undefined>> = {
  'server stopped': processes.serverStopped,
  'server killed': processes.serverKilled,
  'server frozen': processes.serverFrozen,
  'clock wrong': processes.clockSteps([-45, -20]),
  'clock ahead': processes.clockSteps([10, 3600]),
  'clock back': processes.clockSteps([-10, -3600]),
  'replicator killed': processes.replicatorKilled,
  'replicator frozen': processes.replicatorFrozen,
  'gateway frozen': processes.gatewayFrozen,
  'coordinator dies': processes.coordinatorDies,
  'broker killed': processes.brokerKilled,
  'broker frozen': processes.brokerFrozen,
  'region cut off': regionCutOff,
  'all regions cut off': allRegionsCutOff,
  'two nodes lost one way': twoNodesLostOneWay,
  'regions 150 ms apart': regionsFarApart,
  'links afflicted': linksAfflicted,
  'connections reset': connectionsReset,
  'sessions ended': sessionsEnded,
  'slot dropped': slotDropped,
  'publication remade': publicationRemade,
  'node joins': nodeJoins,
  'node leaves': nodeLeaves,
  resize: clusterResized,
  'shard moves': shardMoves('single'),
  'searched shard moves': shardMoves('searched'),
  'writers handed over': writersHandedOver,
};

/**
 * A group of faults that are injected together. They hit the node with the index `place`, or by default the next node
 * in rotation.
 */
export interface Act {
  readonly faults: readonly string[];
  readonly place?: number;
  /** Whether the act is also played when the time of the run is over. */
  readonly isNeeded?: () => boolean;
}

export const backupAct: Act = { faults: ['changes parked during a backup'], isNeeded: () => true };

/**
 * Returns the acts of one round: each kind of fault once, in an order that the seed chooses. The first node runs the
 * transactions, so several acts target it. Backups begin near the end, because most acts would trigger a new backup,
 * which takes longer than the act. A removed node cannot return. So each round uses another spare database that joins
 * and leaves, until no spare is left.
 */
export function actsOf({ cluster, choice, initialNodes }: Run, round = 0): Act[] {
  const spare = initialNodes.length + round;
  const withSpare = spare < cluster.nodes.length;
  const acts: Act[] = [
    { faults: ['region cut off', 'reads outlast the bound'], place: 0 },
    { faults: ['server frozen'] },
    {
      faults: [
        'new gateway searches',
        'searched shard moves',
        'gateway frozen',
        'replicator frozen',
        'reads outlast the bound',
      ],
    },
    {
      faults: [...clockFaults, 'sessions ended', 'links afflicted'],
      place: clockPlace,
    },
    { faults: ['regions 150 ms apart', 'migration that adds', 'migration that takes away'] },
    { faults: ['slot dropped', 'shard moves'] },
    { faults: ['publication remade', 'connections reset'] },
    ...(cluster.ownBrokers.length > 0
      ? [{ faults: ['broker killed'], isNeeded: () => true }, { faults: ['broker frozen'] }]
      : []),
  ];
  const restart = { faults: ['server stopped'], place: 0 };
  const visit: Act[] = [
    { faults: ['node joins', 'replicator killed'], place: spare },
    restart,
    {
      faults: ['node leaves', 'sessions ended'],
      place: spare,
      isNeeded: () => cluster.places.includes(spare),
    },
  ];
  const shuffled = choice.some([...acts.map((act) => [act]), withSpare ? visit : [restart]], Infinity).flat();
  const crash = {
    faults: ['writers handed over', 'coordinator dies', 'server killed', 'replicator killed'],
    place: 0,
    isNeeded: () => true,
  };
  return [...shuffled, backupAct, crash];
}

export interface Tempo {
  /** The kinds of work that must still succeed during each act. */
  readonly available: readonly string[];
  /** The same, while the only broker is away. Default: the contended writes. */
  readonly availableWithoutBroker?: readonly string[];
  /** Returns the minimum duration of an act, and of the pause after it. */
  readonly timesMs?: (choice: Choice) => readonly [number, number];
  /** The index of a replicator that is never killed, because a restart would hide a memory leak. */
  readonly spared?: number;
  /** After this time, only the needed acts begin. */
  readonly seconds?: number;
}

export const available = [
  'writes at quorum',
  'writes of leased shards',
  'transfers in everywhere at quorum',
  'late repeats',
];

/**
 * Injects the faults of each act. The faults last until the clients have completed some work despite them. The next act
 * begins when all kinds of work succeed again. So an act takes longer on a slow machine, but tests the same things.
 */
export async function play(run: Run, acts: readonly Act[], tempo: Tempo): Promise<void> {
  const { availableWithoutBroker = ['contended writes'] } = tempo;
  let place = run.choice.of(run.initialNodes);
  const endSeconds = run.seconds + (tempo.seconds ?? Infinity);
  for (const act of acts) {
    if (run.seconds > endSeconds && act.isNeeded?.() !== true) {
      process.stderr.write(
        `left out: the act "${act.faults.join(', ')}" of the chaos run, for lack of time\n`,
      );
      continue;
    }
    // Rotate through the nodes, because a node that fails repeatedly is taken back into use later each time.
    place = act.place ?? (place + 1) % run.initialNodes.length;
    if (place === tempo.spared && act.faults.includes('replicator killed')) place += 1;
    const [lastsMs, pauseMs] = tempo.timesMs?.(run.choice) ?? [0, 0];
    run.say(`${run.cluster.nodes[place]!.name}: ${act.faults.join(', ')}`);
    await run.under(
      act.faults.map((name) => faults[name] ?? run.faults[name]!),
      place,
      async () => {
        // If there is only one broker, its failure stops all replication. Then only writes at ONE can succeed.
        const isStalled = run.cluster.ownBrokers.length === 1 && act.faults[0]!.startsWith('broker');
        await Promise.all([
          run.goesOn(isStalled ? availableWithoutBroker : tempo.available, 2),
          sleep(lastsMs),
        ]);
        run.say('  the clients have gone on');
      },
    );
    run.say('  the faults have ended');
    await Promise.all([run.cluster.ready().then(() => run.goesOn()), sleep(pauseMs)]);
  }
}

/** Starts a cluster with one spare database, on which all faults are possible. */
export async function startChaosCluster(options: ClusterOptions): Promise<Cluster> {
  const target = mkdtempSync(join(tmpdir(), 'pgquorum-backups-'));
  const cluster = await startCluster({
    spare: 1,
    regions: true,
    gateways: 2,
    children: 'all',
    supervised: true,
    originPrivileges: true,
    servers: { settings: { max_connections: '300' } },
    clockLibrary: 'library' in fakeClock ? fakeClock.library : undefined,
    ...options,
    env: {
      ...(hasFeature(options, 'backup') && { PGQUORUM_BACKUP_TARGET: target }),
      PGQUORUM_PG_BIN: pgBin,
      ...options.env,
    },
  });
  cluster.outlasting({ [Symbol.asyncDispose]: () => Promise.resolve(rmSync(target, { recursive: true })) });
  if (options.started === undefined) await cluster.ready();
  return cluster;
}
