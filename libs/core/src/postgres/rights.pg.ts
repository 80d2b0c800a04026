/**
 * Finds out what the role of this session may do, by trying it. The catalog does not always know: cloud providers grant
 * rights in their own ways. For example, on RDS a role may replicate although its `rolreplication` is false.
 *
 * Only the rights of other roles are read from the catalog, because this session cannot act as them.
 */
import type pg from 'pg';
import { PgquorumError } from '../platform/errors/error.ts';
import { awaitAll } from './await-all.ts';
import { withConnection, type ConnectOptions, type Server } from './connect.pg.ts';
import { quoteText } from './identifier.ts';
import { hasCondition, sqlState } from './sqlstate.ts';

type Client = Pick<pg.Pool, 'query'>;

/**
 * Returns for each statement whether the server permits it. A statement that fails for another reason counts as
 * permitted, so use only statements for which the server checks the privilege first. In a read-only transaction, DDL
 * fails before any privilege is checked.
 *
 * Each statement is rolled back, and waits for no lock. Its error neither aborts the caller's transaction nor goes to
 * the server's log.
 */
export async function mayRunEach(client: Client, statements: readonly string[]): Promise<boolean[]> {
  if (statements.length === 0) return [];
  const block = `declare trial text; answers boolean[]; begin
    foreach trial in array array[${statements.map(quoteText).join(', ')}] loop
      begin
        set local lock_timeout = 1;
        execute trial;
        raise 'roll back';
      exception when others then answers := answers || (sqlstate <> '${sqlState('insufficient_privilege')}');
      end;
    end loop;
    perform set_config('pgquorum.permitted', answers::text, true);
  end`;
  const results: unknown = await client.query(
    `do ${quoteText(block)}; select current_setting('pgquorum.permitted')::boolean[] as answers`,
  );
  return (results as pg.QueryResult<{ answers: boolean[] }>[])[1]!.rows[0]!.answers;
}

/** Whether the server permits all of these statements. */
export const mayRun = async (client: Client, ...statements: string[]): Promise<boolean> =>
  (await mayRunEach(client, statements)).every(Boolean);

/** Statements that each need one right. */
export const trials = {
  createSchema: 'create schema pgquorum_trial',
  createInPublic: 'create table public.pgquorum_trial ()',
  createTemporary: 'create temporary table pgquorum_trial ()',
  /** Drops nothing, because no slot can have this name. */
  useSlots: `select pg_drop_replication_slot('no such slot')`,
  /** The server checks the owner before it locks. The lock blocks neither reads nor writes. */
  ownRelation: (quoted: string): string => `alter table ${quoted} reset (fillfactor)`,
} as const;

/**
 * Statements that test the rights on the functions for replication origins, by function signature. They change nothing,
 * because no origin can be named `pg_trial`. The session must not have an origin.
 */
export const originTrials = {
  'pg_replication_origin_create(text)': `select pg_replication_origin_create('pg_trial')`,
  'pg_replication_origin_oid(text)': `select pg_replication_origin_oid('pg_trial')`,
  'pg_replication_origin_session_reset()': 'select pg_replication_origin_session_reset()',
  'pg_replication_origin_session_setup(text)': `select pg_replication_origin_session_setup('pg_trial')`,
  'pg_replication_origin_xact_setup(pg_lsn, timestamptz)': `select pg_replication_origin_xact_setup('0/0', 'epoch')`,
} as const;

export interface ReplicationFailure {
  /** True if the role may not replicate. False for other reasons, for example if no WAL sender is free. */
  readonly lacksRight: boolean;
  /** The error of the driver. */
  readonly cause: unknown;
}

/** Opens a replication connection, and closes it. Returns null if that works. */
export async function tryReplication(
  node: Server,
  options: ConnectOptions,
): Promise<ReplicationFailure | null> {
  try {
    // Passes only the URL: a WAL sender does not count against the connection limit, and the identity of the node need
    // not be checked.
    await withConnection({ url: node.url }, { ...options, replication: true }, (client) =>
      client.query('IDENTIFY_SYSTEM'),
    );
    return null;
  } catch (failure) {
    const cause = failure instanceof PgquorumError ? (failure.cause ?? failure) : failure;
    return { lacksRight: hasCondition(cause, 'insufficient_privilege'), cause };
  }
}

/** The role with which the connection has logged in. `set role` does not change it. */
export const sessionRole = async (client: pg.Client): Promise<string> =>
  (await client.query<{ role: string }>('select session_user::text as role')).rows[0]!.role;

/*
 * With `session_replication_role = replica`, the writes of a session run neither users' triggers nor the actions and
 * checks of foreign keys. The only way to find out whether a role may set this is to try it. Some providers allow the
 * `set` statement to roles that lack the privilege in the catalog, but refuse the same change through `set_config`.
 *
 * The `do` block catches the error, so that the error neither aborts the transaction nor fills the server's log.
 */

const trySql = (scope: 'session' | 'local', role = 'replica'): string =>
  `do 'begin set ${scope} session_replication_role = ${role}; exception when insufficient_privilege then null; end'`;
const foundSql = `select current_setting('session_replication_role') = 'replica' as replica`;

/**
 * Sets `session_replication_role = replica` for the rest of the session or of the transaction. Returns false if that is
 * not permitted.
 */
export async function becomeReplica(client: Client, scope: 'session' | 'local'): Promise<boolean> {
  await client.query(trySql(scope));
  return (await client.query<{ replica: boolean }>(foundSql)).rows[0]!.replica;
}

/**
 * Runs the statements that `send` sends at once with only those triggers that also fire for replicated rows. Call this
 * inside a transaction.
 */
export async function asReplica<T>(client: Client, send: () => Promise<T>): Promise<T> {
  const [, result] = await awaitAll([
    client.query(trySql('local')),
    send(),
    client.query(trySql('local', 'default')),
  ]);
  return result;
}

/**
 * Whether the role may set `session_replication_role = replica`. Call this inside a transaction. The transaction's
 * settings stay as they were.
 */
export async function mayBeReplica(client: Client): Promise<boolean> {
  const statements = [
    'savepoint replica_role',
    trySql('local'),
    foundSql,
    'rollback to savepoint replica_role',
  ];
  const results: unknown = await client.query(statements.join(';'));
  return (results as pg.QueryResult<{ replica: boolean }>[])[2]!.rows[0]!.replica;
}
