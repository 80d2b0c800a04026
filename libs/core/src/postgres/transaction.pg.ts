/**
 * Begins and ends transactions. No other file writes `begin`.
 *
 * Most callers need `transaction` or `dryRun`. `begin` and `rollBack` are for transactions that are open on several
 * nodes at once. `committing` and `committingAtOnce` are for requests, which must know whether a commit was sent.
 */
import type pg from 'pg';
import { PgquorumError } from '../platform/errors/error.ts';
import { isConnectionError, isStatementError } from './classify.ts';
import { quoteText } from './identifier.ts';
import { runAfterBinding, runPortal, runPrepared } from './driver/statements.pg.ts';
import { commitRefused } from './refusal.ts';
import { awaitAll } from './await-all.ts';
import { holdPipeline, openGroup, closeGroup } from './driver/pipeline.pg.ts';
import { clearTimer, setRepeatingTimer } from '../platform/runtime.ts';

type Client = Pick<pg.ClientBase, 'query'>;

export interface TransactionOptions {
  /** The default is READ COMMITTED, whatever the server's default is. */
  readonly isolation?: 'read committed' | 'repeatable read';
  /** The default is that of the session. */
  readonly access?: 'read only' | 'read write' | undefined;
  /** These settings apply until the transaction ends, and cost no extra round trip. */
  readonly settings?: Readonly<Record<string, string | number>>;
}

function beginSql({ isolation = 'read committed', access, settings = {} }: TransactionOptions): string {
  const set = Object.entries(settings).map(
    ([name, value]) => `; set local ${name} = ${quoteText(String(value))}`,
  );
  return `begin isolation level ${isolation}${access === undefined ? '' : ` ${access}`}${set.join('')}`;
}

/** The caller must end the transaction, or close the connection. */
export async function begin(client: Client, options: TransactionOptions = {}): Promise<void> {
  await client.query(beginSql(options));
}

/** Never rejects. */
export async function rollBack(client: Client): Promise<void> {
  // If the connection has failed, the server rolls back, and the next statement reports the failure.
  await client.query('rollback').catch(() => undefined);
}

/** Runs `work` and commits. If either `work` or the commit fails, rolls back and throws that error. */
export const transaction = <T>(client: Client, work: () => Promise<T>): Promise<T> =>
  transactionWith(client, {}, work);

/** Like `transaction`, with options. */
export async function transactionWith<T>(
  client: Client,
  options: TransactionOptions,
  work: () => Promise<T>,
): Promise<T> {
  try {
    await begin(client, options);
    const result = await work();
    await client.query('commit');
    return result;
  } catch (cause) {
    await rollBack(client);
    throw cause;
  }
}

/** Runs `work` in a transaction that is always rolled back. */
export async function dryRun<T>(
  client: Client,
  work: () => Promise<T>,
  options: TransactionOptions = {},
): Promise<T> {
  try {
    await begin(client, options);
    return await work();
  } finally {
    await rollBack(client);
  }
}

/** Runs one statement without parameters as a transaction, in one round trip. */
export async function commitStatement(
  client: Client,
  options: TransactionOptions,
  sql: string,
): Promise<void> {
  await client.query(`${beginSql(options)}; ${sql}; commit`);
}

export interface CommitProgress {
  /**
   * If this is still true after an error, nobody knows whether the transaction was committed, because the connection
   * was lost before the answer came.
   */
  commitSent: boolean;
  /** Called when the commit is sent. Returns a function that is called when the answer arrives. */
  readonly onCommit?: () => () => void;
}

/**
 * Runs `work`, which begins a transaction itself, and then commits. If the server refuses the commit, for example
 * because of a deferred constraint, the caller gets the reason. `along` may send statements that go out in the same
 * socket write as the commit, and run after it.
 */
export const committing = <T>(
  client: pg.ClientBase,
  progress: CommitProgress,
  work: () => Promise<T>,
  along?: (done: T) => Promise<void> | undefined,
): Promise<T> =>
  rolledBack(client, progress, async () => {
    const done = await work();
    await awaitAll([sendCommit(client, progress, commitPipelined), along?.(done)]);
    return done;
  });

/**
 * Like `committing`, but all statements and the commit are sent in one socket write, and the server answers once.
 * `send` begins the transaction and sends all of its statements in one tick. A check that must prevent the commit has
 * to make one of the statements fail. After `beginRefusable`, `commit` must be `commitUnlessRefused`.
 */
export const committingAtOnce = <T>(
  client: pg.ClientBase,
  progress: CommitProgress,
  send: () => Promise<T>,
  commit = commitPipelined,
): Promise<T> =>
  rolledBack(client, progress, async () => {
    const release = holdPipeline(client);
    let answers: Promise<[T, void]>;
    try {
      answers = awaitAll([send(), sendCommit(client, progress, commit)]);
    } finally {
      release();
    }
    return (await answers)[0];
  });

async function sendCommit(
  client: pg.ClientBase,
  progress: CommitProgress,
  commit: typeof commitPipelined,
): Promise<void> {
  progress.commitSent = true;
  const answered = progress.onCommit?.();
  const committed = await commit(client).finally(answered);
  if (committed.command === 'COMMIT') return;
  progress.commitSent = false;
  throw new PgquorumError('internal', 'the transaction was rolled back instead of committed');
}

/** Runs `work`, and rolls back if it fails. Does not roll back if the outcome of a commit is unknown. */
async function rolledBack<T>(
  client: pg.ClientBase,
  progress: CommitProgress,
  work: () => Promise<T>,
): Promise<T> {
  try {
    return await work();
  } catch (cause) {
    // If the server answered with an error, it did not commit, unless the error says that the connection is ending.
    if (isStatementError(cause)) progress.commitSent = false;
    if (!progress.commitSent) await rollBack(client);
    throw cause;
  }
}

/** Runs a part of a transaction that may fail without ending the transaction. Returns the error, or null. */
export async function attempt(client: Client, work: () => Promise<unknown>): Promise<unknown> {
  await client.query('savepoint attempt');
  try {
    await work();
    await client.query('release savepoint attempt');
    return null;
  } catch (cause) {
    if (isConnectionError(cause)) throw cause;
    await client.query('rollback to savepoint attempt; release savepoint attempt');
    return cause;
  }
}

const beginStatement = { name: 'begin', text: beginSql({}), values: [] };

/** A prepared statement for each set of settings. They are numbered, because the server limits names to 63 bytes. */
const settingsStatements = new Map<string, { readonly name: string; readonly text: string }>();

function settingsStatement(settings: readonly string[]): { readonly name: string; readonly text: string } {
  const key = settings.join();
  let statement = settingsStatements.get(key);
  if (statement === undefined) {
    const set = settings.map((setting, at) => `set_config('${setting}', $${at + 1}, true)`);
    statement = { name: `settings ${settingsStatements.size}`, text: `select ${set.join(', ')}` };
    settingsStatements.set(key, statement);
  }
  return statement;
}

/**
 * Like `begin`, for hot paths on a connection with `pipeline`. Its statements are prepared, and the server answers them
 * together with the others that are sent in the same tick.
 */
export function beginPipelined(
  client: pg.ClientBase,
  settings: Readonly<Record<string, string>>,
): Promise<unknown> {
  openGroup(client);
  return withSettings(client, runPrepared(client, beginStatement), settings);
}

function withSettings(
  client: pg.ClientBase,
  begun: Promise<unknown>,
  settings: Readonly<Record<string, string>>,
): Promise<unknown> {
  if (Object.keys(settings).length === 0) return begun;
  return Promise.all([
    begun,
    runPrepared(client, { ...settingsStatement(Object.keys(settings)), values: Object.values(settings) }),
  ]);
}

/**
 * Commits. The server answers the commit together with the statements that were sent before it in the same tick. If any
 * of them fails, the commit does not happen, and the transaction must be rolled back.
 */
export function commitPipelined(client: pg.ClientBase): Promise<pg.QueryResult> {
  const committed = runPrepared(client, { name: 'commit', text: 'commit', values: [] });
  closeGroup(client);
  return committed;
}

/** The portal to which `commit` is bound. `pgquorum.refuse_commit` replaces it with an empty query (refusal.ts). */
const commitPortal = { name: 'pgquorum_commit', text: 'commit' };

/** Like `beginPipelined`. The transaction must be committed by `commitUnlessRefused`, and in no other way. */
export const beginRefusable: typeof beginPipelined = (client, settings) => {
  openGroup(client);
  return withSettings(client, runAfterBinding(client, commitPortal, beginStatement), settings);
};

/** Like `commitPipelined`. After `commit_refused` the transaction is still open, and must be rolled back. */
export async function commitUnlessRefused(client: pg.ClientBase): Promise<pg.QueryResult> {
  const answer = runPortal(client, commitPortal);
  closeGroup(client);
  const result = await answer;
  if (result.command === 'SELECT') throw commitRefused();
  return result;
}

/* The server ends a session that stays idle in a transaction. That is wanted only if this process has frozen. */

/**
 * Sends empty queries while the sessions wait for other nodes. The queries keep the server's idle timeout from ending
 * the sessions.
 */
export function keepAwake(clients: readonly pg.Client[], everyMs: number): Disposable {
  const free = new Set(clients);
  const timer = setRepeatingTimer(() => {
    for (const client of free) {
      free.delete(client);
      const again = (): unknown => free.add(client);
      client.query('select').then(again, again); // the next statement reports a lost connection
    }
  }, everyMs);
  return { [Symbol.dispose]: () => clearTimer(timer) };
}
