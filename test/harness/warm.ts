/**
 * A running cluster that the tests of one Jest worker reuse. It is for tests that do not damage a cluster. It has the
 * defaults of `startCluster`: three nodes, a replicator and a gateway.
 *
 *     await using cluster = await warmCluster();
 *
 * Only one test or file uses the cluster at a time, and gets it without collections. Disposing of the cluster drops the
 * collections and the objects that the test has created. If the cluster is not healthy then, the test fails, and the
 * next test gets a new cluster.
 *
 * An idle replicator takes processor time, and its transactions delay the new slots of other clusters. So the files
 * that name `warmCluster` run one after the other, and scripts/jest/environment.mjs ends the cluster after them.
 */
import { TopologyStore } from '#core/topology/control/store.pg.ts';
import { eventually, type WaitOptions } from '#testing/wait.ts';
import { startCluster, type Cluster } from './cluster.ts';

interface Warm {
  readonly cluster: Cluster;
  isTaken: boolean;
  end(): Promise<void>;
}

/** The cluster is kept in `globalThis`, because Jest loads this module again for each test file. */
const worker = globalThis as { pgquorumWarm?: Warm | undefined };

/** `patience` limits how long disposing of the cluster waits for it to become healthy. */
export async function warmCluster(patience?: WaitOptions): Promise<Cluster> {
  const warm = (worker.pgquorumWarm ??= await start());
  if (warm.isTaken) throw new Error('another test has not disposed of the warm cluster');
  warm.isTaken = true;
  return Object.assign(warm.cluster, { [Symbol.asyncDispose]: () => giveBack(warm, patience) });
}

async function start(): Promise<Warm> {
  const cluster = await startCluster();
  const dispose = cluster[Symbol.asyncDispose].bind(cluster);
  const end = (): Promise<void> => {
    worker.pgquorumWarm = undefined;
    return dispose();
  };
  return { cluster, isTaken: false, end };
}

async function giveBack(warm: Warm, patience: WaitOptions | undefined): Promise<void> {
  const { cluster } = warm;
  try {
    await cluster.endUsers();
    for (const { name, isAwake } of [cluster.replicator, ...cluster.gateways])
      if (!isAwake) throw new Error(`the test has stopped ${name} of the warm cluster`);
    await clean(cluster);
    await cluster.healthy(patience);
    warm.isTaken = false;
  } catch (cause) {
    await warm.end();
    throw cause;
  }
}

/** Drops all schemas that a test has created, and all objects in `public` except extensions. */
const dropObjectsSql = `do $$ declare object record; begin
  for object in
    select (pg_identify_object(classid, objid, 0)).* from pg_depend
      where refclassid = 'pg_namespace'::regclass and refobjid = 'public'::regnamespace
        and classid <> 'pg_extension'::regclass
        and (classid, objid) not in (select classid, objid from pg_depend where deptype = 'e')
    union all
    select (pg_identify_object(tableoid, oid, 0)).* from pg_namespace
      where nspname !~ '^(public|pgquorum|information_schema|pg_.*)$'
  loop
    execute format('drop %s if exists %s cascade', replace(object.type, 'composite ', ''), object.identity);
  end loop;
end $$`;

/** Drops all collections with one Raft command, which is much cheaper than one request for each. */
async function clean(cluster: Cluster): Promise<void> {
  await using store = new TopologyStore(cluster.addresses());
  const { index, collections } = await store.read();
  const commands = [...collections.values()]
    .filter(({ live }) => live !== null)
    .map(({ name, revision }) => ({ kind: 'drop-collection', name, revision, epoch: index + 1 }) as const);
  if (commands.length > 0) await store.propose({ kind: 'change-collections', commands });
  await eventually('the collections are dropped', async () => {
    const left = (await cluster.everywhere('select from pgquorum.collection')).flat();
    return left.length === 0 && (await cluster.client().collections.list()).length === 0;
  });
  await cluster.everywhere(dropObjectsSql);
}
