/**
 * Puts each node into a region of its own, on one machine and without root. A process of a region reaches its own node
 * directly, and each other node through a link, which is a `FaultProxy`.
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
  /** Each direction takes a random time of up to this much longer. */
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
  readonly proxy: FaultProxy;
}

export class Regions<Node extends Located = Located> implements AsyncDisposable {
  readonly #nodes: readonly Node[];
  readonly #links: Link[] = [];

  private constructor(nodes: readonly Node[]) {
    this.#nodes = nodes;
  }

  /** Each region has the name of its node. The links have no delay until `shape` is called. */
  static async of<Node extends Located>(nodes: readonly Node[]): Promise<Regions<Node>> {
    const regions = new Regions(nodes);
    try {
      for (const { name: from } of nodes)
        for (const { name: to, url } of nodes)
          if (from !== to) regions.#links.push({ from, to, proxy: await FaultProxy.beforeUrl(url) });
    } catch (cause) {
      await regions[Symbol.asyncDispose]();
      throw cause;
    }
    return regions;
  }

  has(region: string): boolean {
    return this.#nodes.some(({ name }) => name === region);
  }

  /** Returns all nodes, with the addresses that a process of this region must use. */
  seenFrom(region: string): Node[] {
    return this.#nodes.map((node) => ({
      ...node,
      url: node.name === region ? node.url : this.link(region, node.name).through(node.url),
    }));
  }

  /** Returns the proxy through which the processes of one region reach the node of another. */
  link(from: string, to: string): FaultProxy {
    const found = this.#links.find((link) => link.from === from && link.to === to);
    if (found === undefined) throw new Error(`there is no link from region ${from} to node ${to}`);
    return found.proxy;
  }

  /** Changes the links between two regions, or all links. It also affects open connections. */
  shape(shape: LinkShape, between?: readonly [string, string]): void {
    const { roundTripMs, jitterMs = 0, bytesPerSecond = Infinity } = shape;
    const proxies =
      between === undefined
        ? this.#links.map(({ proxy }) => proxy)
        : [this.link(between[0], between[1]), this.link(between[1], between[0])];
    for (const faults of proxies.flatMap(({ toServer, toClient }) => [toServer, toClient]))
      Object.assign(faults, { delayMs: roundTripMs / 2, jitterMs, bytesPerSecond });
  }

  /** Turns all links from and to this region into black holes. Its processes still reach their own node. */
  cutOff(region: string): void {
    if (!this.has(region)) throw new Error(`there is no region ${region}`);
    for (const { from, to, proxy } of this.#links) if (from === region || to === region) proxy.blackHole();
  }

  /** Ends all black holes, and keeps the distances. Connections that have lost data stay silent. */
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
