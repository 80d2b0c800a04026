/**
 * Runs an import, from reading its body to reporting its progress. A few blocks are written at the same time, and the
 * body is read only as fast as they are written. Blocks that have started are finished before the last report. Only the
 * blocks in progress are in memory, however large the body is.
 *
 * If an id occurs twice, the later line must win. So a block waits for running blocks that share an id with it. Blocks
 * with a common id are thus committed in the order of the body.
 */
import { PgquorumError } from '#core/platform/errors/error.ts';
import { monotonicMs, pause } from '#core/platform/runtime.ts';
import { BlockCutter, type Block, type BodyPart } from './blocks.ts';
import { ImportTally, type BlockOutcome, type ImportProgress } from './progress.ts';

const blocksAtOnce = 4;
const reportEveryMs = 1000;

export interface ReadyBlock {
  readonly ids: ReadonlySet<string>;
  /** Rejects if the import cannot go on. */
  readonly write: () => Promise<BlockOutcome>;
}

export interface ImportOptions {
  /** Yields the parts of the request body. Throws if the upload is interrupted, or when `stopped` aborts. */
  readonly body: (stopped: AbortSignal) => AsyncIterable<BodyPart>;
  /** The number of lines to skip. */
  readonly from: number;
  readonly prepare: (block: Block) => Promise<ReadyBlock>;
}

/** Yields a report every second, and a last one. The import stops when the caller stops iterating. */
export async function* importBody(options: ImportOptions): AsyncGenerator<ImportProgress, void> {
  const tally = new ImportTally();
  const startedAt = monotonicMs();
  const elapsedMs = (): number => monotonicMs() - startedAt;
  const stop = new AbortController();
  const work = writeBody(options, tally, stop.signal).then(
    () => ({ done: true }),
    (error: unknown) => ({ done: false, error }),
  );
  try {
    for (;;) {
      const over = new AbortController();
      // The signal ends the pause if the work ends first.
      const due = pause(reportEveryMs, over.signal).then(() => null);
      const end = await Promise.race([work, due]);
      over.abort();
      yield tally.report(elapsedMs(), end ?? { done: false });
      if (end !== null) return;
    }
  } finally {
    stop.abort();
    await work;
  }
}

interface Running {
  readonly ids: ReadonlySet<string>;
  /** Resolves when the block is written or has failed. Never rejects. */
  readonly over: Promise<void>;
}

async function writeBody(
  { body, from, prepare }: ImportOptions,
  tally: ImportTally,
  stopped: AbortSignal,
): Promise<void> {
  const running = new Set<Running>();
  const failures: unknown[] = [];
  const isOver = (): boolean => failures.length > 0 || stopped.aborted;
  const begin = ({ ids, write }: ReadyBlock): void => {
    const block: Running = {
      ids,
      over: write()
        .then(
          (outcome) => tally.add(outcome),
          (cause: unknown) => void failures.push(cause),
        )
        .finally(() => running.delete(block)),
    };
    running.add(block);
  };
  const take = async (block: Block): Promise<void> => {
    const { before, lines } = block;
    if (before + lines.length <= from)
      return tally.add({ before, lines: lines.length, written: 0, failures: [], names: null });
    const ready = await prepare(block);
    const earlier = [...running].filter(({ ids }) => haveOneInCommon(ids, ready.ids));
    await Promise.all(earlier.map(({ over }) => over));
    while (running.size >= blocksAtOnce) await Promise.race([...running].map(({ over }) => over));
    if (!isOver()) begin(ready);
  };
  try {
    const lines = await takeAll(body(stopped), take, isOver);
    if (!isOver() && lines < from)
      throw new PgquorumError(
        'invalid_request',
        `from: the body has only ${lines} lines; send the whole body again`,
      );
  } catch (cause) {
    failures.push(cause);
  }
  await Promise.all([...running].map(({ over }) => over));
  if (failures.length > 0) throw failures[0];
}

function haveOneInCommon(ids: ReadonlySet<string>, others: ReadonlySet<string>): boolean {
  for (const id of others) if (ids.has(id)) return true;
  return false;
}

/** Passes each block of the body to `take`, until `isOver`. Returns the number of lines read. */
async function takeAll(
  body: AsyncIterable<BodyPart>,
  take: (block: Block) => Promise<void>,
  isOver: () => boolean,
): Promise<number> {
  const cutter = new BlockCutter();
  let lines = 0;
  const next = async (block: Block): Promise<void> => {
    lines = block.before + block.lines.length;
    await take(block);
  };
  for await (const part of body)
    for (const block of cutter.push(part)) {
      await next(block);
      if (isOver()) return lines;
    }
  const last = cutter.end();
  if (last !== null) await next(last);
  return lines;
}
