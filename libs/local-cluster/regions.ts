/**
 * Puts nodes into regions, on one machine and without root. A process reaches the nodes of its own region directly, and
 * each other node through a link, which is a `FaultProxy`.
 *
 *     await using regions = await Regions.of(nodes);
 *     regions.shape({ roundTripMs: 150 });
 *     const addresses = regions.seenFrom('n2'); // for a process beside n2
 *     const { roundTrips } = regions.traffic({ from: 'n2', to: 'n1' });
 */
import { FaultProxy, totalTraffic, type Traffic } from './fault-proxy.ts';

interface Located {
  readonly name: string;
  readonly url: string;
}

export interface LinkShape {
  readonly roundTripMs: number;
  /** A random delay of up to this time is added in each direction. */
  readonly jitterMs?: number;
  /** The limit holds for each link and direction. */
  readonly bytesPerSecond?: number;
}

export interface TrafficFilter {
  /** The region of the client. */
  readonly from?: string;
  /** The node to which the client has connected. */
  readonly to?: string;
  readonly application?: RegExp;
}

interface Link {
  readonly from: string;
  readonly to: string;
  /** The region of the server `to`. */
  readonly toRegion: string;
  readonly proxy: FaultProxy;
}

export class Regions<Node extends Located = Located> implements AsyncDisposable {
  readonly #nodes: readonly Node[];
  /** The region of each node, by its name. */
  readonly #regions: ReadonlyMap<string, string>;
  readonly #links: Link[] = [];

  private constructor(nodes: readonly Node[], regionOf: (node: Node) => string) {
    this.#nodes = nodes;
    this.#regions = new Map(nodes.map((node) => [node.name, regionOf(node)]));
  }

  /**
   * By default each node has a region of its own, named after the node. The links have no delay until `shape` is
   * called.
   */
  static async of<Node extends Located>(
    nodes: readonly Node[],
    regionOf = (node: Node): string => node.name,
  ): Promise<Regions<Node>> {
    const regions = new Regions(nodes, regionOf);
    try {
      for (const from of new Set(nodes.map(regionOf)))
        for (const node of nodes) {
          const link = { from, to: node.name, toRegion: regionOf(node) };
          if (from !== link.toRegion)
            regions.#links.push({ ...link, proxy: await FaultProxy.beforeUrl(node.url) });
        }
    } catch (cause) {
      await regions[Symbol.asyncDispose]();
      throw cause;
    }
    return regions;
  }

  /** Adds a link to a server that is no node, such as a broker. It is shaped and cut like the others. */
  add(link: Link): void {
    this.#links.push(link);
  }

  has(region: string): boolean {
    return [...this.#regions.values()].includes(region);
  }

  regionOf(node: string): string | undefined {
    return this.#regions.get(node);
  }

  /** Returns all nodes, with the addresses that a process of this region must use. */
  seenFrom(region: string): Node[] {
    return this.#nodes.map((node) => ({
      ...node,
      url:
        this.#regions.get(node.name) === region ? node.url : this.link(region, node.name).through(node.url),
    }));
  }

  /** Returns the proxy through which the processes of one region reach the node of another. */
  link(from: string, to: string): FaultProxy {
    const found = this.#links.find((link) => link.from === from && link.to === to);
    if (found === undefined) throw new Error(`there is no link from region ${from} to node ${to}`);
    return found.proxy;
  }

  /** Returns the proxies of all links from and to this region. */
  linksOf(region: string): FaultProxy[] {
    if (!this.has(region)) throw new Error(`there is no region ${region}`);
    return this.#links
      .filter(({ from, toRegion }) => [from, toRegion].includes(region))
      .map(({ proxy }) => proxy);
  }

  /** Returns the proxies of all links between two regions. */
  linksBetween([one, other]: readonly [string, string]): FaultProxy[] {
    return this.linksOf(one).filter((proxy) => this.linksOf(other).includes(proxy));
  }

  /**
   * Sets the delay and bandwidth of the links between two regions, or of all links. Open connections are affected too.
   */
  shape(shape: LinkShape, between?: readonly [string, string]): void {
    const { roundTripMs, jitterMs = 0, bytesPerSecond = Infinity } = shape;
    const proxies =
      between === undefined ? this.#links.map(({ proxy }) => proxy) : this.linksBetween(between);
    for (const faults of proxies.flatMap(({ toServer, toClient }) => [toServer, toClient]))
      Object.assign(faults, { delayMs: roundTripMs / 2, jitterMs, bytesPerSecond });
  }

  /**
   * Turns all links from and to this region into black holes. The processes of the region still reach the nodes inside
   * it.
   */
  cutOff(region: string): void {
    for (const proxy of this.linksOf(region)) proxy.blackHole();
  }

  /** Ends all black holes, and keeps the delays that `shape` has set. Connections that have lost data stay silent. */
  reconnect(): void {
    for (const { proxy } of this.#links) proxy.toServer.swallow = proxy.toClient.swallow = false;
  }

  /** Returns the sum of the traffic between regions since `clearTraffic`. */
  traffic({ from, to, application }: TrafficFilter = {}): Traffic {
    return totalTraffic(
      this.#links
        .filter((link) => (from ?? link.from) === link.from && (to ?? link.to) === link.to)
        .flatMap(({ proxy }) => [...proxy.traffic])
        .filter(([name]) => application?.test(name) ?? true)
        .map(([, traffic]) => traffic),
    );
  }

  /** Returns the bytes on all links since `clearTraffic`, with the headers of TCP and IP, by `application_name`. */
  wireBytes(): Map<string, number> {
    const sums = new Map<string, number>();
    for (const [name, bytes] of this.#links.flatMap(({ proxy }) => [...proxy.wireBytes]))
      sums.set(name, (sums.get(name) ?? 0) + bytes);
    return sums;
  }

  clearTraffic(): void {
    for (const { proxy } of this.#links) proxy.clearTraffic();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.#links.map(({ proxy }) => proxy[Symbol.asyncDispose]()));
  }
}
