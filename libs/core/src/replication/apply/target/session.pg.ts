/**
 * A database connection that applies changes. It has the settings that apply needs, is tagged with a replication origin
 * if the role may do that, and caches the target's catalog. Its owner runs one transaction at a time on it.
 */
import type pg from 'pg';
import { runBulk, type BulkValue } from '../../../postgres/bulk-statement.pg.ts';
import type { CopyData } from './copy-format.ts';
import { runCopy } from './copy-statement.pg.ts';
import { SendBuffer } from '../../../postgres/send-buffer.ts';
import type { NodeAddress } from '../../../platform/config/settings.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { monotonicMs } from '../../../platform/runtime.ts';
import { clientConfig, closeClient, openCounted } from '../../../postgres/connect.pg.ts';
import { DialedClient } from '../../../postgres/driver/dialed-client.pg.ts';
import { groupStatements } from '../../../postgres/driver/pipeline.pg.ts';
import { runPrepared } from '../../../postgres/driver/statements.pg.ts';
import { becomeReplica, mayRun, originTrials } from '../../../postgres/rights.pg.ts';
import { originPrefix } from '../../../model/names.ts';
import { ReplicationOrigin } from './origin.pg.ts';
import { KnownShardRoles } from './shard-roles.ts';
import { TargetCatalog } from './target.pg.ts';
import { confirmedSql } from '../../../changelog/index.pg.ts';

export interface SessionOptions {
  readonly node: NodeAddress;
  readonly application: string;
  /** The name prefix of the replication origins that may tag this session. Null: the session has no permanent tag. */
  readonly originName: string | null;
  /** Makes the new session share the caller's lock, such as the lock of an edge. Throws if that lock is lost. */
  readonly join?: ((client: pg.Client) => Promise<void>) | undefined;
  /**
   * The value that `pg_postmaster_start_time()` must have. After a restart, the server may have different data. If
   * omitted, any start time is accepted.
   */
  readonly started?: string;
  /** The server cancels a statement that takes longer. This must happen before the client gives up the connection. */
  readonly statementMsMax?: number | undefined;
  /** The server ends a transaction that has waited this long for its next statement. */
  readonly idleMsMax?: number;
}

/**
 * Lock timeout for statements outside an apply transaction. Reading a table's catalog takes a lock, which waits while
 * somebody rewrites or truncates the table, and the lane must not keep its other collections waiting.
 */
const catalogLockMs = 1000;
/** Statements of an apply transaction take milliseconds, or seconds if the target has an ANN index. */
const statementMsDefault = 25_000;
/** The client waits for an answer this much longer than the statement timeout. */
const answerSlackMs = 5000;

/** A session is replaced at this age, even if it is never idle. */
const sessionMsMax = 1_800_000;

interface NodeFacts {
  readonly isConfirmed: boolean;
  readonly cluster: string;
  readonly name: string;
  readonly number: number;
  readonly pid: number;
  readonly started: string;
}

export class ApplySession {
  readonly client: pg.Client;
  readonly catalog: TargetCatalog;
  /** Whether this session may switch off users' triggers. */
  readonly replicaRole: boolean;
  readonly localNumber: number;
  /** The process id of the session on the server. */
  readonly pid: number;
  readonly statementMsMax: number;
  /** Whether the start of the server is known to be confirmed (unconfirmed.pg.ts). */
  isConfirmed: boolean;
  readonly roles = new KnownShardRoles();
  private readonly sendBuffer = new SendBuffer();
  /** Null if the role may not use replication origins. */
  private readonly replicationOrigin: ReplicationOrigin | null;
  private readonly originPrefix: string;

  private constructor(
    client: pg.Client,
    facts: Pick<ApplySession, 'replicaRole' | 'localNumber' | 'pid' | 'statementMsMax' | 'isConfirmed'> & {
      readonly replicationOrigin: ReplicationOrigin | null;
      readonly originPrefix: string;
    },
  ) {
    this.client = client;
    this.catalog = new TargetCatalog(client);
    this.replicaRole = facts.replicaRole;
    this.localNumber = facts.localNumber;
    this.pid = facts.pid;
    this.isConfirmed = facts.isConfirmed;
    this.statementMsMax = facts.statementMsMax;
    this.replicationOrigin = facts.replicationOrigin;
    this.originPrefix = facts.originPrefix;
  }

  /**
   * Whether the session should be replaced. The server keeps the prepared statements and plans of a session until the
   * session ends, including those of dropped collections.
   */
  get isOld(): boolean {
    return monotonicMs() - this.openedMs > sessionMsMax;
  }

  /** Whether the WAL tags this session's changes as written by replication. */
  get hasOrigin(): boolean {
    return this.replicationOrigin?.isSet === true;
  }

  private readonly openedMs = monotonicMs();

  static async open(options: SessionOptions): Promise<ApplySession> {
    const answerWithinMs = Math.max(statementMsDefault, options.statementMsMax ?? 0) + answerSlackMs;
    const client = new DialedClient({
      ...clientConfig(options.node, { application: options.application, pipeline: true, answerWithinMs }),
    });
    client.on('error', () => undefined); // the failing statement rejects as well
    try {
      await openCounted(options.node, client);
      groupStatements(client);
      await options.join?.(client);
      const { statementMsMax = statementMsDefault, idleMsMax } = options;
      // All statements here look up rows by key. Keep the planner from choosing other plans while a table is still
      // empty: a cached plan must stay good when the table grows.
      await client.query(
        `set lock_timeout = ${catalogLockMs}; set plan_cache_mode = force_generic_plan; set enable_seqscan = off; ` +
          'set enable_hashjoin = off; set enable_mergejoin = off; set enable_bitmapscan = off; set jit = off; ' +
          `set statement_timeout = ${statementMsMax}` +
          (idleMsMax === undefined ? '' : `; set idle_in_transaction_session_timeout = ${idleMsMax}`),
      );
      const facts = await client.query<NodeFacts>(
        `select n.cluster, n.name, n.number, pg_backend_pid() as pid, pg_postmaster_start_time()::text as started,
          ${confirmedSql} as "isConfirmed" from pgquorum.node n`,
      );
      if (options.started !== undefined && options.started !== facts.rows[0]!.started)
        throw new PgquorumError(
          'not_ready',
          'the server was restarted: it may no longer have the same database',
        );
      // Set session_replication_role once per session. Each change of it discards all cached plans, and planning again
      // took a third of the time of a small transaction.
      const [replicaRole, mayUseOrigins] = await Promise.all([
        becomeReplica(client, 'session'),
        mayRun(client, ...Object.values(originTrials)),
      ]);
      const replicationOrigin = mayUseOrigins ? new ReplicationOrigin(client, options.node) : null;
      if (options.originName !== null) await replicationOrigin?.take(options.originName);
      return new ApplySession(client, {
        replicaRole,
        replicationOrigin,
        originPrefix: originPrefix(facts.rows[0]!.cluster, facts.rows[0]!.name),
        localNumber: facts.rows[0]!.number,
        pid: facts.rows[0]!.pid,
        isConfirmed: facts.rows[0]!.isConfirmed,
        statementMsMax,
      });
    } catch (cause) {
      await closeClient(client);
      throw cause;
    }
  }

  /** Runs a prepared statement. The caller chooses a name that is unique for the text. */
  run<R extends pg.QueryResultRow>(
    name: string,
    text: string,
    values: unknown[],
  ): Promise<pg.QueryResult<R>> {
    return runPrepared<R>(this.client, { name, text, values });
  }

  /** Like `run`, for the rows of a batch. */
  runBulk(name: string, text: string, columns: readonly BulkValue[]): Promise<pg.QueryResult> {
    return runBulk(this.client, { name, text, columns, buffer: this.sendBuffer });
  }

  /** Adds rows that do not exist yet. Rejects with CopyRefused if that fails. */
  copy(text: string, data: CopyData): Promise<pg.QueryResult> {
    return runCopy(this.client, { text, data, buffer: this.sendBuffer });
  }

  /**
   * Makes other nodes receive what the transaction writes from now on, by removing the replication origin from the
   * session. Other nodes do not receive what is tagged with a replication origin, and the WAL stores the tag for each
   * row and for the commit. So the transaction is sent, because its commit has no tag, but without the rows written
   * before this call.
   */
  async publishLaterWrites(): Promise<void> {
    await this.replicationOrigin?.lift();
  }

  /** Sets the replication origin again for the next transaction. */
  async restoreOrigin(): Promise<void> {
    await this.replicationOrigin?.restore();
  }

  /**
   * Sets the commit time of a tagged transaction. Each transaction that applies changes calls this, before
   * `publishLaterWrites`.
   */
  setCommitTime(): Promise<unknown> {
    return this.replicationOrigin?.setTime() ?? Promise.resolve();
  }

  /**
   * Sets a replication origin only for the transactions of `work`. This is for sessions without a permanent tag: there
   * may be more such sessions than the server has replication origins.
   */
  withReplicationOrigin<T>(work: () => Promise<T>): Promise<T> {
    return this.replicationOrigin === null || this.replicationOrigin.isSet
      ? work()
      : this.replicationOrigin.during(this.originPrefix, work);
  }

  async close(): Promise<void> {
    await closeClient(this.client);
  }
}
