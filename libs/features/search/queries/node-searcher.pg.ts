/**
 * Runs a group of searches on a node. If the node is late, other replicas are asked for the same rows. The attempt that
 * is no longer needed is aborted, which also ends its statement on the server.
 */
import type pg from 'pg';
import { isToasted } from '#core/tables/vector-index.ts';
import { mapInSlices } from '#core/platform/event-loop/time-slices.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { firstAnswer, Hedging, type Attempt, type OnSecondRead } from '#core/nodes/index.ts';
import type { Node } from '#core/nodes/index.pg.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { statement } from '#core/tables/write-statements.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { coverShards } from '#core/model/shards/cover.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { remainingMs, type Deadline } from '#core/postgres/deadline.ts';
import { runPrepared } from '#core/postgres/driver/statements.pg.ts';
import { forUsers } from '#core/postgres/session.pg.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { isStatementError, isTemporary } from '#core/postgres/classify.ts';
import { inOneAnswer } from '#core/postgres/driver/pipeline.pg.ts';
import { checkStillHeld, isReached, type ReplicaRouter } from '#core/quorum/index.pg.ts';
import { notYetVisible, type Token } from '#core/quorum/index.ts';
import { CodeSearch } from './code-search.pg.ts';
import type { KeyList, UsedFilter } from '../codes/key-lists.ts';
import type { SearchMemory } from '../codes/memory.pg.ts';
import type { ByFields, FieldUse } from '../fields/remembered.pg.ts';
import { FilterSamples, type TimedSample } from './filter-samples.pg.ts';
import { isServedByIndex, splitTenant } from '#core/rows/index.ts';
import {
  findsFew,
  planByFields,
  planByPart,
  planFilteredCodes,
  planFilteredSearch,
  planLikeSimilar,
  planWithList,
  readsVectorIndex,
  unfilteredCodes,
  type CodePlan,
  type Explanation,
  type SearchPlan,
} from './plan.ts';
import {
  candidatesOf,
  describeIndex,
  indexOf,
  indexSetting,
  NodeIndexes,
  parseIndex,
  quantizationOf,
  type Entries,
  type NodeIndex,
} from './quantized.ts';
import type { SearchRequest } from './request.ts';
import type { Row } from './result.ts';
import {
  filterIdentity,
  searchStatement,
  type Search,
  type SearchStatement,
  type Wanted,
} from './statement.ts';

export interface FoundRows {
  /** The rows of each search. */
  readonly rows: readonly (readonly Row[])[];
  /** Names of the nodes that found them. */
  readonly nodes: readonly string[];
  /** How old the rows may be, or 0 if they are fresh. */
  readonly staleMs: number;
  /** Only for searches that ask for an explanation. */
  readonly explained: ReadonlyMap<Search, readonly Explanation[]>;
}

interface Asked {
  /** Null: all shards that the node has. */
  readonly shards: readonly ShardNumber[] | null;
  readonly deadline: Deadline;
}

/** If every node holds every shard, the first shard stands for all. */
export const anyShard = 0 as ShardNumber;

export class NodeSearcher {
  readonly #router: ReplicaRouter;
  readonly #memory: SearchMemory;
  readonly #onSecondRead: OnSecondRead | undefined;
  readonly #hedging = new Hedging();
  readonly #foreignShards = new ForeignShardFilter();
  readonly #samples = new FilterSamples();
  readonly #indexes = new NodeIndexes();

  constructor(router: ReplicaRouter, memory: SearchMemory, onSecondRead?: OnSecondRead) {
    this.#router = router;
    this.#memory = memory;
    this.#onSecondRead = onSecondRead;
  }

  /** All searches of `part` must have the same token. */
  async ask(
    node: Node,
    collection: CollectionRow,
    part: readonly Search[],
    { shards, deadline }: Asked,
  ): Promise<FoundRows> {
    const kind = kindOf(node, collection, part);
    const startedAt = monotonicMs();
    const { answer, from, askedTwice } = await firstAnswer({
      deadline,
      lateAfterMs: this.#hedging.begin(kind) * part.length,
      first: (until) => this.#askOne(node, collection, part, { shards, deadline: until }),
      second: () => this.#askOthers(node, collection, part, shards),
    });
    // Record the time for this node even if another node answered first. So if all nodes become slow, the threshold for
    // asking a second node rises.
    this.#hedging.answered(kind, (monotonicMs() - startedAt) / part.length);
    if (from === 'second') node.noticeLate();
    if (askedTwice) this.#onSecondRead?.({ late: node.name, outcome: from === 'second' ? 'won' : 'lost' });
    return answer;
  }

  /**
   * Asks other nodes for the same rows. Returns null if they do not have all shards, if they are clearly staler than
   * the late node, or if too many recent searches have asked a second node.
   */
  #askOthers(
    late: Node,
    collection: CollectionRow,
    part: readonly Search[],
    shards: readonly ShardNumber[] | null,
  ): Attempt<FoundRows> | null {
    const router = this.#router;
    const near = router.nodes.lateNear(late, collection.name);
    const others = [
      ...(near === undefined ? [] : [near]),
      ...router.nodes
        .anyOrder(collection.name)
        .filter(
          (node) =>
            node !== late && node.isUp && !node.isLate && !this.#memory.isLoading(node, collection.name),
        ),
    ];
    const asked = shards === null ? wholeReplica() : replicasOf();
    if (asked.length === 0) return null;
    if (asked.some(([node]) => node !== near) && !this.#hedging.take()) return null;
    return async (deadline) => {
      const found = await Promise.all(
        asked.map(([node, theirs]) => this.#askOne(node, collection, part, { shards: theirs, deadline })),
      );
      return {
        rows: part.map((_, at) => found.flatMap(({ rows }) => rows[at]!)),
        nodes: found.flatMap(({ nodes }) => nodes),
        staleMs: Math.max(...found.map(({ staleMs }) => staleMs)),
        explained: new Map(
          part.map((search) => [search, found.flatMap(({ explained }) => explained.get(search) ?? [])]),
        ),
      };
    };

    function wholeReplica(): (readonly [Node, null])[] {
      const other = router
        .withoutStale([late, ...others], collection, anyShard)
        .find((node) => node !== late);
      return other === undefined ? [] : [[other, null]];
    }

    function replicasOf(): (readonly [Node, readonly ShardNumber[]])[] {
      const map = router.freshMap(collection, shards!, [late, ...others]);
      const { nodes, missing } = coverShards(
        map,
        others.map(({ name }) => name),
      );
      return missing.length > 0
        ? []
        : [...nodes].map(([name, theirs]) => [others.find((node) => node.name === name)!, theirs] as const);
    }
  }

  #askOne(
    node: Node,
    collection: CollectionRow,
    part: readonly Search[],
    { shards, deadline }: Asked,
  ): Promise<FoundRows> {
    const work = async (client: pg.PoolClient): Promise<FoundRows> => {
      const staleMs = this.#router.staleMs(node, collection, shards ?? [anyShard]);
      await checkReached(client, collection, part[0]!.request.token, shards);
      const held = () => (shards === null ? Promise.resolve() : checkStillHeld(client, collection, shards));
      const explained = new Map<Search, [Explanation]>();
      const explain: Finding['explain'] = (search, how) => {
        const before = explained.get(search)?.[0].ms ?? 0;
        explained.set(search, [{ ...how, node: node.name, ms: before + how.ms }]);
      };
      const run = (searches: readonly Search[], of: readonly ShardNumber[] | null): Promise<Row[][]> =>
        findNearest(
          client,
          { collection, searches, shards: of },
          {
            node: node.name,
            codes: { node, memory: this.#memory },
            samples: this.#samples,
            indexes: this.#indexes,
            deadline,
            held,
            explain,
          },
        );
      const rows = await this.#foreignShards.around({ node, collection, shards }, part, run);
      return { rows, nodes: [node.name], staleMs, explained };
    };
    return node.read({ collection: collection.name, access: 'read' }, deadline, work, forUsers);
  }
}

/** The key under which latencies are tracked for hedging. Searches with the same key take about the same time. */
const kindOf = (node: Node, collection: CollectionRow, part: readonly Search[]): string =>
  [
    node.name,
    collection.name,
    part.some(({ request }) => request.exact),
    part.some(({ request }) => request.by === 'text'),
    part.some(({ request }) => request.filter !== null),
  ].join(' ');

/**
 * Throws `not_yet_visible` if the node lacks writes that the token names. If the node is only asked for some shards,
 * writes to other shards do not matter.
 */
async function checkReached(
  client: pg.PoolClient,
  collection: CollectionRow,
  token: Token | null,
  shards: readonly ShardNumber[] | null,
): Promise<void> {
  if (token === null) return;
  const writes = token.writes.filter(
    ({ id }) => shards === null || shards.includes(shardOf(id, collection.table)),
  );
  if (!(await isReached(client, collection, token, writes))) throw notYetVisible();
}

interface Finding {
  /** The node's name. */
  readonly node: string;
  readonly codes: { readonly node: Node; readonly memory: SearchMemory };
  readonly samples: FilterSamples;
  readonly indexes: NodeIndexes;
  readonly deadline: Deadline;
  /** Sent after the last search: checks that the node still holds the shards. */
  readonly held: () => Promise<void>;
  readonly explain: (search: Search, how: Omit<Explanation, 'node'>) => void;
  /** Set after an attempt has failed, perhaps because its index edition was dropped. A second failure is thrown. */
  readonly hasMissed?: true;
}

interface Searches {
  readonly collection: CollectionRow;
  readonly searches: readonly Search[];
  readonly shards: Wanted['shards'];
}

/** A search, and how to run it. */
interface Planned {
  readonly search: Search;
  readonly way: SearchPlan;
  /** The fallback plan, which compares all rows that pass the filter. */
  readonly all: SearchPlan;
  readonly sample: TimedSample | null;
  /** Set if the gateway may keep a list of the keys that pass. */
  readonly filter?: UsedFilter | null;
  /** Set if the gateway may remember the fields of the filter. */
  readonly fields?: FieldUse | null;
  /** An index of Postgres finds so few rows that remembering the fields would gain nothing. */
  readonly findsFew?: boolean;
}

/** Runs the searches. Starts again if their statements were built for an index that the node no longer has. */
async function findNearest(client: pg.PoolClient, searches: Searches, finding: Finding): Promise<Row[][]> {
  const { node, indexes } = finding;
  const index = indexes.of(node, searches.collection);
  const found = await findWith(client, searches, { ...finding, index }).catch((cause: unknown) => {
    // The edition of the asynchronous index may have been dropped. Or the node was replaced, and the new node's
    // edition with that number is for other vectors.
    const mayBeGone = typeof index !== 'string' && isStatementError(cause) && !isTemporary(cause);
    if (!mayBeGone || finding.hasMissed) throw cause;
    return { other: 'none', hasMissed: true } as const;
  });
  if (!('other' in found)) return found;
  const { other, ...missed } = found;
  indexes.note(node, searches.collection, other);
  return findNearest(client, searches, { ...finding, ...missed });
}

/**
 * If a search through an index returns fewer rows than requested, it is repeated as an exact search. The index may
 * reach only a part of the rows, or too few of those that pass the filter.
 */
async function findWith(
  client: pg.PoolClient,
  { collection, searches, shards }: Searches,
  finding: Finding & { readonly index: NodeIndex },
): Promise<Row[][] | { readonly other: NodeIndex }> {
  const { index } = finding;
  const expected = describeIndex(index);
  let ofNode = expected;
  const planning = { ...finding, client, collection, shards };
  const givenUp = new Set<Planned>();
  const run = async (batch: readonly Planned[]): Promise<Row[][]> => {
    if (batch.length === 0) return [];
    const found = await runPlanned(batch, planning);
    for (const [at, { hasGivenUp }] of found.entries()) if (hasGivenUp) givenUp.add(batch[at]!);
    ofNode = found.findLast((result) => (result.index ?? expected) !== expected)?.index ?? ofNode;
    const asksForIndex = batch.some(({ search, way }) => search.request.explain && way.kind === 'nearest');
    const { node, samples, deadline } = finding;
    const isIndexed =
      !asksForIndex ||
      (await samples.tableOf(client, { node, collection }, timeoutOf(deadline))).hasVectorIndex;
    return batch.map(({ search, way, sample }, at) => {
      const { rows, ms, byCodes } = found[at]!;
      const used = quantizationOf(way.kind === 'codes' ? index : indexOf(way, index));
      const kind = way.kind !== 'codes' ? way.kind : search.request.filter === null ? 'nearest' : 'index';
      if (search.request.explain)
        finding.explain(search, {
          way: way.kind === 'nearest' && !isIndexed ? 'all' : kind,
          rowsMatching: sample === null ? null : Math.round(sample.passing / sample.share),
          ...(used === 'none' ? {} : { quantization: used }),
          ...byCodes,
          ms: (sample?.ms ?? 0) + ms,
        });
      return rows;
    });
  };
  const beganMs = monotonicMs();
  const first = await awaitAll(searches.map((search) => plan(search, planning)));
  const measured = await planAgain([first, await run(first)], {
    // A plan that assumes a small tenant or few matching rows finds nothing if that assumption is wrong.
    needsIt: ({ way }, rows) => ('ifSmallTenant' in way || 'ifFoundAtMost' in way) && rows.length === 0,
    planning: { ...planning, measures: true },
    run,
  });
  const [planned, found] = await planAgain(measured, {
    needsIt: (plannedSearch) => givenUp.has(plannedSearch),
    planning: { ...planning, measures: true, withoutFields: true },
    run,
  });
  const short = planned.flatMap((plannedSearch, at) => {
    const { way, search, all } = plannedSearch;
    const mayMissRows = way.kind === 'codes' ? way.byFields === undefined : readsVectorIndex(way);
    const isShort = mayMissRows && found[at]!.length < search.request.k;
    return isShort ? [{ ...plannedSearch, way: all, at }] : [];
  });
  if (short.length > 0 && ofNode === expected)
    for (const [place, rows] of (await run(short)).entries()) found[short[place]!.at] = rows;
  for (const { fields } of planned) fields?.end((monotonicMs() - beganMs) / planned.length);
  return ofNode === expected ? found : { other: parseIndex(ofNode) };
}

interface Outcome extends Pick<Explanation, 'ms'> {
  readonly rows: Row[];
  readonly byCodes?: CodeSearch['explained'];
  /** The search must be planned again, without the remembered fields. */
  readonly hasGivenUp?: true;
  /** The description of the node's index, if the search has learned it. */
  readonly index?: string;
}

/** Runs all searches at the same time, so that they share their round trips. */
async function runPlanned(batch: readonly Planned[], planning: Planning): Promise<Outcome[]> {
  const { client, collection, shards, index } = planning;
  const plain = batch.filter(({ way }) => way.kind !== 'codes');
  const statements = await mapInSlices(plain, ({ search, way }) =>
    searchStatement(collection, search, { shards, way, index: typeof index === 'string' ? index : 'none' }),
  );
  const answers = runSearches(client, statements, planning);
  return awaitAll(
    batch.map(async (planned) =>
      planned.way.kind === 'codes'
        ? runByCodes(planned, planned.way, planning)
        : (await answers)[plain.indexOf(planned)]!,
    ),
  );
}

async function runByCodes(
  { search, filter = null }: Planned,
  plan: CodePlan,
  planning: Planning,
): Promise<Outcome> {
  const { client, collection, shards, index, codes } = planning;
  const retired = { rows: [], ms: 0, index: 'none' };
  const log = await codes.memory.open(
    client,
    { node: codes.node, collection: collection.name },
    index as Entries,
  );
  if (log === null) return retired;
  const send = async <R extends pg.QueryResultRow>(sent: SearchStatement) =>
    (await runSearches<R>(client, [sent], planning))[0]!;
  const byCodes = new CodeSearch(search, { ...codes, client, collection, shards, log, plan, filter, send });
  const rows = await byCodes.run();
  if (rows === 'retired') return retired;
  const { explained } = byCodes;
  if (rows === 'given up') return { rows: [], ms: explained.ms, hasGivenUp: true };
  codes.memory.onSearch?.(collection.name, explained.codes!);
  return { rows, ms: explained.ms, byCodes: explained };
}

interface Planning extends Finding, Pick<Wanted, 'shards'> {
  readonly client: pg.PoolClient;
  readonly collection: CollectionRow;
  /** The node's vector index on the whole table, as opposed to the index of a tenant. */
  readonly index: NodeIndex;
  /**
   * If set, the tenant's size is measured and the filter is sampled. Otherwise the plan may assume that an unknown
   * tenant is small, or that few rows pass a new filter.
   */
  readonly measures?: true;
  readonly withoutFields?: true;
}

type Results = readonly [planned: readonly Planned[], found: Row[][]];

interface Replanning {
  readonly needsIt: (planned: Planned, rows: readonly Row[]) => boolean;
  readonly planning: Planning;
  readonly run: (some: readonly Planned[]) => Promise<Row[][]>;
}

/** Plans some of the searches again, and repeats them. */
async function planAgain(results: Results, { needsIt, planning, run }: Replanning): Promise<Results> {
  const [planned, found] = results;
  const failed = planned.filter((plannedSearch, at) => needsIt(plannedSearch, found[at]!));
  if (failed.length === 0) return results;
  const anew = await awaitAll(failed.map(({ search }) => plan(search, planning)));
  const again = await run(anew);
  return [
    planned.map((plannedSearch) => anew[failed.indexOf(plannedSearch)] ?? plannedSearch),
    planned.map((plannedSearch, at) => again[failed.indexOf(plannedSearch)] ?? found[at]!),
  ];
}

/** Plans the search of a tenant. Returns null if the tenant is to be planned like any other filter. */
async function planTenant(search: Search, tenant: string, planning: Planning): Promise<Planned | null> {
  const { client, samples, deadline, measures } = planning;
  const { request } = search;
  const all = { kind: 'all', indexes: { metadata: false, ranges: [], columns: [] } } as const;
  const planned = { search, sample: null, all };
  const facts = measures
    ? await samples.measureTenant(client, { ...planning, tenant }, timeoutOf(deadline))
    : samples.largeTenant({ ...planning, tenant });
  if (facts === undefined) return { ...planned, way: { ...all, ifSmallTenant: true } };
  if (!facts.isLarge) return { ...planned, way: all };
  const { quantization } = facts;
  if (quantization === null || request.exact) return null;
  if (splitTenant(request.filter).rest === null)
    return { ...planned, way: { kind: 'nearest', isTenantIndexed: true, quantization } };
  const sampleOf = (filter: unknown) =>
    samples.of(client, { ...planning, request: { ...request, filter } }, timeoutOf(deadline));
  const [sample, whole] = await awaitAll([sampleOf(request.filter), sampleOf({ $tenant: tenant })]);
  // The tenant's index has only the tenant's rows, so the plan is based on their number.
  const way = planFilteredSearch(
    candidatesOf(request, quantization),
    { ...sample, rows: Math.max(whole.passing, sample.passing) },
    true,
  );
  return way.kind === 'index'
    ? { ...planned, sample, way: { ...way, isTenantIndexed: true, quantization } }
    : null;
}

async function plan(search: Search, planning: Planning): Promise<Planned> {
  const { collection, index, codes } = planning;
  const { request } = search;
  const planned = { search, sample: null, all: { kind: 'all' } } as const;
  if (request.by === 'text') return { ...planned, way: { kind: 'text' } };
  const nearest = typeof index === 'string' ? ({ kind: 'nearest' } as const) : unfilteredCodes;
  if (request.filter === null) return { ...planned, way: request.exact ? planned.all : nearest };
  const { tenant } = splitTenant(request.filter);
  const ofTenant = tenant === null ? null : await planTenant(search, tenant, planning);
  if (ofTenant !== null) return ofTenant;
  const mayUseFields = typeof index !== 'string' && !request.exact && !planning.withoutFields;
  const fields = mayUseFields ? codes.memory.useFields(codes.node, collection, request.filter) : null;
  const byFields = fields?.byFields ?? null;
  if (byFields?.isWhole) return { ...planned, way: planByFields(request.k, byFields) };
  const bySample = await planBySample(search, byFields, planning);
  if (!mayUseFields || bySample.findsFew) return bySample;
  // Even if this search has no use for the codes, later ones will have when its fields are loaded.
  await codes.memory.open(planning.client, { node: codes.node, collection: collection.name }, index);
  return { ...bySample, fields };
}

/** Plans a search by how many rows pass its filter. `byFields` decides a part of the filter. */
async function planBySample(search: Search, byFields: ByFields | null, planning: Planning): Promise<Planned> {
  const { client, collection, samples, deadline, index } = planning;
  const { request } = search;
  const planned = { search, sample: null, all: { kind: 'all' } } as const;
  const filter = useFilter(request, planning);
  const similar =
    planning.measures || filter?.list || byFields
      ? null
      : await samples.ofSimilar(client, { ...planning, request }, timeoutOf(deadline));
  const codes = {
    k: request.k,
    isBinary: quantizationOf(index) === 'binary',
    isToasted: isToasted(collection.definition),
    uses: filter?.uses ?? 1,
  };
  if (similar !== null && isServedByIndex(collection, request.filter, similar.indexes)) {
    const found = { ...planned.all, indexes: similar.indexes };
    const byCodes =
      typeof index === 'string' || request.exact ? null : planFilteredCodes(codes, similar, found);
    // A search by codes corrects a wrong estimate by itself. If that cannot cost much, it needs no sample of its own.
    if (byCodes?.kind === 'codes' && byCodes.candidatesMax === 0)
      return { ...planned, all: found, way: byCodes, filter };
    const guess = planLikeSimilar(request.k, similar);
    if (guess !== null) return { ...planned, way: guess, findsFew: findsFew(similar) };
  }
  const sample = filter?.list
    ? await sampleOfList(filter.list, planning)
    : await samples.of(client, { ...planning, request }, timeoutOf(deadline));
  const isFilterIndexed = isServedByIndex(collection, request.filter, sample.indexes);
  const all = isFilterIndexed ? { ...planned.all, indexes: sample.indexes } : planned.all;
  if (request.exact) return { search, sample, all, way: all };
  if (filter?.list) return { search, sample, all, filter, way: planWithList(codes, sample, all) };
  const byPart = byFields && planByPart(codes, { sample, all }, byFields);
  if (byPart !== null) return { search, sample, all, way: byPart };
  const way =
    typeof index === 'string'
      ? planFilteredSearch(candidatesOf(request, index), sample, isFilterIndexed)
      : planFilteredCodes(codes, sample, all);
  const mayHaveCodes =
    typeof index === 'string' && collection.definition.index.type === 'async' && sample.isVectorIndexed;
  return {
    search,
    sample,
    all,
    filter,
    findsFew: isFilterIndexed && way.kind === 'all' && findsFew(sample),
    way: mayHaveCodes && way.kind === 'all' ? { ...way, checksIndex: true } : way,
  };
}

/** A list says how many rows pass, so its filter needs no sample. */
async function sampleOfList({ hashes, rows }: KeyList, planning: Planning): Promise<TimedSample> {
  const table = await planning.samples.tableOf(planning.client, planning, timeoutOf(planning.deadline));
  return {
    ...table,
    rows: Math.max(rows, hashes.length),
    passing: hashes.length,
    found: null,
    share: 1,
    ms: 0,
  };
}

function useFilter(
  request: SearchRequest,
  { node, collection, shards, index, codes }: Planning,
): UsedFilter | null {
  const mayKeepList = typeof index !== 'string' && !request.exact && shards === null;
  const identity = mayKeepList ? filterIdentity(collection, request) : null;
  return identity === null ? null : codes.memory.useFilter(node, collection.name, identity);
}

const timeoutOf = (deadline: Deadline): number => Math.max(1, Math.ceil(remainingMs(deadline)));

/** The server's clock. Read before and after a search. */
const clockStatement = statement('select extract(epoch from clock_timestamp())::float8 * 1000 as ms');

/** The texts of searches with filters that each connection has prepared. */
const preparedTexts = new WeakMap<pg.PoolClient, Set<string>>();
const preparedMax = { texts: 20, characters: 6000 };

/** The server keeps a prepared statement until the connection ends, and filters can have any number of forms. */
function mayPrepare(client: pg.PoolClient, text: string): boolean {
  const texts = preparedTexts.get(client) ?? new Set();
  if (texts.size < preparedMax.texts && text.length <= preparedMax.characters)
    preparedTexts.set(client, texts.add(text));
  return texts.has(text);
}

/** Sends all searches before the first is answered. Each has its own transaction, so an error ends only one of them. */
async function runSearches<R extends pg.QueryResultRow = Row>(
  client: pg.PoolClient,
  statements: readonly SearchStatement[],
  { deadline, held }: Finding,
): Promise<{ readonly rows: R[]; readonly ms: number; readonly index: string | undefined }[]> {
  const timeout = String(timeoutOf(deadline));
  const clock = (isWanted: boolean) =>
    isWanted ? runPrepared<{ ms: number }>(client, { ...clockStatement, values: [] }) : undefined;
  const sent = statements.map(async ({ settings, text, values, isCommon, isTimed }, at) => {
    const bound = [timeout];
    // Send the values as parameters: the statement is prepared, and the server keeps each distinct SQL text until the
    // connection ends.
    const set = settings.map((parameter) => {
      const value = 'sql' in parameter ? parameter.sql : `$${bound.push(String(parameter.value))}`;
      return `set_config('${parameter.name}', ${value}, true) as "${parameter.name}"`;
    });
    const setting = statement(`select set_config('statement_timeout', $1, true), ${set.join(', ')}`);
    const [applied, began, found, ended] = await inOneAnswer(client, () =>
      awaitAll([
        runPrepared<{ [indexSetting]?: string }>(client, { ...setting, values: bound }),
        clock(isTimed),
        isCommon || mayPrepare(client, text)
          ? runPrepared<R>(client, { ...statement(text), values: [...values] })
          : client.query<R>(text, [...values]),
        clock(isTimed),
        at === statements.length - 1 ? held() : undefined,
      ]),
    );
    return {
      rows: found.rows,
      index: applied.rows[0]![indexSetting],
      ms: (ended?.rows[0]!.ms ?? 0) - (began?.rows[0]!.ms ?? 0),
    };
  });
  return awaitAll(sent);
}

/**
 * After a search has found a row of a shard that the node was not asked for, more such rows are expected for this long.
 * A node may keep them while a replica is down.
 */
const keptMs = 10_000;

interface ShardQuery {
  readonly node: { readonly name: string };
  readonly collection: Pick<CollectionRow, 'name' | 'table'>;
  /** Null: all shards that the node has. */
  readonly shards: readonly ShardNumber[] | null;
}

/**
 * Removes rows from search results if the node was not asked for their shard. Such rows belong to a shard that has
 * moved away and is not cleaned up yet, or SQL wrote them on this node.
 *
 * The server could skip them by looking up the shard of each row that it visits, but those lookups are half of its work
 * in a search for 200 rows. The shard follows from the key, and such rows are rarely among the results. So the results
 * are checked here first. The server filters by shard only if such rows were found on the node recently.
 */
class ForeignShardFilter {
  /** Node and collection -> the time until which rows of other shards are expected there. */
  readonly #met = new Map<string, number>();

  /**
   * Returns the rows that `run` finds for each search, but only those of these shards. The second argument of `run`
   * names the shards by which the server must filter. Null: no filter.
   */
  async around<S, R extends { readonly id: string }>(
    { node, collection, shards }: ShardQuery,
    searches: readonly S[],
    run: (searches: readonly S[], of: readonly ShardNumber[] | null) => Promise<R[][]>,
  ): Promise<R[][]> {
    const place = `${node.name} ${collection.name}`;
    if (shards === null || this.#isMet(place)) return run(searches, shards);
    const found = await run(searches, null);
    const asked = new Set(shards);
    const isLeft = ({ id }: R): boolean => !asked.has(shardOf(id, collection.table));
    const mixed = searches.filter((_, at) => found[at]!.some(isLeft));
    if (mixed.length === 0) return found;
    this.#met.set(place, monotonicMs() + keptMs);
    const again = await run(mixed, shards);
    return searches.map((search, at) => again[mixed.indexOf(search)] ?? found[at]!);
  }

  #isMet(place: string): boolean {
    const until = this.#met.get(place);
    if (until === undefined) return false;
    if (monotonicMs() < until) return true;
    this.#met.delete(place);
    return false;
  }
}
