/**
 * The first holder of a writer generation catches up here before it opens.
 *
 * Invariant: it has applied all that half of the nodes with rows have stored of the earlier writers. Any half overlaps
 * with the majority that has confirmed a commit. A report counts only if its node knows the new lease, because from
 * then on it confirms nothing for an earlier writer.
 *
 * Usually positions prove this, for this node or for another one, which then gets the lease. Otherwise rows are merged.
 */
import { countedNodes } from '../../cluster/topology/index.ts';
import { until } from '../../platform/loops.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { spreadTimeoutMs } from '../../postgres/timeouts.ts';
import { copySetAside } from '../../replication/index.pg.ts';
import {
  askEveryMs,
  countedPeers,
  mergeInto,
  PeerReports,
  ownPositions,
  wholeTables,
  type PositionContext,
} from './positions.pg.ts';
import {
  countsFor,
  isHalfOf,
  lacksOf,
  logEndsOf,
  neededFor,
  writerSettingOf,
  type Lack,
  type PositionReport,
  type Positions,
  type Survey,
} from './terms.ts';

export interface FailoverContext extends PositionContext {
  readonly epoch: number;
  /** The nodes that wait for the lease now, the best one first. */
  readonly waiting: () => readonly string[];
  /** Called with the reason if the node will not open in a moment. */
  readonly onWaiting: (reason: string) => Promise<void>;
}

export type FailoverOutcome =
  /** `ends`: where the earlier terms end. `isAnyAway`: an earlier writer cannot send its last changes itself. */
  | { readonly kind: 'open'; readonly ends: Positions; readonly isAnyAway: boolean }
  | { readonly kind: 'pass'; readonly to: string };

/**
 * `stored`: for an edge to store the position of what it has applied. `all`: for the reports and the changes of all
 * nodes that are up, although half are enough. `merge`: for an edge or a further node, before rows are merged.
 */
const patienceMs = { stored: 150, all: 700, merge: 5000 };

export async function failOver(context: FailoverContext): Promise<FailoverOutcome> {
  using failover = new Failover(context);
  const beganMs = monotonicMs();
  return (await until(() => failover.step(), {
    everyMs: () => askEveryMs(beganMs),
    signal: context.signal,
  }))!;
}

class Failover implements Disposable {
  readonly #context: FailoverContext;
  readonly #peers: PeerReports;
  readonly #beganMs = monotonicMs();
  /** The nodes whose rows this node has merged. */
  readonly #merged = new Set<string>();
  #ownFirst: PositionReport | undefined;

  constructor(context: FailoverContext) {
    this.#context = context;
    this.#peers = new PeerReports(context, (report) => countsFor(report, context.epoch));
  }

  #isOver(patience: keyof typeof patienceMs): boolean {
    const far = patience === 'stored' ? [] : this.#context.nodes.map(({ address }) => address);
    return monotonicMs() > this.#beganMs + spreadTimeoutMs(far, 'catchUp', patienceMs[patience]);
  }

  /** Returns null if it must be called again. */
  async step(): Promise<FailoverOutcome | null> {
    const context = this.#context;
    const { node, topology } = context;
    const { first, latest } = this.#peers;
    this.#peers.throwIfFailed();
    if (wholeTables(topology).length === 0) return { kind: 'open', ends: {}, isAnyAway: false };
    const own = await ownPositions(context, { withCopies: this.#merged.size > 0 });
    const { terms, order, move, last } = writerSettingOf(topology);
    const reports = [(this.#ownFirst ??= own), ...first.values()];
    const survey = { terms, nodes: countedNodes(topology), reports };
    const isHalf = (reporters: readonly PositionReport[]): boolean => isHalfOf(survey.nodes, reporters);
    const isAwaited = (report?: PositionReport | null): boolean =>
      report !== null && (report?.leaseIndex ?? 0) < context.epoch;
    const isSilent = countedPeers(context).some(
      ({ name }) => isAwaited(latest.get(name)) && context.isUp(name),
    );
    if (isSilent && !this.#isOver('all')) return null;

    const counting = reports.filter((report) => countsFor(report, context.epoch));
    const needed = neededFor(reports, survey);
    const earlier = Object.keys(needed).filter((name) => name !== node.name);
    const isAway = (name: string): boolean => latest.get(name)?.isWhole !== true;
    const lacks = lacksOf(own, needed);
    const mayArrive = lacks.every(({ kind, origin }) => kind === 'behind' && !isAway(origin));
    const isOnItsWay = ({ kind, origin }: Lack): boolean => kind === 'behind' && origin === node.name;
    const furthest = [...latest].flatMap(([name, report]) =>
      report !== null && countsFor(report, context.epoch) && lacksOf(report, needed).every(isOnItsWay)
        ? name
        : [],
    );
    const able = context.waiting().filter((name) => furthest.includes(name));
    const preferred = [move?.node, last?.node, ...order].find(
      (name = '') => able.includes(name) || (mayArrive && name === node.name),
    );
    const to = preferred ?? (mayArrive ? undefined : able[0]);
    if (to !== undefined && to !== node.name) return this.#isOver('stored') ? { kind: 'pass', to } : null;

    const isSafe =
      earlier.length === 0 || isHalf(counting.filter((report) => this.#has(own, report, survey)));
    const hasAll =
      lacks.length === 0 && !lacksOf(own, logEndsOf(reports)).some(({ kind }) => kind === 'behind');
    if (isSafe && (hasAll || this.#isOver('all')))
      return { kind: 'open', ends: needed, isAnyAway: earlier.some(isAway) };
    if (!this.#isOver('all')) return null;
    if (!isHalf(counting))
      return this.#wait(
        `it needs the positions of half of the ${survey.nodes.length} nodes with rows, but has only those of ` +
          counting.map(({ name }) => name).join(', '),
      );
    if ((mayArrive || furthest.length > 0) && !this.#isOver('merge')) return null;
    return this.#merge(own, counting, survey);
  }

  /** Whether this node has applied all that the reporter has confirmed. */
  #has(own: PositionReport, reporter: PositionReport, survey: Survey): boolean {
    const isStored = reporter.name === own.name || this.#merged.has(reporter.name);
    return (
      this.#setAside(own, neededFor([own, reporter], survey)) === undefined &&
      (isStored || lacksOf(own, neededFor([reporter], survey)).length === 0)
    );
  }

  #setAside(own: PositionReport, needed: Positions): string | undefined {
    const all = Object.fromEntries(Object.keys(own.origins).map((name) => [name, needed[name] ?? 0]));
    return lacksOf(own, all).find(({ kind }) => kind === 'set aside')?.text;
  }

  async #merge(own: PositionReport, counting: readonly PositionReport[], survey: Survey) {
    const context = this.#context;
    const setAside = this.#setAside(own, neededFor([own, ...counting], survey));
    const further = counting.filter(
      (report) =>
        report.name !== own.name &&
        !this.#merged.has(report.name) &&
        lacksOf(own, neededFor([report], survey)).some(({ kind }) => kind !== 'set aside'),
    );
    // A merge brings no schema changes.
    const newer = further.find(({ schemaNumber }) => schemaNumber > own.schemaNumber)?.name;
    if (newer !== undefined && context.waiting().includes(newer)) return { kind: 'pass', to: newer } as const;
    if (newer !== undefined) return this.#wait(`it lacks a schema change that ${newer} has`);
    const sources = context.nodes.filter(
      ({ name }) => further.some((report) => report.name === name) && this.#peers.latest.get(name) !== null,
    );
    if (sources.length === 0) return this.#wait(setAside ?? 'a node that is further does not answer');
    await context.onWaiting(`it merges the rows of ${sources.map(({ name }) => name).join(', ')}`);
    const except = survey.nodes.flatMap(({ name, number }) => (name in survey.terms ? [] : number));
    await copySetAside({ ...context, sources, targets: [context.node], except });
    await mergeInto(context, { target: context.node, sources });
    for (const { name } of sources) this.#merged.add(name);
    return null;
  }

  async #wait(reason: string): Promise<null> {
    await this.#context.onWaiting(reason);
    return null;
  }

  [Symbol.dispose](): void {
    this.#peers[Symbol.dispose]();
  }
}
