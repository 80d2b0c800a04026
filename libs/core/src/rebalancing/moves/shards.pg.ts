/** Implements the interfaces of port.ts for Postgres. */
import { copyReservations } from '../../changelog/index.pg.ts';
import { newestTopology, TopologyStore } from '../../topology/index.pg.ts';
import { PostgresCluster, PostgresEdges } from '../../nodes/index.pg.ts';
import { entryOf, shardMaps } from '../../topology/index.ts';
import { settleIfInDoubt, whileClosed, type Seal } from '../../two-phase/index.pg.ts';
import { listCollections } from '../../tables/catalog.pg.ts';
import { shardOfKeySql } from '../../tables/key-sql.ts';
import { lockEntry } from '../../tables/shard-map.pg.ts';
import { keyText } from '../../model/changes/change.ts';
import type { ShardEntry, ShardMap } from '../../model/shards/entry.ts';
import type { Limiters } from '../../platform/bandwidth/limiter.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { quoteText } from '../../postgres/identifier.ts';
import { Sessions, type Session } from '../../postgres/sessions.pg.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { spreadTimeoutMs } from '../../postgres/timeouts.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import {
  CollectionPass,
  copySetAside,
  NodeCopy,
  recordMissed,
  shardsToClean,
} from '../../replication/index.pg.ts';
import { emptyReport } from '../../replication/index.ts';
import type { ShardCluster, ShardCopier, ShardPlace, ShardReplica, ShardState } from './port.ts';
import type { Logger } from 'pino';
import type { KeptConnections } from '../../postgres/kept-connections.pg.ts';

/**
 * How long to wait for the transactions that write to a shard. The time is short, because new writes queue behind our
 * lock request.
 */
const briefWait = { settings: { lock_timeout: 2000, statement_timeout: 2000 } };

export class PostgresShardReplica extends PostgresEdges implements ShardReplica {
  readonly session: Session<ClusterNode>;

  constructor(session: Session<ClusterNode>) {
    super(session);
    this.session = session;
  }

  async stateOf({ collection, shard }: ShardPlace): Promise<ShardState | null> {
    const { rows } = await this.client.query<ShardState>(
      'select r.role, r.epoch::float8 from pgquorum.shard_role r where r.collection = $1 and r.shard = $2',
      [collection, shard],
    );
    return rows[0] ?? null;
  }

  async stateUnlocked(place: ShardPlace): Promise<ShardState | null | 'busy'> {
    try {
      const here = await transactionWith(this.client, briefWait, () => lockEntry(this.client, place));
      return here && { role: here.role, epoch: here.entry.epoch };
    } catch (cause) {
      if (hasCondition(cause, 'lock_not_available', 'query_canceled')) return 'busy';
      throw cause;
    }
  }

  async leftovers(): Promise<(ShardPlace & { readonly epoch: number })[]> {
    const { client } = this.session;
    const found: ShardEntry[] = [];
    for (const { table, map } of await listCollections(client))
      if (map !== undefined) found.push(...(await shardsToClean(client, table)).map((shard) => map[shard]!));
    return found;
  }

  async recordMissed(missed: Parameters<ShardReplica['recordMissed']>[0]): Promise<void> {
    await recordMissed(this.client, missed);
  }

  /**
   * Whether the node has had transactions recently. The marker of a transaction stays in pgquorum.transaction_marker
   * for many minutes.
   */
  async hasTransactions(): Promise<boolean> {
    return (await this.client.query('select from pgquorum.transaction_marker limit 1')).rows.length > 0;
  }
}

type Own = PostgresShardReplica;
const sessionsOf = (nodes: readonly Own[]): Session<ClusterNode>[] => nodes.map(({ session }) => session);

class PostgresShards extends PostgresCluster<Own> implements ShardCluster<Own> {
  readonly nodes: readonly ClusterNode[];

  constructor(nodes: readonly ClusterNode[], kept?: KeptConnections) {
    super(
      nodes.map(({ address }) => address),
      (session) => new PostgresShardReplica(session),
      kept,
    );
    this.nodes = nodes;
  }

  async reconcile(): Promise<void> {
    await using store = new TopologyStore(this.nodes);
    await store.reconcileNodes();
  }

  withTravel(nodes: readonly Own[], ms: number): number {
    return spreadTimeoutMs(
      sessionsOf(nodes).map(({ node }) => node.address),
      'catchUp',
      ms,
    );
  }

  async settleTransactions(nodes: readonly Own[], collection: string, signal?: AbortSignal): Promise<void> {
    await settleIfInDoubt(sessionsOf(nodes), { collection, on: nodes.map(({ name }) => name), signal });
  }

  withoutTransactions<T>(
    { nodes, place, signal }: { nodes: readonly Own[]; place: ShardPlace; signal: AbortSignal | undefined },
    work: (seal: Seal) => Promise<T>,
  ): Promise<T> {
    return whileClosed(
      { nodes: sessionsOf(nodes), collections: [place.collection], shard: place.shard, signal },
      work,
    );
  }
}

export const shardsOn = (nodes: readonly ClusterNode[], kept?: KeptConnections): ShardCluster =>
  new PostgresShards(nodes, kept);

export interface CopierSettings {
  readonly cluster: string;
  readonly nodes: readonly ClusterNode[];
  readonly logger: Logger;
  readonly signal: AbortSignal;
  readonly keysPerSecond?: number;
  readonly limiters?: Limiters | undefined;
}

/** How long a comparison waits for changes in flight. Keys that still change then are merged in their current state. */
const inFlightMs = 5000;

export function shardCopier(settings: CopierSettings): ShardCopier {
  const nodeOf = (name: string): ClusterNode => settings.nodes.find((node) => node.name === name)!;
  return {
    async *copy({ collection, shard }, { source, target, after }) {
      await using copy = await NodeCopy.open({
        ...settings,
        source: nodeOf(source),
        target: nodeOf(target),
        copied: true,
      });
      for await (const { read, refused, next } of copy.from(
        collection,
        { shard, after },
        { lastShard: shard },
      )) {
        if (refused.length > 0)
          throw new PgquorumError(
            'constraint_violated',
            `${target} refuses ${refused.length} rows of shard ${shard} of ${collection}, the first with key ` +
              `${JSON.stringify(keyText(refused[0]!.key))}: ${refused[0]!.reason}`,
          );
        yield { keys: read, after: next === null ? 'end' : next.after };
      }
    },

    async compare({ collection, shard }, { sources, target }) {
      const report = emptyReport();
      const nodes = [...sources, target].map(nodeOf);
      await using pass = await CollectionPass.open(
        {
          ...settings,
          collection,
          nodes,
          deep: false,
          repair: { kind: 'merge' },
          joining: target,
          catchUpMs: inFlightMs,
          checksMax: 1,
        },
        report,
      );
      const replicas = pass.nodes.some(({ name }) => name === target)
        ? pass.nodes.filter((node) => node.name !== target && node.holds(shard))
        : [];
      const compared = replicas.length;
      if (compared * 2 >= sources.length) {
        await using sessions = new Sessions(nodes, {
          application: 'pgquorum shards',
          answerWithinMs: 60_000,
        });
        for (const { name, table } of replicas) {
          const inShard = `r.collection = ${quoteText(collection)} and ${shardOfKeySql('r.key', table)} = ${shard}`;
          await copyReservations(
            await sessions.on(name),
            await sessions.on(target),
            settings.signal,
            inShard,
          );
        }
        const reached = pass.nodes.map(({ node }) => node);
        await copySetAside({
          ...settings,
          sources: reached,
          targets: [nodeOf(target)],
          except: reached.map(({ number }) => number),
          only: { collection, shard },
        });
        await pass.compare([shard]);
      }
      // Keys that are written all the time were merged in their current state. Their later changes arrive through the
      // change logs.
      return { compared, isEqual: report.differences === report.byOutcome.repaired };
    },
  };
}

/** Returns the shard maps of the newest topology, by collection name. */
export const newestMaps = async (nodes: readonly ClusterNode[]): Promise<Map<string, ShardMap>> =>
  shardMaps(await newestTopology(nodes));

export const newestEntry = async (nodes: readonly ClusterNode[], place: ShardPlace): Promise<ShardEntry> =>
  entryOf(await newestTopology(nodes), place);
