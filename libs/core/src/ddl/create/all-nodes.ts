/**
 * The changes of a definition that no node may miss. Pure. change.pg.ts makes them only with all nodes.
 *
 * A node without the trigger of an embedder would keep an embedding when its text changes, and nobody could notice that
 * later. Even with all nodes, one may lose its commit. So an embedder starts with two decisions: the first marks it as
 * pending, and the second removes the mark.
 *
 * Invariant: an embedder stores nothing before every node has committed its trigger. A node that is restored to an
 * earlier state gets the trigger again before it replicates (restored-embedders.pg.ts).
 */
import { isDeepStrictEqual } from 'node:util';
import { embeddedColumns, isEmbeddedAlike, type CollectionDefinition } from '../../tables/definition.ts';
import type { Embedder } from '../../tables/embedder.ts';

export const embedderNeedsAll =
  'an embedder starts only with all nodes, because a node that is left out would keep embeddings of old texts';
const mergingNeedsAll =
  'counters and merged columns start only with all nodes, because a node that is left out would replace whole rows';

/** The embedders that a change starts. A request that names a pending embedder again starts it again. */
export function startedEmbedders(before: CollectionDefinition, after: CollectionDefinition): Embedder[] {
  const running = embeddedColumns(before).filter(({ embedder }) => !embedder.isPending);
  return embeddedColumns(after)
    .filter((column) => !column.embedder.isPending && !isEmbeddedAlike(column, running))
    .map(({ embedder }) => embedder);
}

/** Returns null if a node may make the change later. */
export function whyAllNodes(before: CollectionDefinition, after: CollectionDefinition): string | null {
  if (startedEmbedders(before, after).length > 0) return embedderNeedsAll;
  const { counters = [], merge, together } = after.conflicts;
  const mergesMore =
    counters.some((name) => !before.conflicts.counters?.includes(name)) ||
    (merge !== undefined && before.conflicts.merge === undefined) ||
    (together !== undefined && !isDeepStrictEqual(together, before.conflicts.together));
  return mergesMore ? mergingNeedsAll : null;
}

/** Marks the embedders of the definition for which `isPending` returns true, and no others. */
export function withPending(
  definition: CollectionDefinition,
  isPending: (embedder: Embedder) => boolean,
): CollectionDefinition {
  const mark = <E extends Embedder>(original: E): E => {
    const { isPending: _, ...unmarked } = original;
    return { ...unmarked, ...(isPending(original) && { isPending: true }) } as E;
  };
  const { embedder, nextEmbedder } = definition;
  return {
    ...definition,
    ...(embedder && { embedder: mark(embedder) }),
    ...(nextEmbedder && { nextEmbedder: mark(nextEmbedder) }),
  };
}
