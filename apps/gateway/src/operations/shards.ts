/** Reports where the shards of a collection are and what they hold, and moves them. */
import { z } from 'zod';
import type { CollectionRow } from '#core/collections/catalog.pg.ts';
import type { CollectionDirectory } from '#core/data/collections/directory.pg.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { JobView } from '#core/jobs/job.ts';
import { deadlineIn } from '#core/postgres/session.pg.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { integerIn, invalid, parseWith } from '#core/platform/requests/fields.ts';
import { measureShards, type ShardMeasure } from '#core/shards/moves/measure.pg.ts';
import { moveJob, type MoveArguments } from '#core/shards/moves/move-request.ts';
import type { ReadRates } from '#core/shards/moves/read-rates.ts';
import type { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import type { ShardPlacement } from '#core/cluster/topology/shard-placement.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { idChecks } from '#core/data/writes/attached.ts';
import { defaultTimeoutMs } from '#core/data/writes/consistency.ts';
import { checkKey } from '#core/data/writes/item.ts';
import type { JobOperations } from './jobs.ts';
import { sessionTimeoutMs } from '#core/postgres/timeouts.ts';

export interface ShardView {
  readonly id: number;
  /** The first live replica. Null if there is none. */
  readonly primary: string | null;
  readonly replicas: readonly string[];
  /** The future replicas while the shard moves. */
  readonly next?: readonly string[];
  readonly status: 'active' | 'moving' | 'degraded' | 'unavailable';
}

/** Values that could not be counted in time, or by any node, are null. */
export interface MeasuredShardView extends ShardView {
  readonly rows: number | null;
  readonly bytes: number | null;
  readonly writesPerSecond: number | null;
  /** Counts only reads through this gateway. */
  readonly readsPerSecond: number;
}

/** Counting a large collection may take longer. Then the answer comes without these values. */
const measuredWithinMs = 3000;

export const moveRequest = z.strictObject({ from: z.string(), to: z.string() });

export class ShardOperations {
  readonly #nodes: Nodes;
  readonly #placement: ShardPlacement;
  readonly #directory: CollectionDirectory;
  readonly #jobs: JobOperations;
  readonly #reads: ReadRates;

  constructor(parts: {
    nodes: Nodes;
    placement: ShardPlacement;
    directory: CollectionDirectory;
    jobs: JobOperations;
    reads: ReadRates;
  }) {
    this.#nodes = parts.nodes;
    this.#placement = parts.placement;
    this.#directory = parts.directory;
    this.#jobs = parts.jobs;
    this.#reads = parts.reads;
  }

  /** Reads the shard map from all nodes that can be asked. */
  async list(name: string): Promise<MeasuredShardView[]> {
    const collection = await this.#directory.refresh(name, deadlineIn(defaultTimeoutMs));
    const views = Array.from({ length: collection.table.shards }, (_, shard) =>
      this.#view(collection, shard as ShardNumber),
    );
    const measured = await this.#measure(collection, views);
    const nowMs = performance.now();
    return views.map((view) => {
      const { rows = null, bytes = null, writesPerSecond = null } = measured.get(view.id) ?? {};
      const readsPerSecond = this.#reads.perSecond(name, view.id, nowMs);
      return { ...view, rows, bytes, writesPerSecond, readsPerSecond };
    });
  }

  /** Measures each shard on its primary. */
  async #measure(
    { table }: CollectionRow,
    views: readonly ShardView[],
  ): Promise<ReadonlyMap<number, ShardMeasure>> {
    const asked = Map.groupBy(views, ({ primary }) => primary);
    const parts = await Promise.allSettled(
      [...asked].map(async ([primary, held]) => {
        const node = primary === null ? undefined : this.#nodes.byName(primary);
        const shards = held.map(({ id }) => id);
        if (node === undefined) return undefined;
        const deadline = deadlineIn(sessionTimeoutMs(node.address, measuredWithinMs));
        return node.run(deadline, (client) => measureShards(client, table, { shards, nowMs: Date.now() }));
      }),
    );
    return new Map(
      parts.flatMap((part) =>
        part.status === 'fulfilled' ? (part.value ?? []).map((one) => [one.shard, one] as const) : [],
      ),
    );
  }

  async of(
    name: string,
    id: string,
  ): Promise<{ shard: number; primary: string | null; replicas: readonly string[] }> {
    const key = checkKey(id);
    const collection = await this.#directory.get(name, deadlineIn(defaultTimeoutMs));
    idChecks(collection).checkId?.(key);
    const { id: shard, primary, replicas } = this.#view(collection, shardOf(key, collection.table));
    return { shard, primary, replicas };
  }

  /** Reads the shard map from all nodes that can be asked. */
  async replicasOf(name: string, shard: number): Promise<readonly string[]> {
    const collection = await this.#directory.refresh(name, deadlineIn(defaultTimeoutMs));
    integerIn('shard', shard, { min: 0, max: collection.table.shards - 1 });
    return this.#placement.replicasOf(collection, shard as ShardNumber);
  }

  /** Starts a job. The job checks the map again. */
  async move(name: string, shard: string, body: unknown, by: string): Promise<JobView> {
    const { map, table } = await this.#directory.get(name, deadlineIn(defaultTimeoutMs));
    if (!/^(0|[1-9]\d{0,4})$/.test(shard) || Number(shard) >= table.shards)
      throw invalid(`shard: must be a number from 0 to ${table.shards - 1}`);
    const { from, to } = parseWith(moveRequest, body);
    if (map === undefined)
      throw new PgquorumError(
        'invalid_request',
        `every node holds all shards of ${name}, so none can be moved`,
      );
    for (const node of [from, to])
      if (this.#nodes.byName(node) === undefined) throw new PgquorumError('node_not_found', `node ${node}`);
    if (this.#nodes.byName(to)?.isAside === true)
      throw new PgquorumError('membership_busy', `node ${to} is joining or being removed`);
    return this.#jobs.start({
      kind: moveJob,
      arguments: { collection: name, shard: Number(shard), from, to, by } satisfies MoveArguments,
      unit: 'keys',
      takesBack: true,
    });
  }

  #view(collection: CollectionRow, shard: ShardNumber): ShardView {
    const replicas = this.#placement.replicasOf(collection, shard);
    const next = collection.map?.find((entry) => entry.shard === shard)?.next ?? null;
    const live = this.#nodes.inOrder(replicas).filter((node) => node.isUp);
    const status =
      live.length === 0
        ? 'unavailable'
        : next !== null
          ? 'moving'
          : live.length < replicas.length
            ? 'degraded'
            : 'active';
    return {
      id: shard,
      primary: live[0]?.name ?? null,
      replicas,
      ...(next === null ? {} : { next }),
      status,
    };
  }
}
