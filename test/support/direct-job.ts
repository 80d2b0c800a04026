import { randomUUID } from 'node:crypto';

/** The handle for the work of a job that a test calls directly, without a runner. Its progress is not stored. */
export const directJob = <const A>(args: A) => ({
  id: randomUUID(),
  arguments: args,
  checkpoint: null,
  signal: new AbortController().signal,
  secret: undefined,
  isRollback: false,
  report: () => Promise.resolve(),
  reportLast: () => Promise.resolve(),
});
