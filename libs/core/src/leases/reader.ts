/**
 * Reads leases from a majority of the nodes that vote. Pure.
 *
 * A holder learns that it was granted a lease only when a majority of the nodes has stored the lease (session.ts). So a
 * later read reaches at least one of these nodes, and never returns an earlier holder. Fencing depends on this. A node
 * counts only if it has caught up since its server started (`isCurrent`), because a restored node may have lost a lease
 * that it had stored.
 *
 * After nodes were removed, a majority may contain none of the nodes that had the lease when it was granted. So one
 * answer must also come from a node that has applied the last change of the nodes, and therefore has all earlier
 * leases.
 */
import type { PgquorumError } from '../platform/errors/error.ts';
import { newestReport, type Links } from './links.ts';
import { pauseOn, type LeaseTimers, type LeaseQuery, type Report } from './port.ts';
import { ownPrefix, type Lease } from '../topology/index.ts';

/** How long a read waits for a majority. This is enough for a node to catch up after a restart of its server. */
const answeredWithinMs = 3000;
const againMs = 50;
/** After a read of all nodes, reads go only to the fastest majority for this long. */
const fastestForMs = 1000;
/** If the fastest nodes take this much longer than before, all nodes are asked. */
const lateMs = 50;

const isEnoughOf =
  (links: Links) =>
  (reports: ReadonlyMap<string, Report>): boolean =>
    links.isMajority((name) => reports.get(name)?.isCurrent === true) && links.reachLastChange(reports);

/**
 * Returns the reports in the order in which they came. Throws `replicas_unavailable` if no majority answers in time.
 */
export async function readMajority(
  links: Links,
  timers: LeaseTimers,
  query: LeaseQuery,
): Promise<Map<string, Report>> {
  const isEnough = isEnoughOf(links);
  const untilMs = timers.now() + links.timeoutMs(answeredWithinMs);
  let error: PgquorumError | undefined;
  for (;;) {
    const reports = await links.read(query, { withinMs: untilMs - timers.now(), isEnough });
    if (isEnough(reports)) return reports;
    // The last read may have had so little time that it would blame healthy nodes.
    if (error === undefined || timers.now() + againMs < untilMs) error = links.tooFew(reports);
    if (!error.entry.retry || timers.now() + 2 * againMs > untilMs) throw error;
    await pauseOn(timers, againMs);
  }
}

export type LeasesRead = ReadonlyMap<string, Lease>;

/** Reads leases in batches: all callers that arrive during a read share the next read. */
export class LeaseReader {
  readonly #links: Links;
  readonly #timers: LeaseTimers;
  #next: ({ readonly resources: Set<string> } & PromiseWithResolvers<LeasesRead>) | undefined;
  #isReading = false;
  #fastest = { names: [] as string[], tookMs: 0, untilMs: -Infinity };

  constructor(links: Links, timers: LeaseTimers) {
    this.#links = links;
    this.#timers = timers;
  }

  /** The result may also have the leases that other callers asked for. A resource that is missing from it is free. */
  read(resources: Iterable<string>): Promise<LeasesRead> {
    const next = (this.#next ??= { resources: new Set(), ...Promise.withResolvers<LeasesRead>() });
    for (const resource of resources) next.resources.add(resource);
    if (!this.#isReading) void this.#readAll();
    return next.promise;
  }

  /** Returns null if the resource is free. */
  async get(resource: string): Promise<Lease | null> {
    return (await this.read([resource])).get(resource) ?? null;
  }

  /**
   * Guesses whether the resource is free, from the first node that answers. Returns false if no node answers quickly.
   * Only the Raft log decides whether a bid is granted.
   */
  async seemsFree(resource: string): Promise<boolean> {
    const reports = await this.#links.read(
      { resources: [resource] },
      { withinMs: lateMs, isEnough: (received) => received.size > 0 },
    );
    return (
      reports.size > 0 &&
      [...reports.values()].every(({ isCurrent, leases }) => isCurrent && leases.length === 0)
    );
  }

  /** The leases whose resources begin with the prefix, in the order of their resources. */
  async list(page: NonNullable<LeaseQuery['page']>): Promise<readonly Lease[]> {
    return (await this.#ask({ resources: [], page })).leases;
  }

  /** Like `list`, for users. Leaves out pgquorum's own leases, unless the prefix begins with `ownPrefix`. */
  async listShown(page: NonNullable<LeaseQuery['page']>): Promise<readonly Lease[]> {
    const leases = await this.list(page);
    if (page.prefix.startsWith(ownPrefix)) return leases;
    const shown = leases.filter(({ resource }) => !resource.startsWith(ownPrefix));
    if (shown.length === leases.length || leases.length < page.limit) return shown;
    // The character ~ sorts after every character that a resource may contain.
    const after = [leases.at(-1)!.resource, `${ownPrefix}~`].toSorted()[1]!;
    return [...shown, ...(await this.list({ ...page, after, limit: page.limit - shown.length }))];
  }

  close(): Promise<void> {
    return this.#links.close();
  }

  async #readAll(): Promise<void> {
    this.#isReading = true;
    // Yield once, so that the writes of one transaction, which ask at the same moment, share this read.
    await Promise.resolve();
    for (let round = this.#next; round !== undefined; round = this.#next) {
      this.#next = undefined;
      const { resources, resolve, reject } = round;
      await this.#ask({ resources: [...resources] }).then(
        ({ leases }) => resolve(new Map(leases.map((lease) => [lease.resource, lease]))),
        reject,
      );
    }
    this.#isReading = false;
  }

  /**
   * Asks only the fastest majority if possible. Any majority is enough, and each further answer costs processor time.
   */
  async #ask(query: LeaseQuery): Promise<Report> {
    const links = this.#links;
    const timers = this.#timers;
    const { names: only, tookMs, untilMs } = this.#fastest;
    if (timers.now() < untilMs) {
      const isEnough = isEnoughOf(links);
      const reports = await links.read(query, { withinMs: tookMs + lateMs, isEnough, only });
      if (isEnough(reports)) return newestReport(reports);
    }
    const beganMs = timers.now();
    const reports = await readMajority(links, timers, query);
    const names = [...reports].flatMap(([name, { isCurrent }]) =>
      isCurrent && links.voters.some((voter) => voter.name === name) ? name : [],
    );
    this.#fastest = {
      names: names.slice(0, (links.voters.length >> 1) + 1),
      tookMs: timers.now() - beganMs,
      untilMs: timers.now() + fastestForMs,
    };
    return newestReport(reports);
  }
}
