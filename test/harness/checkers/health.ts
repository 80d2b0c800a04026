/** Checks that a cluster that health calls healthy can write, and can confirm a commit. */
import { setTimeout as sleep } from 'node:timers/promises';
import { eventually, type WaitOptions } from '#testing/wait.ts';
import type { Cluster } from '../cluster.ts';
import { withUserSession } from './states.ts';

export interface Probes {
  readonly isHealthy: () => Promise<boolean>;
  readonly write: () => Promise<unknown>;
}

/** Health needs time to notice a fault. So only writes that keep failing while it stays healthy are a violation. */
export function healthyCanWrite({ isHealthy, write }: Probes, options?: WaitOptions) {
  const probe = async () => {
    if (!(await isHealthy())) return 'not healthy' as const;
    // A frozen server never answers.
    return Promise.race([write().then(() => 'written' as const), sleep(5000, null, { ref: false })]);
  };
  return eventually('the cluster writes, or health reports a problem', probe, { everyMs: 300, ...options });
}

/** Commits on each of these nodes, and waits until a majority has each commit. */
export const confirmCommits = (cluster: Cluster, places: readonly number[]): Promise<unknown> =>
  Promise.all(
    places.map((place) =>
      withUserSession(cluster.nodes[place]!, async (session) => {
        await session.query('insert into store.notes values (gen_random_uuid())');
        await session.query(`call pgquorum.await_replicas('quorum', 3000)`);
      }),
    ),
  );
