/**
 * Like Promise.all, but waits until every promise has ended. Callers need this because no statement may still be
 * running when a transaction is rolled back or a connection closed.
 */

type Results<T extends readonly unknown[]> = { -readonly [K in keyof T]: Awaited<T[K]> };

/** Waits for all promises, even after one has failed. Then throws the first failure in the list. */
export async function awaitAll<T extends readonly unknown[]>(sent: readonly [...T]): Promise<Results<T>> {
  const results: PromiseSettledResult<unknown>[] = await Promise.allSettled(sent);
  const failed = results.find((result) => result.status === 'rejected');
  if (failed) throw failed.reason;
  return results.map((result) => (result as PromiseFulfilledResult<unknown>).value) as Results<T>;
}

/**
 * Runs `work` for up to `atOnce` items at the same time, and returns the results in the order of the items. After a
 * failure it begins no further item, and throws when the running ones have ended.
 */
export async function inLanes<T, R>(
  items: readonly T[],
  atOnce: number,
  work: (item: T) => Promise<R>,
): Promise<R[]> {
  const left = [...items.entries()];
  const results: R[] = [];
  const lane = async (): Promise<void> => {
    try {
      for (let next = left.shift(); next !== undefined; next = left.shift())
        results[next[0]] = await work(next[1]);
    } finally {
      left.length = 0;
    }
  };
  await awaitAll(Array.from({ length: atOnce }, lane));
  return results;
}
