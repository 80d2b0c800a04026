/**
 * Finds the nodes that lack the last revision of a collection (its creation, change or drop), because they were down or
 * the table was locked. Such a node may lack the table, or still have a dropped table of the same name, so it gets no
 * requests for that collection. Pure: the caller reports what its probes found, and when.
 */

/** The nodes commit a revision one after the other, within this time. Until then, a node has not missed it. */
const commitsWithinMs = 250;

interface Report {
  readonly revisions: ReadonlyMap<string, number>;
  readonly askedAtMs: number;
  /** The collections whose last change the node lacked when it was asked. */
  readonly lacking: ReadonlySet<string>;
}

/** The nodes on which this process has committed a revision of a collection. */
export interface Committed {
  readonly revision: number;
  readonly nodes: readonly string[];
}

interface Newest {
  readonly revision: number;
  /** Every node should have the revision from this time on. */
  readonly dueMs: number;
  /** These nodes have the revision, even if a probe from before `atMs` says otherwise. */
  readonly committed?: { readonly nodes: readonly string[]; readonly atMs: number };
}

export class Revisions {
  /** By collection. */
  readonly #newest = new Map<string, Newest>();
  readonly #reports = new Map<string, Report>();

  /** `wasAway`: the node did not answer before, so it has taken no part in any recent change. */
  answered(
    node: string,
    answer: Readonly<Record<string, number>>,
    { askedAtMs, atMs, wasAway }: { askedAtMs: number; atMs: number; wasAway: boolean },
  ): void {
    const before = this.#reports.get(node);
    const revisions = new Map(Object.entries(answer));
    // The revisions in the first answer of a node may be long committed, so other nodes get no time to catch up.
    const dueMs = before === undefined ? -Infinity : atMs + commitsWithinMs;
    for (const [collection, revision] of revisions)
      if (revision > (this.#newest.get(collection)?.revision ?? 0))
        this.#newest.set(collection, { revision, dueMs });
    const lacking = [...this.#newest].flatMap(([collection, newest]) => {
      const isDue = wasAway || askedAtMs >= newest.dueMs || before?.lacking.has(collection) === true;
      return isDue && (revisions.get(collection) ?? 0) < newest.revision ? [collection] : [];
    });
    this.#reports.set(node, { revisions, askedAtMs, lacking: new Set(lacking) });
  }

  knows(collection: string): boolean {
    return this.#newest.has(collection);
  }

  lacks(node: string, collection: string): boolean {
    const newest = this.#newest.get(collection);
    const report = this.#reports.get(node);
    if (newest === undefined || report === undefined) return false;
    if (newest.committed?.nodes.includes(node) === true && report.askedAtMs < newest.committed.atMs)
      return false;
    if (report.lacking.has(collection)) return true;
    return report.askedAtMs >= newest.dueMs && (report.revisions.get(collection) ?? 0) < newest.revision;
  }

  /** Records that these nodes have the revision, so that nobody has to wait for their next probes. */
  committed(collection: string, { revision, nodes }: Committed, atMs: number): void {
    if (revision >= (this.#newest.get(collection)?.revision ?? 0))
      this.#newest.set(collection, { revision, dueMs: atMs, committed: { nodes, atMs } });
  }

  /** Call this when a change of the collection is over, and each node has committed it or was probed since. */
  changeEnded(collection: string): void {
    const newest = this.#newest.get(collection);
    if (newest !== undefined) this.#newest.set(collection, { ...newest, dueMs: -Infinity });
  }

  forget(node: string): void {
    this.#reports.delete(node);
  }
}
