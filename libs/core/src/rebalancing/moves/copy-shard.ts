/**
 * Copies a shard to a node whose role for the shard is `joining`. The copy brings the changes that the node has skipped
 * before it had that role. Then the copy is verified against the replicas of the shard.
 *
 * The rule: the role `joining` is committed before the copy begins, so replication applies all later changes to the
 * node. The changes that it skipped were read from their origins before that commit. So they lie before a barrier (an
 * LSN) that is taken on each origin now. A source may be used only when it has applied everything up to the barriers of
 * all origins, and has no parked changes of the collection.
 *
 * The origins are the replicas of the shard, also the former ones. If an origin cannot be reached, the copy waits until
 * the leader has declared it down. Then the target records that it has missed changes of that origin, and copies them
 * when the origin is back (docs/internals/decisions.md, "Shards"). A node that is lost forever is retired, and then it
 * does not count. A source may lack changes that became dead letters, or that were lost because its triggers did not
 * run. The verification finds such changes, because it merges what any replica has.
 */
import type { KeyTexts } from '../../model/changes/change.ts';
import { everAssigned, type ShardEntry } from '../../model/shards/entry.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import { downNodes } from '../../topology/index.ts';
import { awaitBarriers, barriersOf, lagText, type Lag } from '../../replication/index.ts';
import type { ShardCluster, ShardCopier, ShardReplica } from './port.ts';

export interface ShardCopyOptions {
  readonly shards: ShardCluster;
  readonly copier: ShardCopier;
  /** The entry of the shard map that is in force during the copy. */
  readonly entry: ShardEntry;
  readonly target: string;
  readonly signal: AbortSignal;
}

export interface CopyPlace {
  readonly source: string;
  /**
   * The epoch of the shard's entry during the copy. If the epoch has changed since, the copy starts again, because the
   * target may have deleted the copied rows.
   */
  readonly epoch: number;
  /** Continue after this key. Null: from the beginning. */
  readonly after: KeyTexts | null;
  /** Everything was copied. */
  readonly complete?: true;
  readonly keys: number;
}

const catchUpMs = 60_000;
const verifyPassesMax = 10;

/** The complete replicas that are not lost, the preferred one first. */
export const sourcesOf = ({ shards, entry }: Pick<ShardCopyOptions, 'shards' | 'entry'>): string[] =>
  entry.replicas.filter((name) => shards.nodes.some((node) => node.name === name));

/**
 * Copies from the first source that is usable. `begun` is the position of an earlier run. `onStep` is called with each
 * new position, once all keys before that position are durable on the target.
 */
export async function copyShard(
  options: ShardCopyOptions,
  begun: CopyPlace | null,
  onStep: (place: CopyPlace) => Promise<void>,
): Promise<CopyPlace> {
  const { epoch } = options.entry;
  if (begun?.complete === true && begun.epoch === epoch) return begun;
  const source = await usableSource(options, begun);
  // Start from the beginning if the source or the epoch has changed. A position is valid only for its own source,
  // because another source may have received other changes.
  const from =
    begun?.source === source && begun.epoch === epoch ? begun : { source, epoch, after: null, keys: 0 };
  return { source, epoch, after: null, keys: await copyFrom(options, from, onStep), complete: true };
}

/**
 * For a shard that has no other replica. Copies what the other nodes still have of the shard as former replicas.
 * All nodes must be reachable.
 */
export async function copyLeftovers(options: ShardCopyOptions): Promise<void> {
  const { shards, target, entry } = options;
  for (const { name: source } of shards.nodes)
    if (source !== target) await copyFrom(options, { source, epoch: entry.epoch, after: null, keys: 0 });
}

/** Returns how many keys were copied, including those before `from`. */
async function copyFrom(
  { copier, entry, target }: ShardCopyOptions,
  from: CopyPlace,
  onStep?: (place: CopyPlace) => Promise<void>,
): Promise<number> {
  const { source, epoch } = from;
  let { keys } = from;
  for await (const { after, keys: read } of copier.copy(entry, { source, target, after: from.after })) {
    keys += read;
    failpoint('shard-chunk-copied');
    if (after !== 'end') await onStep?.({ source, epoch, after, keys });
  }
  return keys;
}

async function usableSource(options: ShardCopyOptions, begun: CopyPlace | null): Promise<string> {
  const { shards, entry, target, signal } = options;
  const { collection, shard } = entry;
  const topology = await shards.topology();
  const origins = shards.nodes.filter(({ name }) => name !== target && everAssigned(entry).includes(name));
  await using reached = await shards.reach([target, ...origins.map(({ name }) => name)]);
  const liveOne = (name: string): ShardReplica | undefined =>
    reached.live.find((replica) => replica.name === name);
  for (const { name, number } of origins.filter((origin) => liveOne(origin.name) === undefined)) {
    const joining = liveOne(target);
    if (joining === undefined) throw new PgquorumError('node_unreachable', `node ${target}`);
    if (!downNodes(topology).includes(name))
      throw new PgquorumError('node_unreachable', `node ${name}, whose changes ${target} has skipped`);
    const reason = `a shard was copied to this node while ${name} was down`;
    await joining.recordMissed({ collection, origin: number, reason });
  }
  const barriers = await barriersOf(reached.live.filter(({ name }) => name !== target));
  const away = shards.nodes.flatMap(({ name, number }) => (liveOne(name) === undefined ? number : []));
  const sources = sourcesOf(options).toSorted(
    (a, b) => Number(b === begun?.source) - Number(a === begun?.source),
  );
  let lags: Lag[] = [];
  for (const source of sources.flatMap((name) => liveOne(name) ?? [])) {
    const withinMs = catchUpMs / sources.length;
    lags = await awaitBarriers(barriers, [source], { collections: [collection], away, withinMs, signal });
    if (lags.length === 0) return source.name;
  }
  throw new PgquorumError(
    'not_ready',
    `no replica of shard ${shard} of ${collection} has yet applied all changes that ${target} skipped: ` +
      lags.map(lagText).join(', '),
  );
}

/**
 * Resolves when the target has everything that the reachable replicas have. At least half of the replicas must be
 * reachable: then one of them has each write that a majority has acknowledged.
 */
export async function verifyShard(options: ShardCopyOptions): Promise<void> {
  const { copier, entry, target } = options;
  const sources = sourcesOf(options);
  const which = `shard ${entry.shard} of ${entry.collection}`;
  for (let passes = 0; passes < verifyPassesMax; passes += 1) {
    const { compared, isEqual } = await copier.compare(entry, { sources, target });
    if (compared * 2 < sources.length)
      throw new PgquorumError(
        'replicas_unavailable',
        `the verification of ${which} needs half of its replicas, but only ${compared} of ` +
          `${sources.length} can be reached`,
      );
    if (isEqual) return;
  }
  throw new PgquorumError('not_ready', `${which} still differs between its replicas and ${target}`);
}
