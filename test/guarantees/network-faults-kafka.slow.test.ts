/** Like network-faults.slow.test.ts, but for connections between replicators and the broker. Only in the long form. */
import { describe, test } from '@jest/globals';
import { freePorts } from '#embedded/ports.ts';
import { startKafka } from '#testing/broker.kafka.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { eventually } from '#testing/wait.ts';
import { foundCluster } from '#core/membership/founding/found.pg.ts';
import { definition } from './failpoints/scene.ts';
import { FaultProxy } from '#embedded/fault-proxy.ts';
import { collection, Network, silenceNoticedMs } from './network-faults/network.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';

const availability = await kafkaAvailable();
if (availability.kind === 'unavailable')
  process.stderr.write(`skipped: links to Kafka (${availability.reason})\n`);
const long = process.env['PGQUORUM_TEST_LONG'] === '1';
const describeWithKafka = long && availability.kind === 'available' ? describe : describe.skip;

describeWithKafka('between replicators and the broker', () => {
  test('nothing is lost or doubled, whatever happens to the links', async () => {
    await using fresh = await freshNodes({ count: 2 });
    const { cluster } = fresh;
    await using network = new Network(fresh.nodes);
    const [port] = await freePorts(1);
    const proxy = await FaultProxy.before({ host: '127.0.0.1', port: port! });
    network.links.push({ name: 'broker', proxy });
    await using _broker = await startKafka({ through: { port: port!, advertisedPort: proxy.port } });
    const nodes = await foundCluster({ nodes: network.nodes, cluster, log: 'kafka' });
    await createCollection({ nodes: network.nodes, name: collection, definition });
    for (const { name } of network.nodes)
      await network.start(name, {
        PGQUORUM_NODES: JSON.stringify(network.nodes),
        PGQUORUM_CLUSTER: cluster,
        PGQUORUM_KAFKA_BROKERS: `127.0.0.1:${proxy.port}`,
      });
    network.write(nodes, null);
    await network.flows('healthy');
    network.count();
    await network.afflict();
    await network.flows('afflicted');
    proxy.blackHole();
    const startedAt = performance.now();
    for (const place of network.replicators.keys())
      await eventually(
        'the metrics tell of edges that stand',
        async () => (await network.stuckEdges(place)) > 0,
        { withinMs: silenceNoticedMs, everyMs: 100 },
      );
    const before = proxy.opened;
    // Connections without an answer are closed, and the new ones get no answer either.
    await eventually('the silence is noticed', () => proxy.opened > before, { withinMs: silenceNoticedMs });
    process.stderr.write(
      `broker: silence noticed within ${Math.round((performance.now() - startedAt) / 1000)} s\n`,
    );
    proxy.heal();
    await network.flows('silent');
    await network.noneLeftOver();
    await network.converged();
  });
});
