/** Helpers that the tests of key types and of partitions share. */
import { expect } from '@jest/globals';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';

/** `cluster` is a function, because this is called before the cluster has started. */
export function checksOf(cluster: () => Cluster) {
  /** Starts a job, and returns its result. */
  async function job(path: string, body: object = {}): Promise<Record<string, unknown>> {
    const answer = await cluster().call<{ job: { id: string } }>('POST', path, body);
    expect(answer).toEqual(expect.objectContaining({ job: expect.anything() }));
    const { state, error, result } = await cluster().finished(answer.job.id, { ...longWait, everyMs: 200 });
    expect({ state, error }).toEqual({ state: 'done' });
    return result!;
  }

  const textsOf = async (node: number, select: string): Promise<string[]> =>
    (await cluster().query<{ line: string }>(node, `select row(t.*)::text as line from (${select}) t`))
      .map(({ line }) => line)
      .toSorted();

  /** Waits until all nodes have the same rows and versions, and a version for exactly those keys that have a row. */
  async function equal(collection: string, table = collection): Promise<string[]> {
    const stateOf = async (node: number) => ({
      rows: await textsOf(node, `select * from ${table}`),
      live: await textsOf(
        node,
        `select origin, counter from pgquorum.version_${collection} where not deleted`,
      ),
    });
    return eventually(`all nodes have the same ${table}`, async () => {
      const states = await Promise.all(cluster().places.map(stateOf));
      expect(states).toEqual(states.map(() => states[0]));
      expect(states[0]!.live).toHaveLength(states[0]!.rows.length);
      return states[0]!.rows;
    });
  }

  async function whileStopped(work: () => Promise<unknown>): Promise<void> {
    await cluster().replicator.stop();
    try {
      await work();
    } finally {
      await cluster().replicator.start();
    }
  }

  const known = (collection: string): Promise<unknown> =>
    eventually(`the gateway knows ${collection}`, async () => {
      const { status } = await cluster().gateway.send('GET', `/v1/collections/${collection}`);
      return status === 200;
    });

  return { job, textsOf, equal, whileStopped, known };
}
