/**
 * One search through the index `async` on one node (docs/internals/vector-index.md). The codes name candidates, and
 * Postgres ranks them: it adds the entries that the codes lack, tests the filter, and compares the rows' own vectors.
 *
 * The distances of the matches then show whether enough candidates were ranked (codes/query-vector.ts). If not, the
 * search sends more. This one rule covers filters, outdated entries and query vectors for which the codes say little.
 */
import type pg from 'pg';
import type { Node } from '#core/nodes/index.pg.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { marginDeviations, type Codebook } from '#core/tables/vector-index.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { textArray } from '#core/postgres/binary-array.ts';
import { encodeBits } from '#core/quorum/index.ts';
import { writtenSinceListMax, type KeyList, type UsedFilter } from '../codes/key-lists.ts';
import {
  boundEstimateSql,
  hasAllMarksSql,
  isServingSql,
  isValidSql,
  scanLog,
  stampSql,
  unseenSql,
  type Position,
} from '../codes/log.pg.ts';
import type { Loaded, Log, SearchMemory } from '../codes/memory.pg.ts';
import {
  costOf,
  cutoffFor,
  queryVectorOf,
  type Deviations,
  type Near,
  type QueryVector,
} from '../codes/query-vector.ts';
import type { ScanGoal } from '../codes/scanner.ts';
import { hashesOf, type Candidates } from '../codes/store.ts';
import type { ByFields } from '../fields/remembered.pg.ts';
import type { Bind } from '#core/rows/index.ts';
import type { CodePlan, Explanation } from './plan.ts';
import { candidatesMax } from './request.ts';
import type { Row } from './result.ts';
import { listStatement, rankStatement, type Search, type SearchStatement, type Wanted } from './statement.ts';

/** The best estimates are too low by about this many deviations, because they were chosen for being low. */
const optimism = 0.6;
/** A scan returns this many entries for each that is expected to be as near as a match. */
const scannedPerMatch = (recall: number): number => Math.max(3, Math.ceil(-2.3 * Math.log(1 - recall)));
/** A scan judges by at least this many entries whether further cells are worth reading. */
const judgedMin = 100;
/** If more entries than these, and than the memory has, are missing there, Postgres scans the log instead. */
const unseenMax = 10_000;

export interface CodeSearchOptions extends Pick<Wanted, 'shards'> {
  readonly client: pg.PoolClient;
  readonly node: Node;
  readonly collection: CollectionRow;
  readonly memory: SearchMemory;
  readonly log: Log;
  readonly plan: CodePlan;
  readonly filter: UsedFilter | null;
  readonly send: <R extends pg.QueryResultRow>(
    statement: SearchStatement,
  ) => Promise<{ rows: R[]; ms: number }>;
}

/**
 * `behind`: the log has entries that the codes lack; the statement has ranked these too. It has ranked nothing if the
 * codes are `far behind`, if their position is `invalid`, or if the edition is `retired`.
 */
type Verdict = 'current' | 'behind' | 'far behind' | 'invalid' | 'retired';

/** The rows that may pass the filter: by the remembered fields, by a kept list, or by one that was just read. */
type Among = ByFields | Listed<'kept list'> | Listed<'new list'>;
type Listed<Kind> = { readonly kind: Kind } & KeyList;
/** Fields and kept lists come from earlier searches, so they do not know the rows that were updated since. */
const isKept = (among: Among | null): among is ByFields | Listed<'kept list'> =>
  among !== null && among.kind !== 'new list';
const amongListed = { share: 1, candidatesMax: Infinity };

interface Scan extends Candidates {
  readonly position: Position;
  /** Null if Postgres has scanned the log. */
  readonly loaded: Loaded | null;
}

export class CodeSearch {
  readonly #search: Search;
  readonly #options: CodeSearchOptions;
  readonly #near: Near;
  readonly #query: QueryVector;
  #usesMemory = true;
  #ms = 0;
  #ranked = 0;
  #compared: number | null = null;

  constructor(search: Search, options: CodeSearchOptions) {
    this.#search = search;
    this.#options = options;
    this.#near = decode(search.near!, options.collection.definition.vectorType === 'bit');
    this.#query = queryVectorOf(this.#near, options.log.codebook);
  }

  get explained(): Pick<Explanation, 'ms' | 'codes' | 'compared' | 'fields' | 'candidates'> {
    const { byFields } = this.#options.plan;
    return {
      ms: this.#ms,
      codes: this.#usesMemory ? 'gateway' : 'node',
      ...(this.#compared !== null && { compared: this.#compared }),
      ...(byFields && { fields: byFields.names }),
      candidates: this.#ranked,
    };
  }

  /**
   * Returns fewer than `k` rows if the caller has to compare all rows. A search by fields is different: it returns all
   * rows that pass if they are fewer, and gives up if the caller has to plan it without the fields.
   */
  async run(): Promise<Row[] | 'retired' | 'given up'> {
    const { plan, filter, memory } = this.#options;
    if (plan.byFields !== undefined) return this.#rounds(plan.byFields, plan);
    if (filter?.list) {
      const found = await this.#rounds({ kind: 'kept list', ...filter.list }, amongListed);
      if (found !== 'given up') return found;
      memory.lists?.forget(filter.name);
    }
    if (plan.candidatesMax > 0) {
      const found = await this.#rounds(null, plan);
      if (found !== 'given up') return found;
    }
    const listed = await this.#listKeys();
    const found = listed === null ? [] : await this.#rounds(listed, amongListed);
    return found === 'given up' ? [] : found;
  }

  /** Lists the keys that pass the filter, and keeps them for later searches. */
  async #listKeys(): Promise<Among | null> {
    const { plan, log, filter, memory, collection, shards, send } = this.#options;
    if (plan.listsKeys === null || log.loaded === null || !this.#usesMemory) return null;
    const { position, entries: rows } = log.loaded;
    const listed = await send<{ keys: Buffer | null; stamp: string }>(
      listStatement(collection, this.#search, {
        shards,
        way: plan.listsKeys,
        stampSql: stampSql(log.codebook),
      }),
    );
    this.#ms += listed.ms;
    const { keys, stamp } = listed.rows[0]!;
    if (keys === null) return null;
    const list = { hashes: await hashesOf(keys), position, stamp, rows };
    if (filter !== null) memory.lists?.keep(filter.name, list);
    return { kind: 'new list', ...list };
  }

  async #rounds(
    among: Among | null,
    plan: Pick<CodePlan, 'share' | 'candidatesMax'>,
  ): Promise<Row[] | 'retired' | 'given up'> {
    const { k, recall, filter } = this.#search.request;
    const { metric } = this.#options.collection.definition;
    const most = Math.min(plan.candidatesMax, candidatesMax);
    const depth = Math.ceil(k / plan.share);
    const perMatch = this.#query.kind === 'whole' ? 2 : scannedPerMatch(recall);
    const count = Math.min(most, Math.max(judgedMin, perMatch * (depth + 4)));
    // The rows that pass a filter may lie in any cells, whatever the trials of other searches have shown.
    const trust = filter === null ? (this.#options.log.loaded?.store.trust ?? null) : null;
    const cells = trust?.next({ k, recall }) ?? 'all';
    const best = Math.min(count, Math.max(judgedMin, 3 * depth));
    const enough = { best, gainMax: 0.7 * best * (1 - recall), isTrial: cells === 'trial' };
    let scan = await this.#scan({ count, enough: cells === 'all' ? null : enough }, among);
    if (scan === null) return 'given up';
    const { late } = scan;
    let end = firstGuess(scan, { k, depth, recall });
    let rows: Row[] = [];
    const sent = new Set<string>();
    for (;;) {
      const cutoff = scan.estimates[end] ?? scan.bound;
      const keys = scan.keys.slice(0, end).filter((key) => !sent.has(key));
      const ranked = await this.#rank([...rows.map(({ id }) => id), ...keys], { scan, cutoff, among });
      if (ranked === 'retired') return ranked;
      if (ranked === 'unusable') {
        if (isKept(among)) return 'given up';
        if (scan.loaded === null) return [];
        this.#usesMemory = false;
        return among === null ? this.#rounds(null, plan) : [];
      }
      if ((ranked[k - 1]?.distance ?? Infinity) > (rows[k - 1]?.distance ?? Infinity)) {
        // A match was deleted or changed between two rounds. A row that an earlier round has rejected may replace it.
        rows = [];
        sent.clear();
        continue;
      }
      rows = ranked;
      this.#ranked += keys.length;
      const costs = rows.map(({ distance }) => costOf(metric, distance!));
      const deviations = deviationsOf(scan, depth);
      const needed = rows.length < k ? Infinity : cutoffFor(costs, deviations, recall);
      // Whole vectors as codes differ from the rows' own distances only by rounding.
      const isEnough = needed <= cutoff + 1e-6 * Math.abs(cutoff);
      // If the nearest entries are outdated, the matches may be in the very cells that the scan has left out.
      const needsAllCells =
        (costs[k - 1] ?? Infinity) > scan.judgedUpTo + marginDeviations * deviations.typical;
      if (cutoff === Infinity || (isEnough && !needsAllCells)) {
        if (late !== null) trust!.note({ k, recall }, rows.filter(({ id }) => late.has(id)).length);
        return rows;
      }
      if (end >= most || Number.isNaN(needed - cutoff)) return 'given up';
      for (const key of keys) sent.add(key);
      const endMax = Math.min(most, 4 * (end + k));
      if (needsAllCells || (needed > scan.bound && scan.keys.length < endMax))
        scan = await this.#scan({ count: Math.min(most, 4 * endMax), enough: null }, among);
      if (scan === null) return 'given up';
      end = Math.max(end + 1, Math.min(endMax, countUpTo(scan, needed)));
    }
  }

  /** Returns null if the scan needs fields that the gateway no longer has. */
  async #scan(goal: ScanGoal, among: Among | null): Promise<Scan | null> {
    const { client, log } = this.#options;
    const { loaded, codebook } = log;
    if (loaded !== null && this.#usesMemory) {
      const asked = (of: Codebook): QueryVector =>
        of === codebook ? this.#query : queryVectorOf(this.#near, of);
      const found = await loaded.store.nearest(
        loaded.source,
        asked,
        goal,
        among && (among.kind === 'fields' ? among.test : among.hashes),
      );
      if (found !== null) {
        this.#compared = (this.#compared ?? 0) + found.compared!;
        return { ...found, position: loaded.position, loaded };
      }
      if (log.loaded !== loaded) return this.#scan(goal, among);
    }
    if (among?.kind === 'fields') return null;
    this.#usesMemory = false;
    const beganMs = monotonicMs();
    // A second scan of the log would cost much more than some further entries.
    const found = await scanLog(client, codebook, this.#query, {
      count: Math.min(candidatesMax, 4 * goal.count),
    });
    this.#ms += monotonicMs() - beganMs;
    return { ...found, loaded: null };
  }

  /**
   * Ranks the rows with these keys, and those whose entries the scan could not know, up to the estimate `cutoff`. With
   * fields or a kept list, also the rows that were updated since their position.
   */
  async #rank(
    keys: readonly string[],
    { scan, cutoff, among }: { readonly scan: Scan; readonly cutoff: number; readonly among: Among | null },
  ): Promise<Row[] | 'retired' | 'unusable'> {
    const { collection, shards, log, memory, node, send } = this.#options;
    const { codebook } = log;
    const { loaded } = scan;
    const { position } = among === null || among.kind === 'fields' ? scan : among;
    const kept = isKept(among) ? among : null;
    const sql = (bind: Bind) => {
      const unseen = unseenSql(codebook, position, bind);
      const most = `${bind(kept ? writtenSinceListMax : Math.max(unseenMax, loaded?.entries ?? 2 ** 30))}::int`;
      const hasAllMarks = kept
        ? hasAllMarksSql(codebook, position, `${bind(kept.stamp)}::text`, bind)
        : 'true';
      return {
        verdict: `case when not ${isServingSql(codebook, bind)} then 'retired'
          when not ${isValidSql(position, bind)} or not ${hasAllMarks} then 'invalid'
          else (select case when count(*) = 0 then 'current'
              when count(${kept ? '*' : 'e.code'}) = ${most} then 'far behind' else 'behind' end
            from (select e.code from ${unseen} e limit ${most}) e) end`,
        ranksIf: `v.verdict in ('current', 'behind')`,
        keys: `${bind(textArray([...keys, ...(loaded?.source.longKeys ?? [])]))}::text[] || array(
          select e.key collate "default" from ${unseen} e where v.verdict = 'behind'
            and (${boundEstimateSql(codebook, this.#query, bind)} <= ${bind(cutoff)}::float8
              or ${kept ? 'e.code is null' : 'false'}))`,
      };
    };
    const { rows, ms } = await send<Row & { verdict: Verdict }>(
      rankStatement(collection, this.#search, { shards, sql }),
    );
    this.#ms += ms;
    const { verdict } = rows[0]!;
    if (verdict === 'retired') return verdict;
    if (verdict === 'invalid' && loaded !== null && kept === null) memory.invalidate(node, log, loaded);
    else if (verdict !== 'current') memory.follow(node, log);
    if (verdict === 'invalid' || verdict === 'far behind') return 'unusable';
    return rows.filter(({ distance }) => distance !== null && !Number.isNaN(distance));
  }
}

/** Reads pgvector's binary or text format. */
function decode(near: Buffer | string, isBits: boolean): Near {
  if (isBits) return (typeof near === 'string' ? encodeBits(near) : near).subarray(4);
  if (typeof near === 'string') return Float32Array.from(JSON.parse(near) as number[]);
  const numbers = new Float32Array(near.length / 4 - 1);
  const bytes = Buffer.from(numbers.buffer);
  near.copy(bytes, 0, 4);
  bytes.swap32();
  return numbers;
}

function deviationsOf({ deviations }: Candidates, depth: number): Deviations {
  const best = deviations.slice(0, 4 * depth + 10);
  const squares = best.reduce((sum, deviation) => sum + deviation ** 2, 0);
  return {
    typical: Math.sqrt(squares / Math.max(1, best.length)),
    least: deviations.reduce((least, deviation) => Math.min(least, deviation), Infinity),
  };
}

function countUpTo({ estimates }: Candidates, limit: number): number {
  let count = 0;
  while (count < estimates.length && estimates[count]! <= limit) count += 1;
  return count;
}

/** How many candidates the first round ranks. It assumes that the `k` matches are spread over the best `depth`. */
function firstGuess(
  scan: Candidates,
  { k, depth, recall }: { k: number; depth: number; recall: number },
): number {
  const { estimates } = scan;
  const least = Math.ceil(depth * (1 + 1.5 / Math.sqrt(k)));
  if (estimates.length <= least) return estimates.length;
  const deviations = deviationsOf(scan, depth);
  const costs = Array.from({ length: k }, (_, at) => estimates[Math.ceil(((at + 1) * depth) / k) - 1]!);
  const tooLow = (marginDeviations + optimism) * deviations.typical;
  return Math.max(least, countUpTo(scan, cutoffFor(costs, deviations, recall) + tooLow));
}
