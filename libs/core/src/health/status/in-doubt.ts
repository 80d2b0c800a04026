/** Merges what the nodes report about transactions in doubt (docs/guides/transactions.md). Pure. */

/** The states of a transaction in doubt. If nodes report different states, the one that is last in this list counts. */
export const doubtStates = ['undecided', 'aborting', 'committing', 'redoing'] as const;
export type DoubtState = (typeof doubtStates)[number];

/** A row of the view pgquorum.transaction_in_doubt. */
export interface PartInDoubt {
  readonly id: string;
  /** The node that has prepared the part. */
  readonly node: string;
  readonly state: DoubtState;
  readonly sinceMs: number;
  readonly ageMs: number;
  /** The collections that the part has locked. Absent in the status report, which must not read the server's locks. */
  readonly collections?: readonly string[];
  /** Why the last attempt to settle the transaction has failed. */
  readonly problem: string | null;
}

export interface InDoubtFacts {
  /** The number of transactions. */
  readonly count: number;
  /** The oldest parts that are in doubt, up to a limit, the oldest first. */
  readonly oldest: readonly PartInDoubt[];
}

export interface TransactionInDoubt extends Omit<PartInDoubt, 'node' | 'problem' | 'collections'> {
  readonly collections: readonly string[];
  /** `on` is the node that has reported the part. */
  readonly parts: readonly (PartInDoubt & { readonly on: string })[];
  /** The nodes whose parts are not finished. */
  readonly nodes: readonly string[];
}

export interface InDoubtReport {
  readonly name: string;
  readonly facts: { readonly inDoubt?: InDoubtFacts | null } | null;
}

const sorted = (names: readonly string[]): string[] => [...new Set(names)].toSorted();

/** The oldest first. */
export function transactionsInDoubt(reports: readonly InDoubtReport[]): TransactionInDoubt[] {
  const all = reports.flatMap(
    ({ name: on, facts }) => facts?.inDoubt?.oldest.map((part) => ({ ...part, on })) ?? [],
  );
  const oldestFirst = all.toSorted((a, b) => b.ageMs - a.ageMs);
  return [...Map.groupBy(oldestFirst, ({ id }) => id)].map(([id, parts]) => ({
    id,
    // Takes the most advanced state, because some nodes may not have heard of the decision yet.
    state: doubtStates.findLast((state) => parts.some((part) => part.state === state))!,
    sinceMs: parts[0]!.sinceMs,
    ageMs: parts[0]!.ageMs,
    collections: sorted(parts.flatMap(({ collections = [] }) => collections)),
    nodes: sorted(parts.map(({ node }) => node)),
    parts,
  }));
}

export interface InDoubtSummary {
  /** A lower bound, because the nodes report only their oldest transactions. */
  readonly count: number;
  readonly oldestMs: number;
}

export function inDoubtSummary(reports: readonly InDoubtReport[]): InDoubtSummary | undefined {
  const named = transactionsInDoubt(reports);
  const count = Math.max(named.length, ...reports.map(({ facts }) => facts?.inDoubt?.count ?? 0));
  return named[0] && { count, oldestMs: named[0].ageMs };
}
