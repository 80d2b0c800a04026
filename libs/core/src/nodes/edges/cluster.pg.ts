/** Implements port.ts with Postgres. It holds no connection between calls, unless it is given `KeptConnections`. */
import { peerConnection } from '../../tables/shard-map.pg.ts';
import type { EdgeKind } from '../../model/names.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { Sessions, type Session } from '../../postgres/sessions.pg.ts';
import { dropClosedSlots, PostgresLog, reachedOn } from '../../replication/index.pg.ts';
import { TopologyStore } from '../../topology/index.pg.ts';
import type { Command, Topology } from '../../topology/index.ts';
import type { ClusterPort, EdgeReplica, Reach } from './port.ts';
import type { KeptConnections } from '../../postgres/kept-connections.pg.ts';

const openSourcesSql = `select m.name, s.read_kind as kind from pgquorum.source s
  join pgquorum.member m on m.number = s.origin where s.log <> 'capture' and s.state <> 'creating'`;

/**
 * Checks that $1 more slots and WAL senders are free. An edge works without a free replication origin, so only
 * `pgquorum doctor` checks for free replication origins.
 */
const freeSlotsSql = `select format('its %s is %s, and %s are in use', l.setting, current_setting(l.setting), l.used)
    as problem
  from pgquorum.node n, (values ('max_replication_slots', (select count(*) from pg_replication_slots)),
    ('max_wal_senders', (select count(*) from pg_stat_replication))) l(setting, used)
  where n.log = 'wal' and l.used + $1 > current_setting(l.setting)::integer`;

export class PostgresEdges extends PostgresLog implements EdgeReplica {
  async openSources(): Promise<ReadonlyMap<string, EdgeKind>> {
    const { rows } = await this.client.query<{ name: string; kind: EdgeKind }>(openSourcesSql);
    return new Map(rows.map(({ name, kind }) => [name, kind]));
  }

  async lacksSlotsFor(peers: number): Promise<string | null> {
    await dropClosedSlots(this.client);
    return (await this.client.query<{ problem: string }>(freeSlotsSql, [peers])).rows[0]?.problem ?? null;
  }
}

export class PostgresCluster<R extends EdgeReplica> implements ClusterPort<R> {
  readonly #addresses: readonly NodeAddress[];
  readonly #replicaOf: (session: Session<ClusterNode>) => R;
  readonly #kept: KeptConnections | undefined;

  constructor(
    addresses: readonly NodeAddress[],
    replicaOf: (session: Session<ClusterNode>) => R,
    kept?: KeptConnections,
  ) {
    this.#addresses = addresses;
    this.#replicaOf = replicaOf;
    this.#kept = kept;
  }

  async topology(): Promise<Topology> {
    await using store = new TopologyStore(this.#addresses, this.#kept);
    return await store.read();
  }

  async decide(command: Command, by?: string): Promise<Topology> {
    await using store = new TopologyStore(this.#addresses, this.#kept);
    return await store.decide(command, by);
  }

  async reach(names: readonly string[]): Promise<Reach<R>> {
    await using held = new AsyncDisposableStack();
    const addresses = this.#addresses.filter(({ name }) => names.includes(name));
    const kept = this.#kept;
    const lend =
      kept &&
      ((name: string) =>
        kept.lend(
          addresses.find((address) => address.name === name)!,
          peerConnection,
        ));
    const sessions = held.use(new Sessions(addresses, peerConnection, lend));
    const open = await sessions.onLive();
    const live = (await reachedOn(open)).map(this.#replicaOf);
    held.defer(() => open.forEach((session) => sessions.giveBack(session)));
    const reached = held.move();
    return { live, [Symbol.asyncDispose]: () => reached.disposeAsync() };
  }
}

export const edgesOn = (addresses: readonly NodeAddress[]): ClusterPort =>
  new PostgresCluster(addresses, (session) => new PostgresEdges(session));
