/** The logic of the feature. It knows neither Nest nor the settings: the parts pass in what it needs. */
import { defineJob, type JobWork } from '#core/jobs/job.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';

export const countOn = (address: NodeAddress): Promise<number> =>
  withConnection(address, { application: 'pgquorum sample', answerWithinMs: 30_000 }, async (client) => {
    const { rows } = await client.query<{ count: number }>(
      'select count(*)::int from pg_largeobject_metadata',
    );
    return rows[0]!.count;
  });

/** The number of large objects, by the name of the node. */
export type Counts = Readonly<Record<string, number>>;

interface CountJob {
  readonly arguments: Record<string, never>;
  readonly unit: 'nodes';
  readonly checkpoint: Counts;
  readonly result: Counts;
}
export const countJob = defineJob<CountJob>({ kind: 'count-large-objects', unit: 'nodes' });

/** After a crash, the job runs again with its last checkpoint, and skips the nodes that it has counted. */
export const countWork: JobWork<CountJob> = async (job, { nodes }) => {
  const counts = { ...job.checkpoint };
  for (const [at, { name, address }] of nodes.entries()) {
    counts[name] ??= await countOn(address);
    await job.report({ done: at + 1, total: nodes.length, unit: 'nodes' }, counts);
  }
  return counts;
};
