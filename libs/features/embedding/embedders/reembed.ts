/** The definition of the job `reembed`, which moves a collection to another model (docs/guides/embedding.md). Pure. */
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { embeddingColumn } from '#core/tables/definition.ts';
import {
  givesSameVectors,
  hasSameText,
  type Embedder,
  type NextEmbedder,
  stillMoving,
  splitNumber,
} from '#core/tables/embedder.ts';
import { defineJob } from '#core/jobs/job.ts';
import { invalid } from '#core/platform/requests/fields.ts';
import { switchedTo } from '#core/ddl/index.ts';

export interface ReembedJob {
  readonly arguments: {
    readonly collection: string;
    /** The epoch of the collection, so that the job does not touch a later collection with the same name. */
    readonly epoch: number;
    /** The column that searches use before the switch. */
    readonly from: string;
    readonly next: NextEmbedder;
    readonly allowMissing: boolean;
    readonly by?: string | undefined;
  };
  readonly unit: 'rows';
  readonly checkpoint: {
    /** Whether this job has added the new vector column by a migration. */
    readonly isAdded: boolean;
    readonly total?: number;
    /** The checkpoint of the job `index`, which runs as a step of this job. */
    readonly index?: unknown;
  };
  readonly result: { readonly collection: string; readonly model: string; readonly column: string };
}

export const reembedJob = defineJob<ReembedJob>({ kind: 'reembed', unit: 'rows', rollsBack: true });

interface Wanted {
  readonly embedder: Embedder;
  readonly dimension: number;
  readonly into: string | undefined;
}

/** Throws if the collection cannot move to this model. A move to the same model that has already begun is continued. */
export function planReembed(
  { name, epoch, definition, table }: CollectionRow,
  { embedder, dimension, into }: Wanted,
): Pick<ReembedJob['arguments'], 'collection' | 'epoch' | 'from' | 'next'> {
  const { embedder: before, nextEmbedder: begun, spareColumn } = definition;
  if (begun !== undefined && !givesSameVectors(begun, embedder)) throw stillMoving(begun);
  if (before !== undefined && givesSameVectors(before, embedder)) {
    if (spareColumn === undefined || table.attached !== undefined)
      throw invalid(`model: the collection has ${before.model} already`);
    // The move has switched, but has not dropped the old column yet.
    const next = { ...embedder, into: embeddingColumn(table)!, dimension };
    return { collection: name, epoch, from: spareColumn.name, next };
  }
  if (before !== undefined && !hasSameText(before, embedder))
    throw invalid('the text must stay in the field or column that the embedder has now');
  if (into !== undefined && table.attached === undefined)
    throw invalid('into: pgquorum names the columns of a table that it has created');
  const from = embeddingColumn(table) ?? '';
  if (into === from)
    throw invalid('into: must be a new column, because searches use this one until the switch');
  const { stem, number } = splitNumber(from);
  const next = {
    ...embedder,
    into: begun?.into ?? into ?? `${stem}_${number + 1}`,
    dimension,
  };
  switchedTo(next, definition);
  return { collection: name, epoch, from, next };
}
