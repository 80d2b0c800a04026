/**
 * The job `add-replica` makes a database a node while the cluster runs. It first checks the database. Then the
 * initialization of all nodes (membership/startup/initialize.pg.ts) registers the node and creates its slots,
 * collections and edges. From then on, every process finds its address in the topology and uses the node, and the
 * replicator that serves the node copies the data.
 *
 * Each step may be repeated. Until the checkpoint is stored, the registration runs again and finds what already exists.
 * Once the job is cancelled, it can no longer register the node. A node that the job has already registered stays,
 * until an operator removes it.
 */
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import type { JobHandle, JobNode, JobWork } from '../../jobs/job.ts';
import { readJob } from '../../jobs/job-store.pg.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import type { PreflightNeeds } from '../preflight/facts.ts';
import { initCluster } from '../startup/initialize.pg.ts';
import { isSameAddress, nodeNamed, openAddress, type AddReplicaJob } from '../../topology/index.ts';
import { newestTopology, TopologyStore } from '../../topology/index.pg.ts';
import { checkJoinable } from './joinable.pg.ts';
import { schemaChangesResumed, withoutSchemaChanges } from './schema-pause.pg.ts';

const connection = { application: 'pgquorum joining', answerWithinMs: 30_000 };
const pollEveryMs = 500;
/** How long to wait until a replicator serves the new node. Processes poll for new nodes about once a second. */
const servedWithinMs = 30_000;

export const addReplicaWork =
  (needs: PreflightNeeds, pgBin?: string): JobWork<AddReplicaJob> =>
  async (job, { home, nodes }) => {
    const { name, zone, weight, allow, ...added } = job.arguments;
    const known = nodes.filter((node) => node.name !== name);
    const others = known.map(({ address }) => address);
    if (job.isRollback) {
      // Cancel the join by a decision of the cluster. An earlier run may be frozen, or its proposal to add the node may
      // still be on its way.
      await using store = new TopologyStore(known);
      await store.propose({ kind: 'cancel-join', name, attempt: job.id }, added.by);
      return null;
    }
    const url = openAddress(job.secret.url, others);
    const joiner: NodeAddress = { name, zone, weight, url };
    const pause = { joiner: name, nodes: known, signal: job.signal };
    let checkpoint = job.checkpoint;
    if (checkpoint === null) {
      const there = nodeNamed(await newestTopology(known), name);
      const isRegistered = there !== undefined; // by an earlier run of this job
      if (there !== undefined && (there.role === 'witness' || !isSameAddress(there.url!, url)))
        throw new PgquorumError('node_exists', `node ${name}`);
      const found = await withoutSchemaChanges(pause, async () => {
        await checkJoinable({ joiner, nodes: known, needs, allow, pgBin, isRegistered, signal: job.signal });
        return initCluster({
          ...needs,
          nodes: [...others, joiner],
          adding: name,
          added: { ...added, attempt: job.id, check: () => refuseCancelled(home, job) },
        });
      });
      checkpoint = { number: found.find((node) => node.name === name)!.number };
      await job.report({ done: 0, unit: 'keys' }, checkpoint);
    }
    const { number } = checkpoint;
    await withConnection(joiner, connection, (client) => joined(client, { name, number }, job));
    await schemaChangesResumed(pause);
    return { node: name, number };
  };

/**
 * Throws if the job was cancelled. Reads the job's row, because its signal aborts only a moment after a cancellation.
 */
async function refuseCancelled({ address }: JobNode, { id }: JobHandle<AddReplicaJob>): Promise<void> {
  const found = await withConnection(address, connection, (client) => readJob(client, id));
  if (found?.cancelRequested !== false) throw new PgquorumError('job_cancelled', `job ${id}`);
}

async function joined(
  client: pg.Client,
  node: { readonly name: string; readonly number: number },
  job: JobHandle<AddReplicaJob>,
): Promise<void> {
  const untilMs = monotonicMs() + servedWithinMs;
  const most = { done: 0, total: 0 };
  let served = false;
  const hasJoined = async (): Promise<boolean> => {
    const { rows } = await client.query<{ joining: boolean; done: number; total: number; beat: boolean }>(
      `select n.joining_since is not null as joining, coalesce(r.done, 0)::float8 as done,
        coalesce(r.total, 0)::float8 as total,
         exists (select from pgquorum.heartbeat h where h.number = n.number
         and abs(extract(epoch from h.at - n.joining_since)) > 1
         and h.at > clock_timestamp() - interval '30 seconds') as beat
       from pgquorum.node n left join (select sum(copied) as done, sum(total) as total from pgquorum.resync) r on true
       where not exists (select from pgquorum.member m where m.number = $1 and m.retired)`,
      [node.number],
    );
    if (rows[0] === undefined)
      throw new PgquorumError('node_removed', `node ${node.name} was removed while it was joining`);
    const { joining, done, total, beat } = rows[0];
    if (!joining) return true;
    served ||= beat;
    if (!served && monotonicMs() > untilMs)
      throw new PgquorumError(
        'not_ready',
        `no replicator serves node ${node.name}: start one with PGQUORUM_REPLICATOR_NODES=${node.name}, or one ` +
          'that serves all nodes',
      );
    // Keep the highest values, because the sums no longer include edges that have finished their copy.
    most.done = Math.max(most.done, done);
    most.total = Math.max(most.total, total, most.done);
    await job.report({ ...most, unit: 'keys' });
    return false;
  };
  await until(hasJoined, { everyMs: pollEveryMs, signal: job.signal });
}
