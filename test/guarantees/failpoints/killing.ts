/** For tests that kill programs at failpoints while users write. */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect } from '@jest/globals';
import { testDefinition } from '#testing/definition.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster, type ClusterOptions } from '../../harness/cluster.ts';
import { Ledger } from '../../harness/checkers/ledger.ts';
import { readFinal } from '../../harness/checkers/states.ts';
import { RandomWriter } from '../../harness/workloads/writer.ts';

export const definition = { ...testDefinition, dimension: 8, shards: 4 };

/** Returns a cluster with one replicator per database. No program runs yet, and the cluster is not initialized. */
export const stoppedCluster = (count: number, options: ClusterOptions = {}): Promise<Cluster> =>
  startCluster({ count, replicators: 'each', children: 'all', started: false, ...options });

interface UserOptions {
  /** Default: false, because a truncate would remove rows that a test needs to reach its failpoints. */
  readonly truncates?: boolean;
  readonly pauseMs?: number;
  /** The audit waits until more writes than this were acknowledged. */
  readonly writesMin?: number;
}

/** Starts users who write on the databases that are nodes now. A ledger has all writes that were acknowledged. */
export function startUsers(cluster: Cluster, collection: string, options: UserOptions = {}) {
  const { truncates = false, pauseMs = 150, writesMin = 20 } = options;
  const ledger = new Ledger();
  const writer = new RandomWriter({
    servers: cluster.members,
    ledger,
    random: Math.random,
    collection,
    keys: 80,
    dimension: definition.dimension,
    truncates,
    gateway: null,
    numbers: new Map(),
  });
  let isWriting = true;
  // The first writes are quicker, because the faults may be over in two seconds.
  const pause = () => sleep(writer.counts.acknowledged > writesMin ? pauseMs : pauseMs / 3);
  const work = async (): Promise<void> => {
    for (; isWriting; await pause()) await writer.one();
  };
  const run = async (): Promise<void> => {
    try {
      await Promise.all([work(), work()]);
    } finally {
      await writer.close();
    }
  };
  const workers = run();
  workers.catch(() => undefined); // `stop` throws the error later
  const stop = async (): Promise<void> => {
    isWriting = false;
    await workers;
  };
  /**
   * Stops the users. Checks that all nodes are the same, and that every acknowledged write is accounted for on each.
   */
  const audit = async (): Promise<void> => {
    const hasEnough = () => writer.counts.acknowledged > writesMin;
    try {
      await eventually(`more than ${writesMin} writes are acknowledged`, hasEnough, longWait);
    } finally {
      await stop();
    }
    await cluster.converged(collection);
    for (const node of cluster.members)
      expect(ledger.audit(await readFinal(node, collection)).slice(0, 10)).toEqual([]);
  };
  return cluster.use({ stop, audit, [Symbol.asyncDispose]: stop });
}
