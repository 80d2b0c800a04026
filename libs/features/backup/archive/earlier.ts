/**
 * Reads the archives of the earlier backups that an incremental backup builds on (take/increment.pg.ts). Each of them
 * is needed from its own snapshot up to the snapshot of the next backup. Both are exact positions in the same WAL, so
 * no commit is lost or repeated between two archives.
 */
import type { Position } from '#core/model/changes/change.ts';
import type { Manifest } from '../format/manifest.ts';
import type { ArchiveSource } from './read.ts';

export interface EarlierArchive extends ArchiveSource {
  /** The snapshot of the next backup. */
  readonly until: Position;
}

/** The archives of one node that lead from the oldest dump of the collections to the backup's snapshot, in order. */
export function earlierArchives(
  from: Pick<ArchiveSource, 'target' | 'signal'> & { readonly manifest: Manifest },
  node: string,
  collections: readonly { readonly dumpedIn?: string | undefined }[] = from.manifest.collections,
): EarlierArchive[] {
  const { target, signal, manifest } = from;
  const { earlier = [] } = manifest;
  const first = earlier.findIndex(({ id }) => collections.some(({ dumpedIn }) => dumpedIn === id));
  if (first === -1) return [];
  const nodeIn = ({ nodes }: Pick<Manifest, 'nodes'>) => nodes.find(({ name }) => name === node)!;
  return earlier.slice(first).map((backup, at, needed) => ({
    target,
    signal,
    backup: backup.id,
    node: nodeIn(backup),
    until: BigInt(nodeIn(needed[at + 1] ?? manifest).position),
  }));
}
