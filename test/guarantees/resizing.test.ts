/** The chaos run while a cluster grows and shrinks: nodes fail and are restored from a backup while shards move. */
import { expect, test } from '@jest/globals';
import { isLong } from '#testing/variables.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { finish } from '../harness/chaos.ts';
import { startCluster } from '../harness/cluster.ts';
import { replicatorKilled, serverKilled } from '../harness/faults/processes.ts';
import { nodeRestored, startJob } from '../harness/faults/topology.ts';
import { Run } from '../harness/run.ts';
import { bank } from '../harness/workloads/bank.ts';
import { keys } from '../harness/workloads/keys.ts';
import { baseBackup } from '../identity/copies.ts';

// All processes share one machine. A busy moment should not start an election.
const env = { PGQUORUM_ELECTION_TIMEOUT_MS: '3000' };

test('no guarantee breaks while nodes join, leave, fail and are restored during moves', async () => {
  await using cluster = await startCluster({
    spare: 3,
    servers: true,
    replicators: 'each',
    children: 'all',
    supervised: true,
    env,
  });
  await cluster.ready();
  const workloads = [keys, bank({ accounts: 'parts', ledger: 'leased', clients: 1 })];
  const run = await Run.start(cluster, workloads, { slowdown: isLong ? 1 : 2 });
  const moving = () =>
    eventually(
      'a shard moves',
      async () =>
        (await cluster.query(0, 'select from pgquorum.shard_map where next is not null')).length > 0,
      longWait,
    );
  const backup = `${cluster.servers[1]!.dataDir}-backup`;
  await baseBackup(cluster.servers[1]!, backup, []);

  const spares = [3, 4, 5];
  const add = spares.map((place) => cluster.address(place));
  const grown = await startJob(run, 'resize', (api) => api.replication.resize({ add }));
  for (const place of spares) {
    await eventually(
      'the node is registered',
      async () => (await cluster.query(place, 'select from pgquorum.node')).length > 0,
      longWait,
    );
    cluster.places = [...cluster.places, place];
    await (cluster.replicators[place] = cluster.program('replicator', { beside: place })).start();
  }
  await moving();
  run.say('n3 is killed while shards move');
  await run.under([serverKilled, replicatorKilled], 2, () => run.goesOn(['writes at quorum']));
  await grown();
  expect((await cluster.topology()).sets.get('3')).toHaveLength(2);
  await run.goesOn();

  const remove = add.map(({ name }) => name);
  const shrink = () => startJob(run, 'resize', (api) => api.replication.resize({ remove }));
  let shrunk = await shrink();
  await moving();
  run.say('n2 is restored while shards move');
  await run.under([nodeRestored(backup)], 1);
  const unfinished = await cluster.everywhere(
    `select from pgquorum.job where kind = 'resize' and state <> 'done'`,
  );
  // The job is gone if it was stored on the restored node.
  if (unfinished.flat().length === 0) shrunk = await shrink();
  await shrunk();
  cluster.places = run.initialNodes;
  for (const replicator of cluster.replicators.splice(3)) await replicator.stop();
  await run.goesOn();
  await finish(run);
}, 1_800_000);
