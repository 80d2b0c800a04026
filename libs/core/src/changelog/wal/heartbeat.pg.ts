/**
 * Writes the heartbeat row of this node, so that its peers can show the true lag while nobody writes. The heartbeat
 * also tests whether the node can write: pgquorum.unwritable finds the session of the heartbeat by `application_name`.
 */
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import type { ClusterClock } from '../../platform/cluster-clock.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { wallClockMs } from '../../platform/runtime.ts';

const application = 'pgquorum heartbeat';
/**
 * Page counts for pgquorum.disk_test: pages written per heartbeat (`usual`), written after the disk was full
 * (`afterFull`), and kept before a truncate (`kept`). A disk that was full needs more than a few free pages to count as
 * usable.
 */
export const testPages = { usual: 1, afterFull: 512, kept: 256 };

/**
 * Updates the heartbeat, and records the current WAL position and dot counter in pgquorum.pulse. Every status probe
 * reads these records, so few are kept, for one hour at most: all from the last minute, those from the start of each
 * earlier minute, and the oldest. Records more than one hour in the future are deleted too; they exist if the clock was
 * set back.
 */
const beatSql = `with beat as (
    update pgquorum.heartbeat h set at = clock_timestamp(),
      received = case when exists (select from pgquorum.archive) then pgquorum.received(h.received, $2, $3) end
    from pgquorum.node n where h.number = n.number
  ), pulse as (
    insert into pgquorum.pulse (position, at, dot) select (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::bigint,
    clock_timestamp(), d.last_value from pgquorum.dot d on conflict do nothing
  ), forgotten as (
    delete from pgquorum.pulse where at not between statement_timestamp() - interval '1 hour'
    and statement_timestamp() + interval '1 hour' or at < statement_timestamp() - interval '1 minute'
    and extract(second from at) >= 2 and position > (select min(first.position) from pgquorum.pulse first)
  ), tested as (
    insert into pgquorum.disk_test (filler) select repeat('x', 1000)::bytea from generate_series(1, $1::integer)
  )
  select d.last_value as dot, (pg_relation_size('pgquorum.disk_test') / 8192)::integer as pages from pgquorum.dot d`;

interface Beat {
  readonly dot: string;
  readonly pages: number;
}

/**
 * Runs until the signal aborts or the connection to the node is lost. Each heartbeat is sent to all peers, and each
 * peer records its arrival with a write. So if nothing was written since the previous heartbeat, the next one waits for
 * `idleMs`.
 */
export async function runHeartbeat(
  node: NodeAddress,
  idleMs: number,
  schedule: Schedule,
  clock: ClusterClock,
): Promise<void> {
  const answerWithinMs = Math.max(5000, 3 * schedule.everyMs);
  let before: string | null = null;
  await withConnection(node, { application, answerWithinMs }, (client) => {
    const heart = new HeartbeatSender(client, node.name, clock);
    return every(schedule, async () => {
      const dot = await heart.beat();
      const isIdle = dot === before;
      before = dot;
      return isIdle ? idleMs : schedule.everyMs;
    });
  });
}

class HeartbeatSender {
  readonly #client: pg.Client;
  readonly #node: string;
  readonly #clock: ClusterClock;
  #isDiskFull = false;

  constructor(client: pg.Client, node: string, clock: ClusterClock) {
    this.#node = node;
    this.#clock = clock;
    this.#client = client;
  }

  /** Returns the dot counter, or null if the disk has no space even for the heartbeat. */
  async beat(): Promise<string | null> {
    const tested = await this.#write(this.#isDiskFull ? testPages.afterFull : testPages.usual);
    if ((tested === null) !== this.#isDiskFull) {
      this.#isDiskFull = tested === null;
      // Changing `application_name` needs no disk space, and every process can read it.
      const name = this.#isDiskFull ? `${application}, disk full` : application;
      await this.#client.query(`select set_config('application_name', $1, false)`, [name]);
    }
    if (tested === null) return (await this.#write(0))?.dot ?? null;
    if (tested.pages >= testPages.kept) await this.#emptyTest();
    return tested.dot;
  }

  /** Returns null if the disk is full. */
  async #write(pages: number): Promise<Beat | null> {
    // Before the time of the cluster is known, the heartbeat makes no claim about when it was sent.
    const values = [pages, this.#clock.knows(this.#node) ? wallClockMs() : null, this.#clock.errors];
    try {
      return (await this.#client.query<Beat>({ name: 'beat', text: beatSql, values })).rows[0]!;
    } catch (cause) {
      if (!hasCondition(cause, 'disk_full')) throw cause;
      return null;
    }
  }

  /** If a dump has locked the table, this is skipped, and a later heartbeat empties the table. */
  async #emptyTest(): Promise<void> {
    try {
      await this.#client.query('lock table pgquorum.disk_test nowait; truncate pgquorum.disk_test');
    } catch (cause) {
      if (!hasCondition(cause, 'lock_not_available', 'disk_full')) throw cause;
    }
  }
}
