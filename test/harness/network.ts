/** The regions of a test cluster, and its Kafka brokers. */
import { freePorts } from '#local-cluster/ports.ts';
import { Regions } from '#local-cluster/regions.ts';
import { sharedKafka, startKafka, startKafkaCluster, type KafkaBroker } from '#testing/broker.kafka.ts';

/** A node, or the listener of a broker for the clients of one region. */
export interface Endpoint {
  readonly name: string;
  readonly url: string;
  readonly region: string;
}

/**
 * `shared`: the broker that the whole test run shares. `own`: one broker that the test may kill. `regional`: one broker
 * in each region, which the test may kill. A list: the addresses of brokers that the test has started.
 */
export type BrokerChoice = 'shared' | 'own' | 'regional' | readonly string[];

export interface Network {
  readonly regions: Regions<Endpoint> | undefined;
  readonly ownBrokers: readonly KafkaBroker[];
  /** The addresses of the brokers for a program in this region. Empty without Kafka. */
  brokersFor(region?: string): readonly string[];
}

/** Starts the regions and the brokers. Without `nodes` there are no regions. Disposing of `stack` ends them all. */
export async function startNetwork(
  nodes: readonly Endpoint[] | undefined,
  choice: BrokerChoice,
  stack: AsyncDisposableStack,
): Promise<Network> {
  if (choice === 'regional') return startRegionalBrokers(nodes!, stack);
  const regions = nodes && stack.use(await Regions.of(nodes, ({ region }) => region));
  const ownBrokers = choice === 'own' ? [stack.use(await startKafka())] : [];
  const brokers = typeof choice === 'string' ? (ownBrokers[0] ?? (await sharedKafka())).brokers : choice;
  return { regions, ownBrokers, brokersFor: () => brokers };
}

/**
 * Starts one broker in each region. Brokers advertise their addresses to clients. So each broker needs one listener for
 * each region, which advertises the proxy that the clients of that region must use.
 */
async function startRegionalBrokers(
  nodes: readonly Endpoint[],
  stack: AsyncDisposableStack,
): Promise<Network> {
  const names = [...new Set(nodes.map(({ region }) => region))];
  const ports = await freePorts(names.length ** 2);
  const listeners = names.flatMap((region) =>
    names.map((from) => ({ name: `${region} for ${from}`, region, url: `kafka://127.0.0.1:${ports.pop()}` })),
  );
  const regions = stack.use(await Regions.of([...nodes, ...listeners], ({ region }) => region));
  const listener = (region: string, from: string) => {
    const portIn = (list: readonly Endpoint[]): number =>
      Number(new URL(list.find(({ name }) => name === `${region} for ${from}`)!.url).port);
    return { port: portIn(listeners), advertisedPort: portIn(regions.seenFrom(from)) };
  };
  const ownBrokers = await startKafkaCluster(
    names.map((region) => ({
      listeners: Object.fromEntries(names.map((from) => [from.toUpperCase(), listener(region, from)])),
    })),
  );
  for (const broker of ownBrokers) stack.use(broker);
  const brokersFor = (from = names[0]!) =>
    names.map((to) => `127.0.0.1:${listener(to, from).advertisedPort}`);
  return { regions, ownBrokers, brokersFor };
}
