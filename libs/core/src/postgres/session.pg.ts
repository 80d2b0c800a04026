/**
 * A connection of a pool for one piece of work, with a deadline. If the work is still running at the deadline, its
 * connection is cut, so that the server rolls back the transaction. But a commit that was already sent may still take
 * effect.
 */
import type pg from 'pg';
import { hasRetryCode, PgquorumError } from '../platform/errors/error.ts';
import type { RetryPolicy } from '../platform/loops.ts';
import { clearTimer, monotonicMs, setTimer } from '../platform/runtime.ts';
import { isConnectionError, isPoolExhausted, isStalePlan } from './classify.ts';
import { remainingMs, timeOver, type Deadline } from './deadline.ts';
import { destroySocket, socketOf } from './driver/fields.pg.ts';
import { hasCondition } from './sqlstate.ts';

const retryMs = 200;

/** For `retry`: repeats a request after the errors that an API client would retry too, until the deadline. */
export const patiently = (deadline: Deadline): RetryPolicy => ({
  on: hasRetryCode,
  everyMs: retryMs,
  deadline,
  reserveMs: 0,
});

/** The error that the caller gets if there was no free connection. */
export const noConnection = (cause: unknown): unknown =>
  isPoolExhausted(cause)
    ? new PgquorumError('overloaded', 'all connections to the node are busy', { cause })
    : cause;

export interface SessionOptions {
  readonly pool: pg.Pool;
  readonly deadline: Deadline;
  /**
   * Registers a function that cuts off the work, to be called when the node is found to be gone. Returns the function
   * that unregisters it.
   */
  readonly onLost?: (cut: () => void) => () => void;
  /**
   * Whether the node has stopped answering. If so, a full pool means that the connections are busy because they wait
   * for the node, not because there is too much work.
   */
  readonly isSilent?: () => boolean;
  /** Called when the work was cut off. The server may keep running the statement for a while. */
  readonly onCut?: () => void;
  /** The limit for the total size of the server's answers. */
  readonly bytesMax?: number | undefined;
}

/**
 * The limit on the size of results, for queries of users. Their results are held in memory, which all requests share.
 * Ten thousand vectors of 1,000 dimensions fit.
 */
export const forUsers = { bytesMax: 128 * 1024 * 1024 };

/** Runs `work` on a connection of the pool. The deadline includes the time until a connection is free. */
export async function withSession<T>(
  options: SessionOptions,
  work: (client: pg.PoolClient) => Promise<T>,
): Promise<T> {
  const { deadline, pool } = options;
  if (remainingMs(deadline) <= 0) throw timeOver(deadline);
  let cutOff: PgquorumError | null = null;
  /** Aborts the present step: first the wait for a connection, later the work on it. */
  let end: (reason: PgquorumError) => void = () => undefined;
  const cut = (reason: PgquorumError): void => {
    if (cutOff !== null) return;
    cutOff = reason;
    end(reason);
  };
  const onAbort = () => cut(new PgquorumError('timeout', 'the caller closed the request'));
  const timer = setTimer(() => cut(timeOver(deadline)), remainingMs(deadline));
  const unregister = options.onLost?.(() => cut(goneSilent()));
  deadline.signal?.addEventListener('abort', onAbort, { once: true });
  let client: pg.PoolClient | null = null;
  let isBroken = false;
  try {
    if (deadline.signal?.aborted === true) onAbort();
    const taken = await checkOut(options, (giveUp) => {
      end = giveUp;
      if (cutOff !== null) giveUp(cutOff);
    });
    client = taken;
    if (cutOff !== null) throw cutOff as PgquorumError;
    end = () => {
      destroySocket(taken);
      options.onCut?.();
    };
    if (options.bytesMax !== undefined) limitAnswers(taken, options.bytesMax, cut);
    return await work(taken);
  } catch (cause) {
    isBroken = isConnectionError(cause);
    // A session that began while its database or role was read-only stays read-only, so old sessions are replaced.
    if (isStalePlan(cause) || hasCondition(cause, 'read_only_sql_transaction'))
      alteredMs.set(pool, monotonicMs());
    throw cutOff ?? cause;
  } finally {
    clearTimer(timer);
    unregister?.();
    deadline.signal?.removeEventListener('abort', onAbort);
    if (client !== null) {
      if (options.bytesMax !== undefined) limitAnswers(client, Infinity, cut);
      client.release(isBroken || cutOff !== null || hasOldPlans(pool, client));
    }
  }
}

interface AnswerLimit {
  /** The work is cut off when the connection has received more bytes than this since it was opened. */
  until: number;
  cut: () => void;
}
const answerLimits = new WeakMap<pg.PoolClient, AnswerLimit>();

/** Cuts off the work on this connection when its answers have more bytes than this. Infinity: no limit. */
function limitAnswers(client: pg.PoolClient, bytes: number, cut: (reason: PgquorumError) => void): void {
  const stream = socketOf(client);
  let limit = answerLimits.get(client);
  if (limit === undefined) {
    const made: AnswerLimit = { until: Infinity, cut: () => undefined };
    // One listener for as long as the connection lives. To add and remove one for each piece of work takes longer.
    stream.on('data', () => {
      if (made.until < Infinity && stream.bytesRead > made.until) made.cut();
    });
    answerLimits.set(client, (limit = made));
  }
  limit.until = bytes === Infinity ? Infinity : stream.bytesRead + bytes;
  limit.cut = () => cut(tooLarge(bytes));
}

/**
 * For each pool, when one of its connections last failed because a prepared plan was stale, or its session was
 * read-only. Connections that were in use before that time may have the same problem, and are replaced.
 */
const alteredMs = new WeakMap<pg.Pool, number>();
/** For each connection, when it was first used. */
const usedMs = new WeakMap<pg.PoolClient, number>();

function hasOldPlans(pool: pg.Pool, client: pg.PoolClient): boolean {
  let sinceMs = usedMs.get(client);
  if (sinceMs === undefined) usedMs.set(client, (sinceMs = monotonicMs()));
  return sinceMs <= (alteredMs.get(pool) ?? -Infinity);
}

const tooLarge = (bytes: number): PgquorumError =>
  new PgquorumError('answer_too_large', `the answer is larger than ${bytes} bytes`);

export const goneSilent = (): PgquorumError =>
  new PgquorumError('node_unreachable', 'the node no longer answers');

type OnWait = (giveUp: (reason: PgquorumError) => void) => void;

async function checkOut(options: SessionOptions, onWait: OnWait): Promise<pg.PoolClient> {
  for (;;) {
    const client = await checkOutAny(options, onWait);
    if (!hasOldPlans(options.pool, client)) return client;
    client.release(true);
  }
}

/** Returns a free or new connection. `onWait` gets a function that ends the waiting with an error. */
function checkOutAny({ pool, isSilent }: SessionOptions, onWait: OnWait): Promise<pg.PoolClient> {
  return new Promise((resolve, reject) => {
    let isAwaited = true;
    onWait((reason) => {
      isAwaited = false;
      reject(reason);
    });
    pool.connect((cause, client) => {
      if (!isAwaited) return client?.release();
      if (client !== undefined) return resolve(client);
      const error = noConnection(cause);
      reject((error !== cause && isSilent?.() === true ? goneSilent() : error) as Error);
    });
  });
}

/** Bytes received since the connection was opened. */
export const bytesReadBy = (client: pg.ClientBase): number => socketOf(client).bytesRead;
