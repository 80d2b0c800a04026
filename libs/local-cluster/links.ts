/**
 * The simulated network between the zones of `pgquorum up`. Each zone is one region. The gateway's API changes the
 * links while the cluster runs.
 */
import { roundTripsOf } from '#core/platform/config/round-trips.ts';
import type { NodeAddress, Settings } from '#core/platform/config/settings.ts';
import { invalid } from '#core/platform/requests/fields.ts';
import type { LinkChange, LinkView } from './channel.ts';
import { FaultProxy } from './fault-proxy.ts';
import type { Listener } from './kafka.ts';
import { Regions } from './regions.ts';

interface Link extends LinkView {
  readonly zones: readonly [string, string];
}

/**
 * The broker is in the first zone. A broker tells its clients where to connect, so each other zone needs a listener of
 * its own, which advertises the port of that zone's proxy on the loopback address.
 */
export interface ZoneListener extends Listener {
  readonly zone: string;
  readonly host: string;
}

export class Links implements AsyncDisposable {
  readonly #regions: Regions<NodeAddress>;
  readonly #listeners: readonly ZoneListener[];
  #links: readonly Link[];

  private constructor(
    regions: Regions<NodeAddress>,
    listeners: readonly ZoneListener[],
    links: readonly Link[],
  ) {
    this.#regions = regions;
    this.#listeners = listeners;
    this.#links = links;
  }

  /** `roundTrips` is the value of PGQUORUM_ROUND_TRIP_MS. */
  static async between(
    nodes: readonly NodeAddress[],
    roundTrips: string,
    listeners: readonly ZoneListener[],
  ): Promise<Links> {
    await using stack = new AsyncDisposableStack();
    const regions = stack.use(await Regions.of(nodes, ({ zone }) => zone));
    for (const { zone, host, port, advertisedPort } of listeners) {
      const proxy = await FaultProxy.before({ host, port }, advertisedPort);
      regions.add({ from: zone, to: 'kafka', toRegion: nodes[0]!.zone, proxy });
    }
    const links = new Links(
      regions,
      listeners,
      roundTripsOf(roundTrips).map(({ between: [one, other], ms }) => ({
        zones: [regions.regionOf(one)!, regions.regionOf(other)!],
        roundTripMs: ms,
        cut: false,
      })),
    );
    links.change({});
    stack.move();
    return links;
  }

  /** The settings with which a process beside this node reaches the servers. A node that was added later has none. */
  seenFrom(node: string): Partial<Pick<Settings, 'nodes' | 'kafkaBrokers'>> {
    const zone = this.#regions.regionOf(node);
    if (zone === undefined) return {};
    const listener = this.#listeners.find((candidate) => candidate.zone === zone);
    return {
      nodes: this.#regions.seenFrom(zone),
      ...(listener && { kafkaBrokers: [`127.0.0.1:${listener.advertisedPort}`] }),
    };
  }

  get all(): readonly LinkView[] {
    return this.#links;
  }

  change({ zones = [], roundTripMs, cut }: LinkChange): void {
    const known = [...new Set(this.#links.flatMap((link) => link.zones))];
    const unknown = zones.find((zone) => !known.includes(zone));
    if (unknown !== undefined) throw invalid(`zones: ${unknown} is not one of the zones ${known.join(', ')}`);
    if (new Set(zones).size < zones.length) throw invalid('zones: a zone has no link to itself');
    this.#links = this.#links.map((link) =>
      zones.every((zone) => link.zones.includes(zone))
        ? this.#apply({ ...link, roundTripMs: roundTripMs ?? link.roundTripMs, cut: cut ?? link.cut })
        : link,
    );
  }

  #apply(link: Link): Link {
    this.#regions.shape({ roundTripMs: link.roundTripMs }, link.zones);
    for (const proxy of this.#regions.linksBetween(link.zones))
      if (link.cut) proxy.blackHole();
      else proxy.reopen();
    return link;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.#regions[Symbol.asyncDispose]();
  }
}
