/**
 * Like Promise.all, but waits until every promise has ended. Nothing may still be running when a transaction is rolled
 * back or a connection closed.
 */

type Results<T extends readonly unknown[]> = { -readonly [K in keyof T]: Awaited<T[K]> };

/** Waits for all promises, even after one has failed. Then throws the first failure in the list. */
export async function awaitAll<T extends readonly unknown[]>(sent: readonly [...T]): Promise<Results<T>> {
  const results: PromiseSettledResult<unknown>[] = await Promise.allSettled(sent);
  const failed = results.find((result) => result.status === 'rejected');
  if (failed) throw failed.reason;
  return results.map((result) => (result as PromiseFulfilledResult<unknown>).value) as Results<T>;
}
