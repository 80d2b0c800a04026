/**
 * Gives table topics to collections of the other workloads, so it must come after them. Each has a sink that only
 * replaces and deletes rows, and that runs during all faults. In the end, each sink must be equal to its table.
 */
import { Sink, sinkIsEqual } from '../checkers/sink.ts';
import { surely, type Workload } from '../run.ts';

export const tableTopics: Workload = async (run) => {
  const { cluster } = run;
  const brokers = cluster.tableTopicBrokers;
  if (brokers.length === 0) return { steps: {}, pauseMs: 0 };
  const layouts = ['everywhere', 'parts', 'single', 'counted'] as const;
  const collections = ['tally', 'receipt'];
  for (const layout of layouts) collections.push(await run.collection(layout));
  const sinks = await Promise.all(
    collections.map(async (collection, at) => {
      const choice = { format: 'debezium', partitions: 1 + (at % 2) } as const;
      const { topic } = await surely(`${collection} gets a topic`, () =>
        cluster.client().tableTopics.set(collection, choice),
      );
      return cluster.outlasting(await Sink.start(brokers, topic));
    }),
  );
  return {
    steps: {},
    pauseMs: 0,
    check: async () => {
      for (const [at, sink] of sinks.entries()) await sinkIsEqual(cluster, collections[at]!, sink);
      run.say(`  the sinks of ${sinks.length} table topics are equal to their tables`);
    },
  };
};
