/**
 * Makes a backup incremental. Such a backup has its own snapshots, manifest and archive, but dumps only the collections
 * that are new or whose definition has changed. It carries the others over from its base, the backup before it: their
 * dumps stay in the earlier folder, and a restore rolls them forward with the earlier archives (archive/earlier.ts).
 *
 * Invariant: the manifest is written only when the archives of the base have reached the new snapshots. Whatever is in
 * doubt is dumped again.
 */
import type { JobNode } from '#core/jobs/job.ts';
import { hasCode } from '#core/platform/errors/error.ts';
import { until } from '#core/platform/loops.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { earlierArchives } from '../archive/earlier.ts';
import { gapBefore } from '../archive/read.ts';
import type { Fingerprints } from '#core/changelog/index.pg.ts';
import { collectionDrift } from '../archive/shape.pg.ts';
import { findManifest, hasFiles } from '../format/backups.ts';
import { filesOf, type BackupCollection, type BackupNode, type Manifest } from '../format/manifest.ts';
import type { BackupTarget } from '../targets/target.ts';
import { describeCollection, definitionsOf, replicaShards } from './dump.pg.ts';
import type { NodeSnapshot } from './snapshot.pg.ts';

const connection = { application: 'pgquorum backup', answerWithinMs: 30_000 };

/**
 * Returns the manifest of the base. Returns null if the target lacks anything that a restore of the base needs, or if
 * the base was encrypted for other keys, which may be lost.
 */
export async function findBase(
  target: BackupTarget,
  id: string,
  signal: AbortSignal,
): Promise<Manifest | null> {
  const manifest = await findManifest(target, id, { signal }).catch((cause: unknown) => {
    if (hasCode(cause, 'backup_damaged')) return null;
    throw cause;
  });
  if (manifest === null || (manifest.recipients ?? []).join() !== target.recipients.join()) return null;
  if (!(await hasFiles(target, manifest, { signal }))) return null;
  for (const { name } of manifest.nodes)
    for (const archive of earlierArchives({ target, manifest, signal }, name))
      if ((await gapBefore(archive, archive.until)) !== null) return null;
  return manifest;
}

/** The fingerprints in a node's snapshot of a backup. Null if the archive of that backup is not being written. */
async function fingerprintsOf(
  { address }: JobNode,
  backup: string,
  { position }: BackupNode,
): Promise<Fingerprints | null> {
  const { rows } = await withConnection(address, connection, (client) =>
    client.query<{ fingerprints: Fingerprints }>(
      `select a.fingerprints from pgquorum.archive a where a.backup = $1 and a.first_position = $2
         and a.ended is null and a.last_position is null and a.error is null`,
      [backup, position],
    ),
  );
  return rows[0]?.fingerprints ?? null;
}

export interface Increment {
  readonly id: string;
  readonly base: Manifest;
  /** The dumped nodes, in the order of their snapshots. */
  readonly nodes: readonly JobNode[];
  readonly snapshots: readonly NodeSnapshot[];
}

/** Returns the collections that need no new dump, as the new manifest lists them. */
export async function reuseDumps({ id, base, nodes, snapshots }: Increment): Promise<BackupCollection[]> {
  const shapes: { before: Fingerprints; now: Fingerprints }[] = [];
  for (const [at, node] of nodes.entries()) {
    const inBase = base.nodes.find(({ name }) => name === node.name);
    const before = inBase && (await fingerprintsOf(node, base.id, inBase));
    const now = await fingerprintsOf(node, id, snapshots[at]!.node);
    if (!before || !now || before.publication !== now.publication) return [];
    shapes.push({ before, now });
  }
  const reused: BackupCollection[] = [];
  for (const collection of snapshots[0]!.collections) {
    const { name, epoch, definition } = collection;
    const old = base.collections.find((other) => other.name === name && other.epoch === epoch);
    if (old === undefined || shapes.some(({ before, now }) => collectionDrift(name, before, now) !== null))
      continue;
    const dumps = nodes.flatMap((node) => old.dumps.filter((dump) => dump.node === node.name));
    if (dumps.length < nodes.length) continue;
    if (definition.replicationFactor !== undefined) {
      // The archives lack the writes to a shard that has moved to another node.
      const now = await awaitAll(snapshots.map((snapshot) => replicaShards(snapshot, name)));
      const isCovered = new Set(now.flat()).size === definition.shards;
      if (!isCovered || dumps.some(({ shards }, at) => shards.join() !== now[at]!.join())) continue;
    }
    // The fingerprints do not cover indexes, constraints, triggers and types.
    if (dumps.some((dump, at) => dump.definitions !== definitionsOf(snapshots[at]!, collection))) continue;
    const described = await describeCollection(snapshots[0]!, collection);
    reused.push({ ...described, rows: old.rows, dumpedIn: old.dumpedIn ?? base.id, dumps });
  }
  return reused;
}

/** The parts of the manifest that an incremental backup inherits from its base. */
export function inheritedBy(
  reused: readonly BackupCollection[],
  base: Manifest,
): Pick<Manifest, 'earlier' | 'files'> {
  const chain = [...(base.earlier ?? []), { id: base.id, startedAt: base.startedAt, nodes: base.nodes }];
  const first = chain.findIndex(({ id }) => reused.some(({ dumpedIn }) => dumpedIn === id));
  const dumps = reused.flatMap((collection) => collection.dumps);
  return { earlier: chain.slice(first), files: filesOf(base, dumps) };
}

/** An archive of the base has ended or stalled before the new snapshot. A full backup does not need it. */
export class BaseBehind extends Error {}

/** Waits until the archives of the base have every commit before the new snapshots. Throws `BaseBehind`. */
export async function awaitBase(
  { base, nodes, snapshots }: Increment,
  { target, withinMs, signal }: { target: BackupTarget; withinMs: number; signal: AbortSignal },
): Promise<void> {
  const awaitNode = async ({ name, address }: JobNode, at: number): Promise<void> => {
    const { position } = snapshots[at]!.node;
    const source = { target, backup: base.id, node: base.nodes.find((node) => node.name === name)!, signal };
    await withConnection(address, { ...connection, signal }, (client) => {
      const sql =
        'select from pgquorum.archive a where a.backup = $1 and a.ended is null and a.position < $2';
      const isOver = async () => (await client.query(sql, [base.id, position])).rowCount === 0;
      return until(isOver, { everyMs: 200, withinMs, signal });
    });
    if ((await gapBefore(source, BigInt(position))) !== null)
      throw new BaseBehind(`the archive of backup ${base.id} on node ${name} has not reached the new backup`);
  };
  await awaitAll(nodes.map(awaitNode));
}
