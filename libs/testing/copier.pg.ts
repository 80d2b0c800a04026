/** Copies states without a speed limit, for tests that run no replicator. */
import { Limiters } from '#core/platform/bandwidth/limiter.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { NodeCopy, type CopyStep, type NodeCopyOptions } from '#core/replication/copy/copy.pg.ts';
import { runCopier, type CopierOptions } from '#core/replication/resync/copier.pg.ts';

export function runUnlimitedCopier(
  ends: Pick<CopierOptions, 'cluster' | 'origin' | 'target'>,
  signal: AbortSignal,
): Promise<void> {
  const limiters = new Limiters({ bytesPerSecond: null, totalBytesPerSecond: null }, () => performance.now());
  const options = {
    ...ends,
    log: 'wal',
    keysPerSecond: 100_000,
    limiters,
    logger: createLogger({ app: 'test', level: 'silent' }),
  } as const;
  return runCopier(options, signal);
}

/** Runs one copy between two nodes and returns its steps. The copy is closed after the last step. */
export async function* copying(
  options: NodeCopyOptions,
  what: (copy: NodeCopy) => AsyncIterable<CopyStep>,
): AsyncGenerator<CopyStep> {
  await using copy = await NodeCopy.open(options);
  yield* what(copy);
}
