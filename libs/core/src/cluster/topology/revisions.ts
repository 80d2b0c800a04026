/**
 * Finds the nodes that have not carried out the last change of a collection, because they were down or the table was
 * locked. Such a node may lack the table, or still have a dropped one of the name, so it gets no requests for that
 * collection. Pure: the caller reports what its probes found, and when.
 */

/** The nodes commit a change one after the other. A probe that came in between says nothing about the later ones. */
const commitsWithinMs = 250;

const probedWithinMs = 2500;

interface Newest {
  readonly revision: number;
  readonly sinceMs: number;
  /** The revision that all nodes should have had before that. */
  readonly before: number;
}

interface Report {
  readonly revisions: ReadonlyMap<string, number>;
  readonly askedAtMs: number;
}

export class Revisions {
  readonly #newest = new Map<string, Newest>();
  readonly #reports = new Map<string, Report>();

  /** `wasAway`: the node did not answer before, so it has taken no part in any recent change. */
  answered(
    node: string,
    revisions: Readonly<Record<string, number>>,
    { askedAtMs, atMs, wasAway }: { askedAtMs: number; atMs: number; wasAway: boolean },
  ): void {
    const isFirst = !this.#reports.has(node);
    for (const [collection, revision] of Object.entries(revisions)) {
      const known = this.#newest.get(collection);
      if (revision <= (known?.revision ?? 0)) continue;
      // Only what is older than the last probes of all nodes can be held against them.
      const before =
        known === undefined ? 0 : atMs - known.sinceMs > probedWithinMs ? known.revision : known.before;
      this.#newest.set(collection, { revision, before, sinceMs: isFirst ? -Infinity : atMs });
    }
    this.#reports.set(node, {
      revisions: new Map(Object.entries(revisions)),
      askedAtMs: wasAway ? atMs + commitsWithinMs : askedAtMs,
    });
  }

  lacks(node: string, collection: string): boolean {
    const newest = this.#newest.get(collection);
    const report = this.#reports.get(node);
    if (newest === undefined || report === undefined) return false;
    const isDue = report.askedAtMs >= newest.sinceMs + commitsWithinMs;
    const own = report.revisions.get(collection) ?? 0;
    return own < (isDue ? newest.revision : newest.before);
  }

  /** The last change of the collection is over, and all nodes were asked since. */
  settle(collection: string): void {
    const newest = this.#newest.get(collection);
    if (newest !== undefined) this.#newest.set(collection, { ...newest, sinceMs: -Infinity });
  }

  forget(node: string): void {
    this.#reports.delete(node);
  }
}
