/**
 * Compares one collection on all reachable nodes:
 * 1. Reads digests of all shards in one pass over each version table.
 * 2. Compares the keys of differing buckets, in pages of limited size.
 * 3. Waits until everything committed so far is applied everywhere, and reads the differing keys again.
 * 4. Repairs the keys that still differ, if asked to. Only this step writes rows.
 */
import type { Limiters } from '../../platform/bandwidth/limiter.ts';
import { keyText, type KeyTexts } from '../../model/changes/change.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { isUnreachable } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { emptyClock, join, sameClock, type Clock } from '../../model/clocks/clock.ts';
import type { RefusedState } from '../copy/port.ts';
import { drain } from '../drain/drain.ts';
import { heardWithin, logsOf } from '../drain/log-replica.pg.ts';
import {
  differenceOf,
  differingBuckets,
  differsOnlyInVersions,
  bypassedTriggers,
  lackingOrigins,
  verdictOf,
  type BucketDigest,
  type KeyViews,
} from './compare.ts';
import { readViews, mergeKeys, repairKeys, type FoundDifference } from './repair.pg.ts';
import { addDifference, note, reportedViews, type Report } from './report.ts';
import type { Repair } from './request.ts';
import { differingShards, recordDifference } from './verified.pg.ts';
import { VerifyNode, type Horizons } from './verify-node.pg.ts';

export interface PassOptions {
  readonly cluster: string;
  readonly collection: string;
  readonly deep: boolean;
  readonly repair: Repair;
  readonly nodes: readonly ClusterNode[];
  /** The bandwidth limits for copying differing states. */
  readonly limiters?: Limiters | undefined;
  readonly logger: Logger;
  readonly signal: AbortSignal;
  /** How long to wait for changes that are still being replicated. After that, a key counts as `inFlight`. */
  readonly catchUpMs?: number;
  /**
   * How often a key that keeps changing is checked. One check shows that each node has all earlier writes of the key.
   * Further checks only try to find the nodes equal, and each of them waits for replication.
   */
  readonly checksMax?: number;
  readonly pageKeys?: number;
  /** The name of a node that is compared even for shards in which its role is still `joining`. */
  readonly joining?: string;
  /** With a repair: also merge keys whose changes have not arrived in time, and may still be on their way. */
  readonly mergeOpen?: boolean;
  /**
   * With a repair: the writes of an unreachable origin are copied only after it has been silent for this long. Default:
   * at once.
   */
  readonly silentMs?: number;
  /** One node is enough. The only full node of a cluster has nobody to compare with, but must purge. */
  readonly mayBeAlone?: boolean;
}

export interface RefusedRow extends RefusedState {
  /** The node that has the row. */
  readonly source: string;
}

interface Confirmed extends FoundDifference {
  /** The origins whose writes some node lacks. */
  readonly lacking: readonly number[];
}

interface Undecided extends FoundDifference {
  /** All nodes have the earlier writes of the key, and differ only in later ones. */
  readonly isFlowing?: boolean;
}

const lacksOnly = ({ lacking }: Confirmed, origins: ReadonlySet<number>): boolean =>
  lacking.length > 0 && lacking.every((origin) => origins.has(origin));

const checksMaxDefault = 4;
const catchUpMsDefault = 30_000;
/** The wait for replication is cut to this time after a node was found to lag in this pass. */
const laggingMs = 2000;

export class CollectionPass implements AsyncDisposable {
  readonly nodes: readonly VerifyNode[];
  /** Whether all nodes of the cluster take part, and none of them is joining. */
  readonly complete: boolean;
  readonly #options: PassOptions;
  readonly #report: Report;
  readonly #close = (): void => void this[Symbol.asyncDispose]();
  #horizons: Horizons = new Map();
  /** Shards whose purge horizon differs between nodes. */
  readonly #uneven = new Set<number>();
  #digests: ReadonlyMap<string, readonly BucketDigest[]> = new Map();
  #differing: ReadonlyMap<number, readonly number[]> = new Map();
  #lagging = false;
  /** Shard -> the keys that differ and were not repaired. */
  readonly #left = new Map<number, { inVersions: number; inRows: number }>();
  /** Shards with undecided keys: their changes did not arrive, or the shard was moved. */
  readonly #undecided = new Set<number>();
  /** The shards for which earlier verifications have recorded unrepaired differences. */
  #differedBefore: ReadonlySet<number> | undefined;

  private constructor(options: PassOptions, nodes: readonly VerifyNode[], report: Report) {
    this.#options = options;
    this.nodes = nodes;
    this.complete = nodes.length === options.nodes.length && nodes.every((node) => !node.joining);
    this.#report = report;
    // A statement may take long, so an abort closes the connections.
    options.signal.addEventListener('abort', this.#close, { once: true });
  }

  /** Adds its findings to `report`. Rejects if fewer than two nodes are reachable. */
  static async open(options: PassOptions, report: Report): Promise<CollectionPass> {
    options.signal.throwIfAborted();
    const opened = await Promise.allSettled(
      options.nodes.map((node) =>
        VerifyNode.open({ ...options, node, withJoining: node.name === options.joining }),
      ),
    );
    const nodes = opened.flatMap((outcome) => (outcome.status === 'fulfilled' ? [outcome.value] : []));
    const pass = new CollectionPass(options, nodes, report);
    try {
      for (const [at, outcome] of opened.entries()) {
        if (outcome.status === 'fulfilled') continue;
        if (!isUnreachable(outcome.reason)) throw outcome.reason;
        note(report.unreachable, options.nodes[at]!.name);
      }
      const { repair } = options;
      if (repair.kind === 'prefer' && !nodes.some((node) => node.name === repair.node))
        throw new PgquorumError('node_unreachable', `node ${repair.node}, whose rows are preferred`);
      if (nodes.length < (options.mayBeAlone === true ? 1 : 2))
        throw new PgquorumError(
          'node_unreachable',
          `only ${nodes.length} of the nodes to compare can be reached`,
        );
      if (options.deep) pass.#checkColumns();
      await pass.#readHorizons();
      return pass;
    } catch (cause) {
      await pass[Symbol.asyncDispose]();
      throw cause;
    }
  }

  /** Numbers of the nodes that were not reachable. */
  get #unreachable(): ReadonlySet<number> {
    const reached = new Set(this.nodes.map((node) => node.name));
    return new Set(this.#options.nodes.filter(({ name }) => !reached.has(name)).map(({ number }) => number));
  }

  get shards(): number {
    return this.nodes[0]!.table.shards;
  }

  #checkColumns(): void {
    const [first, ...others] = this.nodes;
    const other = others.find((node) => node.columns !== first!.columns);
    if (other !== undefined)
      throw new PgquorumError(
        'schema_drift',
        `the columns of ${this.#options.collection} differ between ${first!.name} and ${other.name}, so rows ` +
          'cannot be compared',
      );
  }

  async #readHorizons(): Promise<void> {
    const joined = new Map<number, Clock>();
    const read = [];
    for (const node of this.nodes) read.push(await node.readHorizons());
    for (const horizons of read)
      for (const [shard, horizon] of horizons)
        joined.set(shard, join(joined.get(shard) ?? emptyClock, horizon));
    for (const [shard, horizon] of joined)
      if (read.some((horizons) => !sameClock(horizons.get(shard) ?? emptyClock, horizon)))
        this.#uneven.add(shard);
    this.#horizons = joined;
    for (const node of this.nodes) node.useHorizons(joined);
  }

  /** Compares these shards, or all, and repairs them if asked to. */
  async compare(shards?: readonly number[]): Promise<void> {
    const wanted = shards ?? Array.from({ length: this.shards }, (_, shard) => shard);
    await this.digest(wanted);
    for (const shard of wanted) {
      this.#options.signal.throwIfAborted();
      await this.shard(shard);
    }
  }

  /**
   * Copies to one node everything that the other nodes had of these shards when `gather` was called. Unlike a repair,
   * it waits for no change log and reports nothing: it merges all keys that differ. Returns the first row that the
   * node's table refuses, unless the node has set aside the same write before.
   */
  async gather(name: string, shards: readonly number[]): Promise<RefusedRow | undefined> {
    let first: RefusedRow | undefined;
    const target = this.nodes.find((node) => node.name === name);
    if (target === undefined) throw new PgquorumError('node_unreachable', `node ${name}`);
    await this.digest(shards);
    const even = !shards.some((shard) => this.#uneven.has(shard));
    for (const source of this.nodes.filter((node) => node !== target)) {
      const found: KeyTexts[] = [];
      const merge = async (): Promise<void> => {
        const options = { limiters: undefined, ...this.#options, even };
        const refused = await mergeKeys(options, { source, target }, found.splice(0));
        const state = refused.find(({ isKnown }) => !isKnown);
        first ??= state && { ...state, source: source.name };
      };
      for (const shard of shards) {
        const buckets = this.#differing.get(shard);
        if (buckets === undefined || !source.holds(shard)) continue;
        for await (const keys of this.#differingKeys({ shard, buckets }, [target, source]))
          if (found.push(...keys) >= this.#pageKeys) await merge();
      }
      if (found.length > 0) await merge();
    }
    return first;
  }

  /**
   * Reads the digests of the shards. Call this before the method `shard`. With `deep` it also finds rows without a
   * version, which are in no digest.
   */
  async digest(shards: readonly number[]): Promise<void> {
    const digests = await Promise.all(this.nodes.map((node) => node.digests(shards)));
    this.#digests = new Map(this.nodes.map((node, at) => [node.name, digests[at]!]));
    this.#differing = differingBuckets(this.#digests, (name, shard) =>
      this.nodes.find((node) => node.name === name)!.holds(shard),
    );
    if (this.#options.deep) await this.#unversioned(new Set(shards));
  }

  async #unversioned(shards: ReadonlySet<number>): Promise<void> {
    const limit = this.#pageKeys;
    const repairs = this.#options.repair.kind !== 'none';
    // Several replicas may have a row without a version for the same key. One check of the key covers all replicas, so
    // skip the keys that were checked already.
    const checked = new Set<string>();
    for (const node of this.nodes) {
      const nameOf = ({ key, shard }: { readonly key: KeyTexts; readonly shard: number }): string =>
        `${node.holds(shard) ? '' : node.name} ${keyText(key)}`;
      for (;;) {
        const page = await node.unversioned(limit);
        const found = page.filter((row) => shards.has(row.shard) && !checked.has(nameOf(row)));
        for (const row of found) checked.add(nameOf(row));
        for (const [shard, keys] of Map.groupBy(found, (row) => row.shard))
          await this.#checkKeys(
            shard,
            keys.map((row) => row.key),
            node.holds(shard) ? [] : [node],
          );
        // Read another page only after a repair of new keys. Otherwise the query would return the same rows again.
        if (page.length < limit || found.length === 0 || !repairs) break;
      }
    }
  }

  /** Compares one shard and repairs it if asked to. Returns the number of versions compared. */
  async shard(shard: number): Promise<number> {
    const replicas = this.#replicas(shard);
    const buckets = this.#differing.get(shard);
    if (buckets !== undefined && replicas.length > 1)
      for await (const keys of this.#differingKeys({ shard, buckets }, replicas))
        await this.#checkKeys(shard, keys);
    const counts = [...this.#digests.values()].map((list) =>
      list.reduce((sum, digest) => sum + (digest.shard === shard ? digest.keys : 0), 0),
    );
    const keys = Math.max(0, ...counts);
    this.#report.shards += 1;
    this.#report.keys += keys;
    return keys;
  }

  /**
   * Stores the remaining differences of `shard` on all nodes, for the health report. An earlier difference is cleared
   * only if this pass would have found it. It is enough that one node stores a difference, so a node that cannot write
   * does not fail the pass.
   */
  async recordUnrepaired(shard: number): Promise<void> {
    const { collection, deep, logger } = this.#options;
    this.#differedBefore ??= new Set(
      (await Promise.all(this.nodes.map(({ client }) => differingShards(client, collection)))).flat(),
    );
    const mayEnd = this.complete && !this.#undecided.has(shard) && this.#differedBefore.has(shard);
    const left = this.#left.get(shard);
    for (const inRows of deep ? [false, true] : [false]) {
      const keys = (inRows ? left?.inRows : left?.inVersions) ?? 0;
      if (keys === 0 && !mayEnd) continue;
      const noted = await Promise.allSettled(
        this.nodes.map(({ client }) => recordDifference(client, { collection, shard, inRows, keys })),
      );
      const failed = noted.flatMap((outcome) =>
        outcome.status === 'rejected' ? [outcome.reason as unknown] : [],
      );
      if (failed.length === noted.length) throw failed[0];
      for (const err of failed)
        logger.warn({ err, collection, shard }, 'a node cannot store the result of a verification');
    }
  }

  /**
   * Whether every node of the cluster holds either all of a shard or nothing of it. `digest` must have read the shard.
   * Data on a node that does not hold the shard (for example after a move) was not compared.
   */
  isWhole(shard: number): boolean {
    return (
      this.complete &&
      this.#replicas(shard).length > 0 &&
      this.nodes.every((node) => {
        const role = node.shardRoleOf(shard);
        const digests = this.#digests.get(node.name) ?? [];
        return role === 'replica' || (role === 'none' && !digests.some((digest) => digest.shard === shard));
      })
    );
  }

  #replicas(shard: number): VerifyNode[] {
    return this.nodes.filter((node) => node.holds(shard));
  }

  get #pageKeys(): number {
    return this.#options.pageKeys ?? 1000;
  }

  /**
   * Returns the keys of these buckets in which replicas seem to differ, in pages. Each page covers the same range of
   * keys on all replicas.
   */
  async *#differingKeys(
    place: { readonly shard: number; readonly buckets: readonly number[] },
    replicas: readonly VerifyNode[],
  ): AsyncGenerator<KeyTexts[]> {
    const limit = this.#pageKeys;
    for (let after: KeyTexts | null = null; ;) {
      const read = (upTo: KeyTexts | null) =>
        Promise.all(replicas.map((node) => node.keys(place, { after, limit, upTo })));
      let pages = await read(null);
      const ends = pages.flatMap((page) => (page.length === limit ? [page.at(-1)!.key] : []));
      const upTo: KeyTexts | null = ends.length === 0 ? null : await replicas[0]!.firstOf(ends);
      if (upTo !== null) pages = await read(upTo);
      const keys = differing(pages);
      if (keys.length > 0) yield keys;
      if (upTo === null) break;
      after = upTo;
    }
    // The pages above come from the version table, so they lack keys that have conflict records but no version.
    const unversioned = await Promise.all(replicas.map((node) => node.unversionedRecords(place, limit)));
    const keys = new Map(unversioned.flat().map((key) => [keyText(key), key]));
    if (keys.size > 0) yield [...keys.values()];
  }

  /** Finds out which of these keys really differ, then repairs and reports them. */
  async #checkKeys(
    shard: number,
    keys: readonly KeyTexts[],
    guests: readonly VerifyNode[] = [],
  ): Promise<void> {
    const { cluster, collection, repair, joining, limiters, logger, signal } = this.#options;
    const replicas = this.#replicas(shard);
    if (replicas.length === 0) return;
    const horizon = this.#horizons.get(shard) ?? emptyClock;
    const { found: all, open } = await this.#confirm([...replicas, ...guests], keys, horizon);
    const found = all.filter((difference) => !lacksOnly(difference, this.#unreachable));
    const late = all.filter((difference) => !found.includes(difference));
    // The shard was moved meanwhile. A node that no longer holds it may lack keys, or have new ones, and that is no
    // error. The next pass compares the new replicas.
    if (found.length > 0 && joining === undefined && (await this.#hasMoved(shard))) {
      this.#report.inFlight += found.length + open.length;
      this.#undecided.add(shard);
      return;
    }
    if (open.length > 0 && this.#lagging) this.#undecided.add(shard);
    const even = !this.#uneven.has(shard);
    const options = {
      cluster,
      collection,
      repair,
      replicas,
      guests,
      horizon,
      even,
      limiters,
      logger,
      signal,
    };
    const repaired = await repairKeys(options, found);
    const left = this.#left.get(shard) ?? { inVersions: 0, inRows: 0 };
    this.#left.set(shard, left);
    for (const [at, { key, kind, views }] of found.entries()) {
      if (repaired[at]!.outcome !== 'repaired')
        left[bypassedTriggers(kind) || kind === 'unversioned-row' ? 'inRows' : 'inVersions'] += 1;
      addDifference(this.#report, {
        collection,
        key: keyText(key),
        shard,
        kind,
        nodes: reportedViews(views),
        ...repaired[at]!,
      });
    }
    this.#report.inFlight += open.length + late.length;
    if (repair.kind !== 'none')
      await repairKeys({ ...options, repair: { kind: 'merge' } }, await this.#overdue(late));
    // Also merge the undecided keys whose missing changes may never arrive. A copy of the others would only show them
    // ahead of their transactions.
    const doubtful = open.filter(({ isFlowing }) => !isFlowing);
    if (repair.kind !== 'none' && this.#options.mergeOpen !== false)
      await repairKeys({ ...options, repair: { kind: 'merge' } }, doubtful);
  }

  /**
   * The keys in `late` lack only writes of unreachable origins. If such an origin returns soon, its change log brings
   * the writes in whole transactions, whereas a copy would split the transactions. Returns the keys whose origins have
   * been away for so long that they should be copied now.
   */
  async #overdue(late: readonly Confirmed[]): Promise<readonly Confirmed[]> {
    const { silentMs } = this.#options;
    if (silentMs === undefined || late.length === 0) return late;
    const heard = await heardWithin(this.nodes, silentMs);
    const silent = new Set([...this.#unreachable].filter((origin) => !heard.has(origin)));
    return late.filter((difference) => lacksOnly(difference, silent));
  }

  async #hasMoved(shard: number): Promise<boolean> {
    return (await Promise.all(this.nodes.map((node) => node.hasMoved(shard)))).includes(true);
  }

  async #confirm(
    replicas: readonly VerifyNode[],
    keys: readonly KeyTexts[],
    horizon: Clock,
  ): Promise<{ found: Confirmed[]; open: Undecided[] }> {
    const found: Confirmed[] = [];
    let then: Undecided[] = differingOf(keys, await readViews(replicas, keys));
    let isCaughtUp = true;
    const { checksMax = checksMaxDefault } = this.#options;
    for (let round = 0; round < checksMax && then.length > 0 && isCaughtUp; round += 1) {
      isCaughtUp = await this.#caughtUp(then.map(({ key }) => keyText(key)));
      const now = await readViews(
        replicas,
        then.map((difference) => difference.key),
      );
      const moving: Undecided[] = [];
      for (const difference of then) {
        const views = now.get(keyText(difference.key))!;
        const verdict = verdictOf(difference.views, views, horizon);
        if (verdict.kind === 'equal') continue;
        if (verdict.kind === 'differs' && isCaughtUp)
          found.push({
            key: difference.key,
            kind: verdict.difference,
            views,
            lacking: lackingOrigins(difference.views, views),
          });
        else {
          const isFlowing = verdict.kind === 'moving' && differsOnlyInVersions(views);
          moving.push({ key: difference.key, kind: differenceOf(views)!, views, isFlowing });
        }
      }
      then = moving;
    }
    return { found, open: then };
  }

  /** Whether everything committed until now is applied everywhere. Parked changes count only for these keys. */
  async #caughtUp(keys: readonly string[]): Promise<boolean> {
    const { collection, signal, catchUpMs = catchUpMsDefault } = this.#options;
    const logs = logsOf(this.nodes);
    const withinMs = this.#lagging ? Math.min(laggingMs, catchUpMs) : catchUpMs;
    const away = [...this.#unreachable];
    const missing = await drain(logs, logs, { collections: [collection], keys, away, withinMs, signal });
    for (const { origin, target } of missing) note(this.#report.behind, `${origin ?? 'parked'} -> ${target}`);
    this.#lagging = missing.length > 0;
    return missing.length === 0;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#options.signal.removeEventListener('abort', this.#close);
    await Promise.all(this.nodes.map((node) => node.close()));
  }
}

/** The hash text (`VerifyNode.keys`) of a key that has no row, and no version or only a purged one. */
const nothing = '-|-';

function differing(
  pages: readonly (readonly { readonly key: KeyTexts; readonly text: string }[])[],
): KeyTexts[] {
  const found = new Map<string, { key: KeyTexts; texts: string[] }>();
  for (const page of pages)
    for (const { key, text } of page) {
      if (text === nothing) continue;
      const entry = found.get(keyText(key));
      if (entry === undefined) found.set(keyText(key), { key, texts: [text] });
      else entry.texts.push(text);
    }
  return [...found.values()]
    .filter(({ texts }) => texts.length < pages.length || new Set(texts).size > 1)
    .map((entry) => entry.key);
}

const differingOf = (keys: readonly KeyTexts[], checked: ReadonlyMap<string, KeyViews>): FoundDifference[] =>
  keys.flatMap((key) => {
    const views = checked.get(keyText(key))!;
    const kind = differenceOf(views);
    return kind === null ? [] : [{ key, kind, views }];
  });
