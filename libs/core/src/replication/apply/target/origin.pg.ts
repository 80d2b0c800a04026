/**
 * Tags the writes of a session with a replication origin, so that the slots of the node leave them out
 * (changelog/wal/origins.pg.ts). Without the tag they are sent to all peers, which discard them.
 *
 * A replication origin can be active in only one session, and a server allows only a few origins. So the origins of a
 * node are numbered, and a session takes the first free one. A node never has more origins than it has had tagged
 * sessions at one time.
 */
import type pg from 'pg';
import { originPrefix } from '../../../model/names.ts';
import type { NodeAddress } from '../../../platform/config/settings.ts';
import { clearTimer, setTimer } from '../../../platform/runtime.ts';
import { briefOriginsMax } from '../../../postgres/connection-shares.ts';
import { destroySocket } from '../../../postgres/driver/fields.pg.ts';
import { runPrepared } from '../../../postgres/driver/statements.pg.ts';
import { quoteText } from '../../../postgres/identifier.ts';
import { mayRun, originTrials } from '../../../postgres/rights.pg.ts';
import { answerTimeoutMs } from '../../../postgres/timeouts.ts';

const originsMax = 1000;
const resetMs = 2000;

/**
 * Sets the commit time. A commit with a replication origin records the time that is set here, not the real commit time.
 * The backup archive needs the commit time to find the transactions before a given moment.
 */
const setTime = `pg_replication_origin_xact_setup('0/0', clock_timestamp())`;
const resetSql = 'select pg_replication_origin_session_reset()';

/** The replication origins from which a session takes one: `prefix`, followed by a number from 1 to `count`. */
interface Origins {
  readonly prefix: string;
  readonly count: number;
}

function takeSql({ prefix, count }: Origins): string {
  const block = `declare origin text; begin
    perform set_config('pgquorum.tagged', 'off', true);
    for place in 1..${count} loop
      origin := ${quoteText(prefix)} || place;
      begin
        perform pg_replication_origin_create(origin) where pg_replication_origin_oid(origin) is null;
        perform pg_replication_origin_session_setup(origin);
      exception
        when object_in_use or unique_violation then continue;
        when others then return;
      end;
      perform ${setTime}, set_config('pgquorum.tagged', 'on', true);
      return;
    end loop;
  end`;
  return `do ${quoteText(block)}; select current_setting('pgquorum.tagged', true) = 'on' as tagged`;
}

/** The replication origin of one session. The session's database role must be permitted to use replication origins. */
export class ReplicationOrigin {
  readonly #client: pg.Client;
  readonly #node: NodeAddress;
  /** Null while the session is not meant to be tagged. */
  #origins: Origins | null = null;
  #isSet = false;
  #lifted: Promise<void> | null = null;

  constructor(client: pg.Client, node: NodeAddress) {
    this.#client = client;
    this.#node = node;
  }

  get isSet(): boolean {
    return this.#isSet;
  }

  /**
   * Tags the session with the first free replication origin. Call this between transactions. If the server allows no
   * further origin, the session stays untagged.
   */
  async take(prefix: string, count = originsMax): Promise<void> {
    this.#origins = { prefix, count };
    const results: unknown = await this.#client.query(takeSql(this.#origins));
    this.#isSet = (results as pg.QueryResult<{ tagged: boolean | null }>[])[1]!.rows[0]!.tagged === true;
  }

  /**
   * Tags the transactions of `work`, and frees the origin afterwards. This adds no round trip, because nobody waits for
   * the reset. If the server does not answer the reset in time, the connection is closed, so that later work does not
   * hang.
   */
  async during<T>(prefix: string, work: () => Promise<T>): Promise<T> {
    // After a failure nobody knows whether the session is tagged, so it must not be used again.
    const giveUp = (): void => destroySocket(this.#client);
    const taken = this.take(`${prefix}brief/`, briefOriginsMax).catch(giveUp);
    try {
      return await work();
    } finally {
      await taken;
      if (this.#isSet) {
        const timer = setTimer(giveUp, answerTimeoutMs(this.#node, resetMs)).unref();
        void this.#client
          .query(resetSql)
          .catch(giveUp)
          .finally(() => clearTimer(timer));
      }
      this.#origins = null;
      this.#isSet = false;
    }
  }

  /** Sets the commit time of a tagged transaction. Call this in each transaction, before `lift`. */
  setTime(): Promise<unknown> {
    if (!this.#isSet) return Promise.resolve();
    return runPrepared(this.#client, { name: 'origin time', text: `select ${setTime}`, values: [] });
  }

  /** Removes the replication origin for the rest of the transaction, so that other nodes receive its later writes. */
  async lift(): Promise<void> {
    if (!this.#isSet) return;
    this.#lifted ??= runPrepared(this.#client, { name: 'publish', text: resetSql, values: [] }).then(() => {
      this.#isSet = false;
    });
    await this.#lifted;
  }

  /** Tags the session again. Call this after each transaction that may have called `lift`. */
  async restore(): Promise<void> {
    const wasLifted = this.#lifted !== null;
    this.#lifted = null;
    if (wasLifted && !this.#isSet && this.#origins !== null)
      await this.take(this.#origins.prefix, this.#origins.count);
  }
}

/** Runs statements of a transaction so that the slots of the node skip them. After a failure, close the session. */
export type Tagging = (work: () => Promise<unknown>) => Promise<void>;

/**
 * For large loads into tables that are not published yet. Without a tag, each slot would decode the rows and keep a
 * copy of them on disk until the commit. Call this before the transaction, because it may have to create the origin.
 */
export async function prepareTagging(client: pg.Client, node: NodeAddress): Promise<Tagging> {
  const origin = new ReplicationOrigin(client, node);
  if (await mayRun(client, ...Object.values(originTrials))) {
    const { rows } = await client.query<{ cluster: string }>('select cluster from pgquorum.node');
    // Only the first: if the transaction created another origin, sessions that want it would wait for the commit.
    await origin.take(`${originPrefix(rows[0]!.cluster, node.name)}brief/`, 1);
    await origin.lift();
  }
  return async (work) => {
    await origin.restore();
    await work();
    await origin.lift();
  };
}
