/**
 * The loop `clashes` of a node. It applies changes that were blocked by a clash of unique values as soon as the
 * blocking row is gone, even if they have become dead letters. So a clash ends on every node when one of its rows is
 * deleted or gets another value, by whatever means. It also resolves the clashes of collections whose definition has a
 * rule for clashes.
 */
import type { Nodes } from '../../nodes/index.pg.ts';
import { inVersions } from '../../tables/key-sql.ts';
import { hasKey } from '../../tables/row-statements.ts';
import { versionTable } from '../../tables/trigger.ts';
import type { WriteChange } from '../../model/changes/change.ts';
import { compareVersions, versionFrom, type VersionFields } from '../../model/versioning/version.ts';
import { hasCode, isPgquorumError } from '../../platform/errors/error.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { sqlState } from '../../postgres/sqlstate.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import {
  ApplySession,
  applyTogether,
  ParkedApplier,
  decodeParked,
  findBlockingRow,
  noteClash,
  parkedAgeSql,
  type ParkedChange,
  type ParkedRow,
} from '../../replication/index.pg.ts';
import { clashColumns, classifyFailure, needsDecisionSql, type NotedClash } from '../../replication/index.ts';
import { DeadLetterStore } from '../dead-letters/dead-letter-store.pg.ts';
import { DeadLetterReplay } from '../dead-letters/replay.pg.ts';
import type { Clashes, ResolvedClash } from './clashes.pg.ts';

export interface ClashOptions {
  readonly node: ClusterNode;
  readonly nodes: Nodes;
  readonly clashes: Clashes;
  readonly logger: Logger;
  readonly onResolved: (resolved: ResolvedClash) => void;
}

const clashesPerRound = 50;
const changesPerKey = 20;
const childrenMax = 10_000;

/** `rule` is null unless the collection has a rule for resolving clashes, and the next try is due. */
type Noted = NotedClash & { readonly rule: 'delete' | 'merge' | null };

const pageSql = `select ${clashColumns}, case when ${needsDecisionSql}
    and (x.tried_at is null or x.tried_at < clock_timestamp() - interval '30 seconds')
    then c.definition -> 'conflicts' ->> 'clashes' end as rule
  from pgquorum.clash x join pgquorum.collection c on c.name = x.collection
  where (x.collection, x.key) > ($1, $2) order by x.collection, x.key limit ${clashesPerRound}`;

/**
 * Selects the parked changes or dead letters of a key, newest first. Once a change is applied, older changes that it
 * has seen are skipped.
 */
const waitingSql = (table: string, condition: string): string =>
  `select w.id::text, encode(w.payload, 'base64') as payload, ${parkedAgeSql('w')} from pgquorum.${table} w
   where w.collection = $1 and w.key = $2 and ${condition} order by w.id desc limit ${changesPerKey}`;

const ofKey = 'x.collection = $1 and x.key = $2';

export async function runClashes(options: ClashOptions, schedule: Schedule): Promise<void> {
  await using checks = WorkChecks.on(options.node.address);
  let after = ['', ''];
  let session: ApplySession | undefined;
  try {
    await every(schedule, async () => {
      if (!(await checks.isAny('exists (select from pgquorum.clash)'))) {
        await session?.close();
        session = undefined;
        return;
      }
      session ??= await ApplySession.open({
        node: options.node.address,
        application: 'pgquorum clashes',
        originName: null,
      });
      const { rows } = await session.client.query<Noted>(pageSql, after);
      after = rows.length < clashesPerRound ? ['', ''] : [rows.at(-1)!.collection, rows.at(-1)!.key];
      await new Round(options, session, schedule.signal).run(rows);
    });
  } finally {
    await session?.close();
  }
}

class Round {
  readonly #options: ClashOptions;
  readonly #session: ApplySession;
  readonly #signal: AbortSignal;
  readonly #replays: DeadLetterReplay;
  #hasReplayed = false;

  constructor(options: ClashOptions, session: ApplySession, signal: AbortSignal) {
    this.#options = options;
    this.#session = session;
    this.#signal = signal;
    this.#replays = new DeadLetterReplay({
      store: new DeadLetterStore(options.nodes),
      logger: options.logger,
    });
  }

  async run(clashes: readonly Noted[]): Promise<void> {
    this.#session.catalog.forgetAll();
    for (const clash of clashes) {
      if (this.#signal.aborted) return;
      try {
        if ((await this.#lasts(clash)) && clash.rule !== null) await this.#resolve(clash);
      } catch (cause) {
        // A table that is locked or has changed must not hold up the clashes of other tables.
        const { kind } = classifyFailure(cause);
        if (kind === 'connection' || kind === 'fatal') throw cause;
        this.#options.logger.debug(
          { err: cause, collection: clash.collection },
          'a clash cannot be checked now',
        );
      }
    }
    if (this.#hasReplayed) await this.#replayChildren();
  }

  /** Returns whether another row still blocks the key. If none does, applies the changes that have waited. */
  async #lasts({ collection, key }: NotedClash): Promise<boolean> {
    const { client } = this.#session;
    const read = async (sql: string): Promise<ParkedChange[]> =>
      (await client.query<ParkedRow>(sql, [collection, key])).rows.map(decodeParked);
    const parked = await read(waitingSql('parked', 'w.transaction = 0'));
    const letters = await read(waitingSql('dead_letter', `w.sqlstate = '${sqlState('unique_violation')}'`));
    const [newest] = [...parked, ...letters]
      .flatMap(({ change }) => (change.kind === 'write' ? [change] : []))
      .toSorted((a, b) => compareVersions(b.version, a.version));
    const isWanted = newest !== undefined && !(await this.#isOvertaken(newest));
    const other = isWanted ? await findBlockingRow(this.#session, newest) : null;
    if (other !== null) {
      await noteClash(this.#session, newest!, other);
      return true;
    }
    await this.#applyParked(parked);
    let isLocked = false;
    for (const { id } of letters) isLocked = (await this.#replay(id)) === 'locked' || isLocked;
    // Forget the clash, unless dead letters remain to be tried. A dead letter that has failed for another reason than a
    // lock is an ordinary dead letter now.
    if (!isLocked && letters.length < changesPerKey)
      await client.query(`delete from pgquorum.clash x where ${ofKey}`, [collection, key]);
    return false;
  }

  /** Whether this node has the version of the change, or one that wins against it. */
  async #isOvertaken({ collection, key, version }: WriteChange): Promise<boolean> {
    const table = await this.#session.catalog.table(collection);
    const { rows } = await this.#session.client.query<{ fields: VersionFields }>(
      `select json_build_array(v.epoch::text, v.hlc::text, v.origin, v.counter::text) as fields
       from ${versionTable(table)} v where ${hasKey(inVersions(table), 'v')}`,
      [JSON.stringify(key)],
    );
    return rows.some(({ fields }) => compareVersions(versionFrom(fields, version), version) >= 0);
  }

  /**
   * Applies parked changes at once. The loop `parked` would apply them too, but it may wait a minute before its next
   * try. If this call fails, that loop takes over.
   */
  async #applyParked(parked: readonly ParkedChange[]): Promise<void> {
    const session = this.#session;
    const { node, nodes, logger } = this.#options;
    await using applier = new ParkedApplier({ target: node, nodes: nodes.all, logger });
    const oldestFirst = parked.toReversed();
    const apply = () => applier.apply(session, oldestFirst, { lockTimeoutMs: 300, actions: 'wait' });
    await applyTogether(
      oldestFirst.map(({ change }) => change),
      { node: node.address, logger, retries: 1, session: () => session, apply },
    );
  }

  async #replay(number: string): Promise<'replayed' | 'locked' | 'refused'> {
    try {
      await this.#replays.replay(`${this.#options.node.name}.${number}`, 'pgquorum');
      this.#hasReplayed = true;
      return 'replayed';
    } catch (cause) {
      if (!hasCode(cause, 'replay_failed', 'dead_letter_not_found')) throw cause;
      return cause.extra['failure'] === 'retry' ? 'locked' : 'refused';
    }
  }

  /**
   * Replays the dead letters that violated a foreign key. If foreign keys are checked for replicated rows, the rows
   * that refer to a blocked row have become dead letters too.
   */
  async #replayChildren(): Promise<void> {
    while (this.#hasReplayed && !this.#signal.aborted) {
      this.#hasReplayed = false;
      const { rows } = await this.#session.client.query<{ id: string }>(
        `select d.id::text from pgquorum.dead_letter d where d.sqlstate = $1 order by d.id limit ${childrenMax}`,
        [sqlState('foreign_key_violation')],
      );
      for (const { id } of rows) if (!this.#signal.aborted) await this.#replay(id);
    }
  }

  /**
   * Resolves the clash by the rule of its collection. Every node that has recorded the clash tries this, but only the
   * first to get the lease still finds both rows.
   */
  async #resolve(clash: Noted): Promise<void> {
    const { clashes, logger, onResolved } = this.#options;
    const { collection, key, rule } = clash;
    let problem: string | null = null;
    try {
      const decision = { keep: null, merge: rule === 'merge', decidedBy: `clashes: ${rule}` };
      const resolved = await clashes.resolve(clash.id, decision, this.#signal);
      const { id, conflicts, moved } = resolved;
      logger.info({ collection, clash: id, conflicts, moved }, 'resolved a clash of unique values');
      onResolved(resolved);
    } catch (cause) {
      if (this.#signal.aborted) return;
      if (!isPgquorumError(cause)) throw cause;
      if (cause.code !== 'clash_not_found') problem = cause.detail;
    }
    await this.#session.client.query(
      `update pgquorum.clash x set problem = $3, tried_at = clock_timestamp() where ${ofKey}`,
      [collection, key, problem],
    );
  }
}
