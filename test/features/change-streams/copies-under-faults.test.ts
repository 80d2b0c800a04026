/**
 * The checker of the chaos run for consumers, under the two faults that surely keep writes out of all topics. In the
 * chaos run, that is a matter of timing, and a later write of the key may hide it.
 */
import { test } from '@jest/globals';
import { logSlot } from '#core/model/names.ts';
import { eventually } from '#testing/wait.ts';
import { copies } from '../../harness/checkers/copies.ts';
import { startCluster } from '../../harness/cluster.ts';
import { diskDestroyed } from '../../harness/faults/topology.ts';
import { Run, type Fault } from '../../harness/run.ts';
import { describeWithKafka } from '../../support/with-kafka.ts';

const slotLost: Fault = async ({ cluster, place, replicator }) => {
  await cluster.dropSlot(place, logSlot(cluster.name, cluster.numbered[place]!.number));
  return () => replicator.start();
};

describeWithKafka('copies from the stream and from Kafka', () => {
  test.each([
    ['slot', slotLost],
    ['node', diskDestroyed],
  ])('equal their table after a lost %s', async (_, fault) => {
    await using cluster = await startCluster({
      log: 'kafka',
      servers: true,
      replicators: 'each',
      children: 'replicators',
      collections: ['docs'],
    });
    await cluster.ready();
    await cluster.query(0, `insert into docs (id) values ('changed'), ('deleted')`);
    await cluster.converged('docs');
    const run = await Run.start(cluster, [copies(['docs'])]);
    await cluster.replicators[0]!.stop();
    await cluster.query(
      0,
      `update docs set metadata = '{"n": 2}'; delete from docs where id = 'deleted';
       insert into docs (id) values ('new')`,
    );
    // Nothing feeds the topic of n1. A read at `all` finds that the others lack the writes, and delivers them.
    await eventually('n2 has the new row', async () => {
      await cluster.call('POST', '/v1/collections/docs/vectors/get?consistency=all', {
        ids: ['changed', 'deleted', 'new'],
      });
      return (await cluster.query(1, `select from docs where id = 'new'`)).length === 1;
    });
    await run.under([fault], 0);
    await run.finish([]);
  });
});
