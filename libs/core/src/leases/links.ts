/**
 * Keeps one link (a database session) to each node and witness, and counts majorities among the voters. It learns the
 * list of nodes from the answers (reports) of the nodes. Pure.
 *
 * Majorities of two processes overlap even if one process has missed a change of the nodes: the voters change by one
 * node at a time, and only when a majority of them knows the previous change (control/member.pg.ts).
 */
import { hasCode, isPgquorumError, PgquorumError } from '../platform/errors/error.ts';
import { PendingWork } from '../platform/pending-work.ts';
import {
  orAfter,
  type LeaseLink,
  type LeaseNetwork,
  type LeaseNode,
  type LeaseQuery,
  type Report,
} from './port.ts';

/** After a node refuses a link, the next attempt waits this long. */
const retryPauseMs = 200;
/** A link gets no further calls while this many calls wait for their answers. */
const pendingMax = 16;

interface Place {
  readonly link: Promise<LeaseLink>;
  /** Resolves when `LinksOptions.prepare` has run on the link. No report of the link counts before that. */
  readonly prepared: Promise<void>;
  pending: number;
}

export interface LinksOptions {
  /** The first call on each new link. Further calls do not wait for its answer, which saves a round trip. */
  readonly prepare?: (link: LeaseLink) => Promise<void>;
  /** Called for each report of a node, also for one that comes too late for its caller. */
  readonly onReport?: (name: string, report: Report, askedAtMs: number) => void;
  readonly onLost?: (name: string) => void;
}

export interface Patience<T> {
  readonly withinMs: number;
  readonly isEnough: (answers: ReadonlyMap<string, T>) => boolean;
  /** Asks only these nodes. */
  readonly only?: readonly string[];
}

export class Links {
  readonly #network: LeaseNetwork;
  readonly #options: LinksOptions;
  readonly #places = new Map<string, Place>();
  readonly #failures = new Map<string, { readonly cause: unknown; readonly atMs: number }>();
  readonly #closing = new PendingWork();
  #topology: NonNullable<Report['topology']> = { index: 0, nodes: [], changed: 0 };
  /**
   * True if no known node has answered the last read. All of them may have been replaced, so the next read also asks
   * the seed nodes.
   */
  #isAstray = false;
  #isClosed = false;

  constructor(network: LeaseNetwork, options: LinksOptions = {}) {
    this.#network = network;
    this.#options = options;
  }

  /** Empty until a node has answered. */
  get nodes(): readonly LeaseNode[] {
    return this.#topology.nodes;
  }

  get voters(): readonly LeaseNode[] {
    return this.nodes.filter(({ votes }) => votes);
  }

  /** Whether one of the reporting nodes has applied the Raft log up to the last command that changed a node. */
  reachLastChange(reports: ReadonlyMap<string, Report>): boolean {
    return [...reports.values()].some(({ index }) => index >= this.#topology.changed);
  }

  /** How long to wait for nodes that need `workMs` to answer. */
  timeoutMs(workMs: number): number {
    return this.#network.timeoutMs(workMs);
  }

  isMajority(isMeant: (name: string) => boolean): boolean {
    const { voters } = this;
    return voters.filter(({ name }) => isMeant(name)).length * 2 > voters.length;
  }

  /** Asks the nodes. Returns their reports as soon as there are enough, no more can arrive, or the time is over. */
  async read(query: LeaseQuery, patience: Patience<Report>): Promise<Map<string, Report>> {
    const reports = await this.ask(async (link, name, prepared) => {
      const askedAtMs = this.#network.timers.now();
      const [report] = await Promise.all([link.read(query, this.#topology.index), prepared]);
      if (report.topology !== null && report.topology.index > this.#topology.index)
        this.#follow(report.topology);
      if (!this.#isNode(name, report)) throw new PgquorumError('node_removed', `node ${name}`);
      this.#options.onReport?.(name, report, askedAtMs);
      return report;
    }, patience);
    if (patience.only === undefined) this.#isAstray = reports.size === 0;
    return new Map([...reports].filter(([name, report]) => this.#isNode(name, report)));
  }

  /** Runs `work` on all links at once. A link on which it fails is closed, and gives no answer. */
  async ask<T>(
    work: (link: LeaseLink, name: string, prepared: Promise<void>) => Promise<T>,
    { withinMs, isEnough, only }: Patience<T>,
  ): Promise<Map<string, T>> {
    const answers = new Map<string, T>();
    const asked = new Set<string>();
    const over = Promise.withResolvers<void>();
    let open = 0;
    // Runs again after each answer, because an answer may name further nodes to ask.
    const askOthers = (): void => {
      const names = new Set([...this.#names(), ...(this.#isAstray ? this.#network.seeds : [])]);
      for (const name of [...names].filter(
        (candidate) => !asked.has(candidate) && only?.includes(candidate) !== false,
      )) {
        asked.add(name);
        open += 1;
        void this.on(
          name,
          async (link, prepared) => void answers.set(name, await work(link, name, prepared)),
        ).then(() => {
          open -= 1;
          askOthers();
        });
      }
      if (open === 0 || isEnough(answers)) over.resolve();
    };
    askOthers();
    await orAfter(this.#network.timers, withinMs, over.promise);
    return new Map(answers);
  }

  /** Runs `work` on one link, if the node can be asked now. Never rejects. */
  async on(name: string, work: (link: LeaseLink, prepared: Promise<void>) => Promise<void>): Promise<void> {
    const place = this.#placeOf(name);
    if (place === undefined || place.pending >= pendingMax) return;
    place.pending += 1;
    try {
      await Promise.all([place.prepared, place.link.then((link) => work(link, place.prepared))]);
      this.#failures.delete(name);
    } catch (cause) {
      this.#failures.set(name, { cause, atMs: this.#network.timers.now() });
      this.#drop(name, place);
    } finally {
      place.pending -= 1;
    }
  }

  /** The error for a caller whose answers came from too few nodes. */
  tooFew(answers: ReadonlyMap<string, Report>): PgquorumError {
    const refusal = [...this.#failures.values()].find(({ cause }) => hasCode(cause, 'lease_unsupported'));
    if (refusal !== undefined) return refusal.cause as PgquorumError;
    const names = this.nodes.length === 0 ? this.#names() : this.voters.map(({ name }) => name);
    const reasons = names.flatMap((name) => {
      if (answers.get(name)?.isCurrent === true)
        return this.reachLastChange(answers)
          ? []
          : `no replicator has applied the last change of nodes on ${name}`;
      if (answers.has(name)) return `no replicator has brought ${name} up to date since its server started`;
      const { cause } = this.#failures.get(name) ?? {};
      return isPgquorumError(cause) ? cause.detail : `${name} does not answer`;
    });
    const all = names.length;
    return new PgquorumError(
      'replicas_unavailable',
      `leases need a majority of the nodes, but only ${all - reasons.length} of ${all} take part ` +
        `(${reasons.join('; ')})`,
    );
  }

  async close(): Promise<void> {
    this.#isClosed = true;
    for (const [name, place] of this.#places) this.#drop(name, place);
    await this.#closing.ended();
  }

  #names(): readonly string[] {
    return this.nodes.length === 0 ? this.#network.seeds : this.nodes.map(({ name }) => name);
  }

  /** Checks the member id, because the old database of a removed node may answer under the name of a new node. */
  #isNode(name: string, { member }: Report): boolean {
    return this.nodes.some((node) => node.name === name && node.member === member);
  }

  #follow(topology: NonNullable<Report['topology']>): void {
    this.#topology = topology;
    for (const [name, place] of this.#places) if (!this.#names().includes(name)) this.#drop(name, place);
  }

  #placeOf(name: string): Place | undefined {
    const open = this.#places.get(name);
    if (open !== undefined || this.#isClosed) return open;
    if (this.#network.timers.now() < (this.#failures.get(name)?.atMs ?? -Infinity) + retryPauseMs)
      return undefined;
    const link = this.#network.open(name, () => this.#drop(name, place));
    const place: Place = {
      pending: 0,
      link,
      prepared: link.then((opened) => this.#options.prepare?.(opened)),
    };
    this.#places.set(name, place);
    return place;
  }

  #drop(name: string, place: Place): void {
    if (this.#places.get(name) !== place) return;
    this.#places.delete(name);
    this.#options.onLost?.(name);
    // Ignore a link that failed to open.
    this.#closing.add(place.link.then((link) => link.close()).catch(() => undefined));
  }
}

/** Returns the report with the highest index. There must be at least one report. */
export const newestReport = (reports: ReadonlyMap<string, Report>): Report =>
  [...reports.values()].reduce((a, b) => (b.index > a.index ? b : a));
