/**
 * Writes a block of an import, in the same way as other writes. Temporary errors are retried until the block's
 * deadline. Errors of single lines are recorded. Any other error ends the import.
 */
import { PgquorumError } from '#core/platform/errors/error.ts';
import { TimeSlice } from '#core/platform/event-loop/time-slices.ts';
import { retry } from '#core/platform/loops.ts';
import { patiently } from '#core/postgres/session.pg.ts';
import {
  asRetry,
  embedItems,
  joinTokens,
  shapeOf,
  type ParsedItem,
  type TextEmbedder,
  type Token,
  type WriteContext,
  type WriteItem,
  type WriteExecutor,
} from '#core/quorum/index.ts';
import { plainError, plainResult, throwPlain } from '#core/rows/index.ts';
import type { Block } from './blocks.ts';
import type { ReadyBlock } from './import.ts';
import { tooLong, type ParseLine } from './line.ts';
import type { BlockOutcome, FailedLine } from './progress.ts';
import { embeddingColumn } from '#core/tables/definition.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';

export interface BlockOptions {
  readonly executor: WriteExecutor;
  readonly collection: WriteContext['collection'];
  readonly tenant: string | null;
  readonly block: Block;
  readonly parse: ParseLine;
  /** The number of lines that an earlier try of the import has finished. They are parsed, but not written. */
  readonly from: number;
  /**
   * The context for one round of the block. An id that occurs again in a block goes into the next round. Each round is
   * a separate write request. Its request id is the same whenever the import is repeated with the same idempotency key.
   */
  readonly contextOf: (round: number) => Promise<WriteContext>;
  readonly embedders: TextEmbedder;
  /** Called for each text that has its embedding, or has failed. */
  readonly onEmbedded: () => void;
}

interface Numbered {
  /** The line number, starting at 1. */
  readonly line: number;
  readonly item: ParsedItem<WriteItem> & { readonly ok: true };
}

/**
 * The time limit for embedding a block. It is long because a model on a CPU is slow, and other blocks may be queued
 * before this one.
 */
const embeddedWithinMs = 1_800_000;

export async function readyBlock(options: BlockOptions): Promise<ReadyBlock> {
  const { block, collection, from, parse } = options;
  const shape = shapeOf(collection, options.tenant);
  const failures: FailedLine[] = [];
  const rounds: Numbered[][] = [];
  const times = new Map<string, number>();
  const slice = new TimeSlice();
  for (const [at, bytes] of block.lines.entries()) {
    if (slice.isOver) await slice.next();
    const line = block.before + at + 1;
    const parsed = bytes === null ? tooLong() : await parse(bytes, shape);
    if (parsed === null) continue;
    if (!parsed.ok) {
      if (line > from) failures.push({ line, id: parsed.id, error: parsed.error });
      continue;
    }
    // One statement can write an id only once. If the id occurs again, that line belongs to the next round.
    const { id } = parsed.item;
    const round = times.get(id) ?? 0;
    times.set(id, round + 1);
    if (line > from) (rounds[round] ??= []).push({ line, item: parsed });
  }
  return { ids: new Set(times.keys()), write: () => writeRounds(options, rounds, failures) };
}

async function writeRounds(
  options: BlockOptions,
  rounds: readonly (readonly Numbered[] | undefined)[],
  wrong: readonly FailedLine[],
): Promise<BlockOutcome> {
  const { executor, collection, tenant, block, contextOf, embedders } = options;
  const refused: FailedLine[] = [];
  let written = 0;
  let truncated = 0;
  let names: Token | null = { collection: collection.name, writes: [], positions: [] };
  const onNamed = (token: Token | null): void => void (names = joinTokens(names, token));
  for (const [round, lines] of rounds.entries()) {
    if (lines === undefined) continue;
    const { items, unembedded, column } = await embedLines(options, round, lines);
    const contextNow = async (): Promise<WriteContext> => {
      const context = await contextOf(round);
      if (column === null || column === embeddingColumn(context.collection.table)) return context;
      throw new PgquorumError(
        'stale_shard_map',
        `collection ${collection.name} has just switched to another model`,
      );
    };
    const failures =
      items.length === 0 ? [] : await writeItems({ executor, tenant, contextNow, onNamed }, items);
    refused.push(...unembedded);
    refused.push(...failures);
    written += items.length - failures.length;
    truncated += items
      .filter(({ item }) => embedders.truncates(collection.definition.embedder, item.item.text))
      .filter(({ line }) => !failures.some((failure) => failure.line === line)).length;
  }
  const failures = [...wrong, ...refused].toSorted((a, b) => a.line - b.line);
  return { before: block.before, lines: block.lines.length, written, truncated, failures, names };
}

/** `column` is the column of the model that has embedded the lines. Null if the lines have no texts. */
async function embedLines(
  { embedders, tenant, contextOf, onEmbedded: onResult }: BlockOptions,
  round: number,
  lines: readonly Numbered[],
): Promise<{ items: readonly Numbered[]; unembedded: FailedLine[]; column: string | null }> {
  const items: Numbered[] = [];
  const unembedded: FailedLine[] = [];
  if (lines.every(({ item }) => item.item.text === undefined))
    return { items: lines, unembedded, column: null };
  const { collection, deadline: ofBlock } = await contextOf(round);
  const deadline = deadlineIn(embeddedWithinMs, ofBlock.signal);
  const results = await embedItems(
    { embedders, collection, deadline, onResult },
    lines.map(({ item }) => item),
  );
  for (const [at, item] of results.entries()) {
    const { line } = lines[at]!;
    if (item.ok) items.push({ line, item });
    else if (item.error.code !== 'text_refused') throw item.error;
    else unembedded.push(plainResult(tenant, { line, id: item.id, error: item.error }));
  }
  return { items, unembedded, column: embeddingColumn(collection.table) };
}

interface ItemsOptions {
  readonly tenant: string | null;
  readonly executor: WriteExecutor;
  readonly contextNow: () => Promise<WriteContext>;
  /** Called for each request, with the token that names its writes. */
  readonly onNamed: (token: Token | null) => void;
}

/** Writes the items, and retries after temporary errors. Returns the lines that have failed permanently. */
async function writeItems(options: ItemsOptions, items: readonly Numbered[]): Promise<FailedLine[]> {
  const { executor, tenant, contextNow, onNamed } = options;
  const context = await contextNow();
  const refused: FailedLine[] = [];
  const together: Numbered[][] = [];
  let left = items;
  const write = async (failures: number): Promise<PgquorumError | undefined> => {
    const { results, token } = await executor.upsert(
      failures === 0 ? context : asRetry(context),
      left.map(({ item }) => item),
    );
    onNamed(token);
    const failed = results.flatMap((result, at) =>
      'error' in result ? [{ ...left[at]!, id: result.id, error: result.error }] : [],
    );
    left = failed.filter(({ error }) => isForAll(error));
    // Items that were written in one transaction fail together, with the same error object.
    const groups = Map.groupBy(
      failed.filter(({ error }) => !isForAll(error)),
      ({ error }) => error,
    );
    for (const group of groups.values())
      if (group.length === 1)
        refused.push(...group.map(({ line, id, error }) => plainResult(tenant, { line, id, error })));
      else together.push(group);
    const [first] = failed.filter(({ error }) => isForAll(error));
    // Do not retry on a read-only collection. The import is bound to this collection, so waiting for an alias to switch
    // would not help. The client can retry.
    if (first === undefined || first.error.code === 'collection_read_only') return first?.error;
    throw first.error;
  };
  const ended = await retry(write, patiently(context.deadline)).catch(throwPlain(tenant));
  if (ended !== undefined) throw plainError(tenant, ended);
  // Finds the lines at fault by bisection: writes each half separately until single lines remain.
  for (const group of together) {
    const middle = Math.ceil(group.length / 2);
    for (const half of [group.slice(0, middle), group.slice(middle)])
      refused.push(...(await writeItems(options, half)));
  }
  return refused;
}

/** Whether the error concerns the whole block and not a single line. */
const isForAll = ({ code, entry }: PgquorumError): boolean =>
  entry.retry ||
  entry.http >= 500 ||
  [
    'collection_not_found',
    'idempotency_key_reused',
    'fenced',
    'write_not_repeatable',
    'demand_impossible',
  ].includes(code);
