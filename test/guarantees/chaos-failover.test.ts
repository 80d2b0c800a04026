/**
 * pgbench through the SQL port while the writer fails, with clients inside the region that is cut off. The workload
 * has the two laws of docs/guides/failover.md.
 */
import { afterAll, beforeAll, describe, test } from '@jest/globals';
import { changeLogs } from '#testing/change-logs.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { clockFaults, startChaosCluster } from '../harness/chaos.ts';
import { healthHasNoProblem, replicasAreEqual } from '../harness/checkers/cluster.ts';
import type { Cluster } from '../harness/cluster.ts';
import { logsStopped } from '../harness/faults/database.ts';
import { regionCutOff } from '../harness/faults/network.ts';
import { clockSteps, replicatorKilled, serverKilled } from '../harness/faults/processes.ts';
import { Run, type Fault } from '../harness/run.ts';
import { createPortRole, sqlPortEnv, writerPlace } from '../harness/sql-port.ts';
import { createPgbenchTables, pgbenchKinds, pgbenchThroughPort } from '../harness/workloads/port-pgbench.ts';
import { dismissLate } from '../writer/writer.ts';

const timeoutMs = 1_200_000;

describe.each(await changeLogs())('with the log %s', (log) => {
  let cluster: Cluster;
  beforeAll(async () => {
    // All processes share one machine. A busy moment should not start an election.
    const env = { ...sqlPortEnv, PGQUORUM_ELECTION_TIMEOUT_MS: '3000', PGQUORUM_LOST_WRITES_MAX: '0' };
    cluster = await startChaosCluster({ log, spare: 0, gateways: 3, children: 'replicators', env });
    await Promise.all([createPortRole(cluster), createPgbenchTables(cluster)]);
  }, timeoutMs);
  afterAll(() => cluster?.[Symbol.asyncDispose]());

  const outside = (place: number): string[] => pgbenchKinds.toSpliced(place, 1);
  const isWaiting = (place: number) => async (): Promise<boolean> => {
    const { waitsFor } = await cluster.client((place + 1) % 3).cluster.writer();
    return waitsFor?.includes('the last writer') === true;
  };

  /** Injects the faults on the writer. Returns when all clients go on again. */
  async function hit(
    run: Run,
    faults: readonly Fault[],
    meanwhile: (place: number) => Promise<unknown>,
  ): Promise<void> {
    const place = await writerPlace(cluster);
    run.say(`${cluster.nodes[place]!.name} is the writer, and fails`);
    await run.under(faults, place, () => meanwhile(place));
    await cluster.ready();
    await run.goesOn();
  }

  test(
    'with wait, the sums of pgbench are equal on the writer, and on every node that has caught up',
    async () => {
      const run = await Run.start(cluster, [pgbenchThroughPort('wait')]);
      await hit(run, [regionCutOff], (place) =>
        eventually('the next writer waits', isWaiting(place), longWait),
      );
      // The server still answers, so there is nothing to wait for.
      await hit(run, [replicatorKilled], (place) => run.goesOn(outside(place)));
      await run.finish([replicasAreEqual], [healthHasNoProblem]);
    },
    timeoutMs,
  );

  test(
    'with move, health reports all late transactions, and none replaces a commit of a later writer',
    async () => {
      const run = await Run.start(cluster, [pgbenchThroughPort('move')]);
      const clockAhead: Fault = async (target) => {
        const heal = clockFaults.length > 0 ? await clockSteps([3600])(target) : () => undefined;
        await run.goesOn();
        return heal;
      };
      const { 'a commit is made': commitIsMade, 'late commits noted': lateCommitsNoted } = run.faults;
      await hit(run, [clockAhead, logsStopped, commitIsMade!, regionCutOff, lateCommitsNoted!], (place) =>
        run.goesOn(outside(place)),
      );
      await hit(run, [serverKilled], (place) => run.goesOn(outside(place)));
      await run.finish([replicasAreEqual], [() => dismissLate(cluster), healthHasNoProblem]);
    },
    timeoutMs,
  );
});
