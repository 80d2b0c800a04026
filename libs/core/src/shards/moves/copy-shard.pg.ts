/**
 * Copies a shard to a node whose role for the shard is `joining`. These are the changes that the node has skipped
 * before. Then it verifies the copy against the replicas of the shard.
 *
 * The rule: the role of the node was committed before this begins, so its lanes apply everything that comes after that.
 * The changes that they skipped were read from their origins before that commit. So they are before a mark that is
 * taken on each origin now. A source may be used only when it has applied everything up to the marks of all origins,
 * and has no parked changes of the collection.
 *
 * All members are origins. If one cannot be reached, the copy waits until the leader has declared it down. Then the
 * target records that it has missed changes of that origin, and copies them when the origin is back
 * (docs/internals/decisions.md, "Shards"). A node that is lost forever is retired, and then it does not count. A source
 * may lack changes that became dead letters, or that were lost because its triggers did not run. The verification finds
 * these, because it merges what any replica has.
 */
import type { Paces } from '../../platform/bandwidth/pace.ts';
import type { KeyTexts } from '../../model/changes/change.ts';
import { keyText } from '../../model/changes/change.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { settled } from '../../postgres/settled.ts';
import { recordMissed } from '../../replication/apply/parking/parking.pg.ts';
import { readTopology } from '../../cluster/control/tables.pg.ts';
import { downNodes } from '../../cluster/topology/topology.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { waitForCatchUp, markNow, type Reached } from '../../replication/verify/catch-up.pg.ts';
import { CollectionPass } from '../../replication/verify/collection-pass.pg.ts';
import { NodeCopy } from '../../replication/copy/copy.pg.ts';
import { emptyReport } from '../../replication/verify/report.ts';
import type { ShardPlace } from './change.pg.ts';
import { shardConnection } from '../../collections/shard-map.pg.ts';

export interface ShardCopyOptions {
  readonly cluster: string;
  readonly place: ShardPlace;
  /** The epoch of the map's entry under which the shard is copied. */
  readonly epoch: number;
  readonly target: ClusterNode;
  /** The complete replicas, the preferred one first. */
  readonly sources: readonly ClusterNode[];
  /** All members. */
  readonly nodes: readonly ClusterNode[];
  readonly logger: Logger;
  readonly signal: AbortSignal;
  readonly keysPerSecond?: number;
  readonly paces?: Paces | undefined;
  readonly catchUpMs?: number;
}

export interface CopyPlace {
  readonly source: string;
  /**
   * The epoch of the entry under which the shard was copied. Under another epoch, the data on the target may have been
   * deleted in the meantime.
   */
  readonly epoch: number;
  /** Continue after this key. Null: from the beginning. */
  readonly after: KeyTexts | null;
  /** Everything was copied. */
  readonly complete?: true;
  readonly keys: number;
}

const catchUpMsDefault = 60_000;
const verifyPassesMax = 10;
/** After this time, keys that still change are merged in their current state. */
const inFlightMs = 5000;

/**
 * Copies from the first source that is usable. `begun` is the position of an earlier run. `onStep` gets each position
 * when everything before it is durable on the target.
 */
export async function copyShard(
  options: ShardCopyOptions,
  begun: CopyPlace | null,
  onStep: (place: CopyPlace) => Promise<void>,
): Promise<CopyPlace> {
  if (begun?.complete === true && begun.epoch === options.epoch) return begun;
  const source = await usableSource(options, begun);
  const { epoch } = options;
  // The position of one source is not valid for another one, because other changes may have arrived there. So start
  // from the beginning.
  const from =
    begun?.source === source.name && begun.epoch === epoch
      ? begun
      : { source: source.name, epoch, after: null, keys: 0 };
  const keys = await copyFrom(options, { source, from, onStep });
  return { source: source.name, epoch, after: null, keys, complete: true };
}

/**
 * For a shard that has no other replica. Copies what the other nodes still have of the shard: as former replicas, or
 * because users have written it there. All nodes must be reachable.
 */
export async function copyLeftovers(options: ShardCopyOptions): Promise<void> {
  const { nodes, target, epoch } = options;
  for (const source of nodes)
    if (source.number !== target.number)
      await copyFrom(options, {
        source,
        from: { source: source.name, epoch, after: null, keys: 0 },
        onStep: () => Promise.resolve(),
      });
}

interface Copying {
  readonly source: ClusterNode;
  readonly from: CopyPlace;
  readonly onStep: (place: CopyPlace) => Promise<void>;
}

/** Returns how many keys were copied, including those before `from`. */
async function copyFrom(options: ShardCopyOptions, { source, from, onStep }: Copying): Promise<number> {
  const { place, epoch, target } = options;
  const { collection, shard } = place;
  let { keys } = from;
  await using copy = await NodeCopy.open({ ...options, source, copied: true });
  for await (const { read, refused, next } of copy.from(collection, { shard, after: from.after }, shard)) {
    if (refused.length > 0)
      throw new PgquorumError(
        'constraint_violated',
        `${target.name} refuses ${refused.length} rows of shard ${shard} of ${collection}, the first with key ` +
          `${JSON.stringify(keyText(refused[0]!.key))}: ${refused[0]!.reason}`,
      );
    keys += read;
    failpoint('shard-chunk-copied');
    if (next !== null) await onStep({ source: source.name, epoch, after: next.after, keys });
  }
  return keys;
}

async function usableSource(options: ShardCopyOptions, begun: CopyPlace | null): Promise<ClusterNode> {
  const { place, target, sources, nodes, signal, catchUpMs = catchUpMsDefault } = options;
  await using sessions = new Sessions(nodes, shardConnection);
  const { opened, away } = await reachOrigins(options, sessions);
  const marks = await markNow(opened);
  const preferred = sources.toSorted(
    (a, b) => Number(b.name === begun?.source) - Number(a.name === begun?.source),
  );
  let behind: [string, string][] = [];
  for (const source of preferred) {
    const reached = opened.find(({ node }) => node.number === source.number);
    if (reached === undefined) continue;
    behind = await waitForCatchUp(marks, [reached], {
      collection: place.collection,
      away,
      withinMs: catchUpMs / preferred.length,
      signal,
    });
    if (behind.length === 0) return source;
  }
  throw new PgquorumError(
    'not_ready',
    `no replica of shard ${place.shard} of ${place.collection} has yet applied all changes that ` +
      `${target.name} skipped: ${behind.map(([origin, at]) => `${origin} -> ${at}`).join(', ')}`,
  );
}

/** `away` has the numbers of the origins that are down. The target has then recorded that it misses their changes. */
async function reachOrigins(
  { place, target, nodes }: ShardCopyOptions,
  sessions: Sessions<ClusterNode>,
): Promise<{ opened: Reached[]; away: number[] }> {
  const origins = nodes.filter(({ number }) => number !== target.number);
  const clients = await settled(origins.map(({ name }) => sessions.onIfUp(name)));
  const opened = origins.flatMap((node, at) => (clients[at] ? [{ node, client: clients[at] }] : []));
  const away = origins.filter((_, at) => clients[at] === null);
  if (away.length === 0) return { opened, away: [] };
  const client = await sessions.on(target.name);
  const down = downNodes(await readTopology(client));
  const awaited = away.find(({ name }) => !down.includes(name));
  if (awaited !== undefined)
    throw new PgquorumError(
      'node_unreachable',
      `node ${awaited.name}, whose changes ${target.name} has skipped`,
    );
  for (const { name, number } of away) {
    const reason = `a shard was copied to this node while ${name} was down`;
    await recordMissed(client, { collection: place.collection, origin: number, reason });
  }
  return { opened, away: away.map(({ number }) => number) };
}

/**
 * Resolves when the target has everything that the reachable replicas have. At least half of the replicas must be
 * reachable: then one of them has each write that a majority has acknowledged.
 */
export async function verifyShard(options: ShardCopyOptions): Promise<void> {
  const { cluster, place, target, sources, paces, logger, signal } = options;
  for (let passes = 1; ; passes += 1) {
    const report = emptyReport();
    await using pass = await CollectionPass.open(
      {
        cluster,
        collection: place.collection,
        deep: false,
        repair: { kind: 'merge' },
        nodes: [...sources, target],
        joining: target.name,
        catchUpMs: inFlightMs,
        paces,
        logger,
        signal,
      },
      report,
    );
    const compared = pass.nodes.filter((node) => node.name !== target.name && node.holds(place.shard));
    if (!pass.nodes.some((node) => node.name === target.name) || compared.length * 2 < sources.length)
      throw new PgquorumError(
        'replicas_unavailable',
        `the verification of shard ${place.shard} of ${place.collection} needs half of its replicas, but ` +
          `only ${compared.length} of ${sources.length} can be reached`,
      );
    await pass.compare([place.shard]);
    // Keys that are written all the time were merged in their current state. Their later changes arrive through the
    // logs.
    if (report.differences === report.byOutcome.repaired) return;
    if (passes === verifyPassesMax)
      throw new PgquorumError(
        'not_ready',
        `shard ${place.shard} of ${place.collection} still differs between its replicas and ${target.name}`,
      );
  }
}
