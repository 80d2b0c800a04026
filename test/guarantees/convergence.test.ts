/**
 * A small chaos run for cases that the large run does not cover: changes also travel through Kafka, and our role may
 * neither use replication origins nor set session_replication_role. So foreign keys also act on replicated rows.
 */
import { test } from '@jest/globals';
import { changeLogs } from '#testing/change-logs.ts';
import { isLong } from '#testing/variables.ts';
import { finish, play } from '../harness/chaos.ts';
import { startCluster } from '../harness/cluster.ts';
import { Run } from '../harness/run.ts';
import { contended } from '../harness/workloads/contended.ts';
import { shop } from '../harness/workloads/shop.ts';

test.each(await changeLogs())('without privileges, through %s, kills lose nothing', async (log) => {
  await using cluster = await startCluster({
    count: 2,
    major: [16, 18],
    originPrivileges: false,
    servers: true,
    brokers: log === 'kafka' ? 'own' : [],
    replicators: 'each',
    children: 'all',
    // Verification runs all the time. It must not copy the writes of a server that is briefly down.
    tuning: { verifyIntervalMs: 1000 },
  });
  await cluster.ready();
  const run = await Run.start(cluster, [contended({ truncates: true }), shop], {
    slowdown: isLong ? 0.3 : 0.7,
  });
  const faults = [
    'replicator killed',
    'server killed',
    'slot dropped',
    ...(log === 'kafka' ? ['broker killed'] : []),
  ];
  const acts = run.choice.some(faults, Infinity).map((fault) => ({ faults: [fault] }));
  await play(run, acts, { available: ['contended writes', 'transactions by SQL'] });
  await finish(run);
});
