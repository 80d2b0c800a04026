/**
 * Runs statements that may take any time, because they wait for locks, for open transactions or for a slot. A timeout
 * would cancel them needlessly. But without a timeout, the client would wait forever for an answer that was lost.
 *
 * So a watchdog asks the servers, on separate connections, whether they are still working on the statements. If no
 * server has reported such work for a while, an answer was lost, and the connections are closed.
 */
import type pg from 'pg';
import type { NodeAddress } from '../platform/config/settings.ts';
import { until } from '../platform/loops.ts';
import { pause } from '../platform/runtime.ts';
import { closeClient, withConnection } from './connect.pg.ts';
import { hasCondition } from './sqlstate.ts';
import { answerTimeoutMs } from './timeouts.ts';

export interface WatchedSession {
  readonly node: NodeAddress;
  readonly client: pg.Client;
}

const pollEveryMs = 3000;
/**
 * How many polls in a row must find the sessions idle. One is not enough: this process may have been paused between two
 * statements.
 */
const idlePollsMax = 2;
const askWithinMs = 3000;
const pidWithinMs = 10_000;

/** If the role may not see what the session does, the session counts as working. */
const isAtWorkSql = `select coalesce(a.state = 'active' or a.state_change > clock_timestamp() - interval '5 seconds',
  true) as working from pg_stat_activity a where a.pid = $1`;

/**
 * While `work` runs, nothing else may use the connections, and `work` must always have a statement running on one of
 * them.
 */
export async function withWatchdog<T>(
  sessions: readonly WatchedSession[],
  work: () => Promise<T>,
): Promise<T> {
  const pids = await Promise.all(
    sessions.map(async ({ node, client }) => {
      const asked = {
        text: 'select pg_backend_pid() as pid',
        query_timeout: answerTimeoutMs(node, pidWithinMs),
      };
      return (await client.query<{ pid: number }>(asked)).rows[0]!.pid;
    }),
  );
  const done = new AbortController();
  const watching = watch(
    sessions.map((session, at) => () => isAtWork(session.node, pids[at]!)),
    done.signal,
  ).then((isLost) => (isLost ? Promise.all(sessions.map(({ client }) => closeClient(client))) : undefined));
  try {
    return await work();
  } finally {
    done.abort();
    await watching;
  }
}

/**
 * Returns true when all watched sessions have stayed idle, gone or unreachable, which means that an answer was lost.
 * Returns false if `done` aborts first.
 */
async function watch(polls: readonly (() => Promise<boolean>)[], done: AbortSignal): Promise<boolean> {
  let idle = 0;
  const isIdle = async (): Promise<boolean> => {
    const working = await Promise.all(polls.map((poll) => poll()));
    idle = working.includes(true) ? 0 : idle + 1;
    return idle >= idlePollsMax;
  };
  await pause(pollEveryMs, done);
  if (!done.aborted) await until(isIdle, { everyMs: pollEveryMs, stop: done });
  return !done.aborted;
}

function isAtWork(node: NodeAddress, pid: number): Promise<boolean> {
  const options = {
    application: 'pgquorum watchdog',
    patience: 'brief',
    answerWithinMs: askWithinMs,
  } as const;
  return withConnection(node, options, async (client) => {
    const { rows } = await client.query<{ working: boolean }>(isAtWorkSql, [pid]);
    return rows[0]?.working === true;
  }).catch(
    // If this check fails, assume that the statement gets no answer either, unless the server has merely run out of
    // connection slots.
    (cause: unknown) =>
      [cause, (cause as Error).cause].some((error) => hasCondition(error, 'too_many_connections')),
  );
}
