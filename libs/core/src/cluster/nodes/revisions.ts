/**
 * Finds the nodes that lack the last change of a collection, because they were down or the table was
 * locked. Such a node may lack the table, or still have a dropped one of the name, so it gets no requests for that
 * collection. Pure: the caller reports what its probes found, and when.
 */

/** The nodes commit a change one after the other. A probe that came in between says nothing about the later ones. */
const commitsWithinMs = 250;

interface Report {
  readonly revisions: ReadonlyMap<string, number>;
  readonly askedAtMs: number;
  /** The collections that it lacked when it was asked. */
  readonly lacking: ReadonlySet<string>;
}

export class Revisions {
  /** Collection -> its highest revision, and from when on every node should have it. */
  readonly #newest = new Map<string, { readonly revision: number; readonly dueMs: number }>();
  readonly #reports = new Map<string, Report>();

  /** `wasAway`: the node did not answer before, so it has taken no part in any recent change. */
  answered(
    node: string,
    answer: Readonly<Record<string, number>>,
    { askedAtMs, atMs, wasAway }: { askedAtMs: number; atMs: number; wasAway: boolean },
  ): void {
    const before = this.#reports.get(node);
    const revisions = new Map(Object.entries(answer));
    // The revisions in the first answer of a node may be old, so they are due at once.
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

  lacks(node: string, collection: string): boolean {
    const newest = this.#newest.get(collection);
    const report = this.#reports.get(node);
    if (newest === undefined || report === undefined) return false;
    if (report.lacking.has(collection)) return true;
    return report.askedAtMs >= newest.dueMs && (report.revisions.get(collection) ?? 0) < newest.revision;
  }

  /** The last change of the collection is over, and all nodes were asked since. */
  changeEnded(collection: string): void {
    const newest = this.#newest.get(collection);
    if (newest !== undefined) this.#newest.set(collection, { ...newest, dueMs: -Infinity });
  }

  forget(node: string): void {
    this.#reports.delete(node);
  }
}
