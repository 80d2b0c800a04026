/** Faults of the links between programs and nodes. */
import { setTimeout as sleep } from 'node:timers/promises';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { eventually } from '#testing/wait.ts';
import type { Choice } from '../choice.ts';
import type { Cluster } from '../cluster.ts';
import type { Fault, Heal, Run } from '../run.ts';
import { freeze } from './processes.ts';

/**
 * Creates a proxy to each node, for use by one program. Returns the proxies, and the node addresses that lead through
 * them. The proxies end with the cluster.
 */
export async function ownLinks(cluster: Cluster, { hidesClose = false } = {}) {
  const links: FaultProxy[] = [];
  for (const { url } of cluster.members)
    links.push(Object.assign(cluster.outlasting(await FaultProxy.beforeUrl(url)), { hidesClose }));
  return {
    links,
    nodes: cluster.addresses().map((node, at) => ({ ...node, url: links[at]!.through(node.url) })),
  };
}

/** Saves the settings of the links, and returns a function that restores them. */
function remember(links: readonly FaultProxy[]): Heal {
  const before = links.map(({ toServer, toClient }) => [{ ...toServer }, { ...toClient }]);
  return () =>
    links.forEach((link, at) => {
      link.refuse = false;
      Object.assign(link.toServer, before[at]![0]);
      Object.assign(link.toClient, before[at]![1]);
    });
}

function refuse(link: FaultProxy): void {
  link.refuse = true;
  link.reset();
}

/** Makes these links drop all data without an error, until the returned function is called. */
export function partition(links: readonly FaultProxy[]): Heal {
  const restore = remember(links);
  for (const link of links) link.blackHole();
  return () => {
    restore();
    // Reset the connections, because the proxy cannot retransmit the dropped data, as TCP would.
    for (const link of links) link.reset();
  };
}

/** Gateways and brokers are in the order of their regions. */
const regionIndex = (cluster: Cluster, place: number): number =>
  [...new Set(cluster.places.map((other) => cluster.regionOf(other)))].indexOf(cluster.regionOf(place));

/** Takes the gateway of the node's region out of the load balancer. */
function avoidGateway(run: Run, place: number): Heal {
  const gateway = run.cluster.gateways[regionIndex(run.cluster, place)];
  if (gateway !== undefined) run.avoided.add(gateway);
  return () => run.avoided.delete(gateway!);
}

export const regionCutOff: Fault = ({ run, cluster, place }) => {
  const heals = [partition(cluster.regions.linksOf(cluster.regionOf(place))), avoidGateway(run, place)];
  // Brokers connect to each other without proxies. So freeze the broker of this region: to the other brokers, that
  // looks like a partition.
  if (cluster.ownBrokers.length > 1) heals.push(freeze(cluster.ownBrokers[regionIndex(cluster, place)]!));
  return () => heals.map((heal) => heal());
};

/** Each region goes on alone. */
export const allRegionsCutOff: Fault<'cluster'> = ({ cluster }) =>
  partition(cluster.places.flatMap((place) => cluster.regions.linksOf(cluster.regionOf(place))));

/**
 * An asymmetric partition. The programs of this region cannot reach two nodes in other regions, but the programs in
 * those regions still reach the nodes of this region.
 */
export const twoNodesLostOneWay: Fault<'cluster' | 'place' | 'choice'> = ({ cluster, place, choice }) => {
  const region = cluster.regionOf(place);
  const others = cluster.places.filter((otherPlace) => cluster.regionOf(otherPlace) !== region);
  const links = choice
    .some(others, 2)
    .map((otherPlace) => cluster.regions.link(region, cluster.nodes[otherPlace]!.name));
  const restore = remember(links);
  links.forEach(refuse);
  return restore;
};

export const regionsFarApart: Fault<'cluster'> = ({ cluster }) => {
  const restore = remember(
    cluster.places.flatMap((place) => cluster.regions.linksOf(cluster.regionOf(place))),
  );
  cluster.regions.shape({ roundTripMs: 150, jitterMs: 4 });
  return restore;
};

export const connectionsReset: Fault<'cluster' | 'place'> = ({ cluster, place }) => {
  for (const link of cluster.regions.linksOf(cluster.regionOf(place))) link.reset();
  return () => undefined;
};

const afflictions: readonly ((link: FaultProxy, choice: Choice) => unknown)[] = [
  ({ toServer, toClient }) =>
    [toServer, toClient].map((direction) => Object.assign(direction, { delayMs: 150, jitterMs: 150 })),
  ({ toServer, toClient }) => (toServer.bytesPerSecond = toClient.bytesPerSecond = 20_000),
  (link) => link.reset(),
  refuse,
  // Connections are cut in the middle of an answer, or of a commit.
  ({ toClient }, choice) => (toClient.cutWithin = () => choice.chance(2)),
  ({ toServer }) => (toServer.cutWithin = (piece) => piece.includes('commit')),
];

/**
 * Makes the links delay, throttle, cut and refuse connections, in rotation. The fault does not end before each link has
 * had each of these problems.
 */
export function afflict(links: readonly FaultProxy[], choice: Choice): Heal {
  const restore = remember(links);
  let round = 0;
  const timer = setInterval(() => {
    restore();
    round += 1;
    for (const [at, link] of links.entries()) afflictions[(round + at) % afflictions.length]!(link, choice);
  }, 1000).unref();
  return async () => {
    await eventually('each link has had each fault', () => round > afflictions.length);
    clearInterval(timer);
    restore();
  };
}

/** The gateway of the region seldom reaches a majority. So after a few failures, only its loyal clients stay. */
export const linksAfflicted: Fault = async ({ run, cluster, place, choice }) => {
  const heal = afflict(cluster.regions.linksOf(cluster.regionOf(place)), choice.fork('links'));
  await sleep(afflictions.length * 1000);
  const useAgain = avoidGateway(run, place);
  return async () => [await heal(), useAgain()];
};
