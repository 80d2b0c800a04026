/**
 * The report of a verification: counts of all differences, and the first ones in detail. Its size is limited, because
 * it is stored as the checkpoint and the result of a job. Pure.
 */
import { differenceKinds, type DifferenceKind, type KeyViews } from './compare.ts';

/** What happened to a difference. `found`: no repair was requested. */
export type Outcome = 'found' | 'repaired' | 'refused' | 'left';

export interface ReportedView {
  /** The dot of the version. Null if there is none. */
  readonly version: string | null;
  readonly deleted: boolean;
  readonly row: boolean;
  /** Dots of open losers, each followed by its list of lost columns if it has one. */
  readonly openConflicts: readonly string[];
  /** A hash of the row, which shows whether rows differ. Only in deep verifications. */
  readonly rowDigest?: string;
}

export interface Difference {
  readonly collection: string;
  readonly key: string;
  readonly shard: number;
  readonly kind: DifferenceKind;
  readonly nodes: Readonly<Record<string, ReportedView>>;
  readonly outcome: Outcome;
  readonly reason?: string;
}

export interface Report {
  shards: number;
  /** The number of versions compared, on the node that has most of them. */
  keys: number;
  differences: number;
  readonly byKind: Partial<Record<DifferenceKind, number>>;
  readonly byOutcome: Record<Outcome, number>;
  /** Keys for which no verdict was possible: they were written all the time, or changes did not arrive in time. */
  inFlight: number;
  /** Nodes that were not reachable. */
  unreachable: string[];
  /** `origin -> target` pairs whose changes did not arrive in time. */
  behind: string[];
  readonly listed: Difference[];
  /** There are more differences than those in `listed`. */
  truncated: boolean;
}

const listedMax = 500;
const listedCharsMax = 200_000;

export const emptyReport = (): Report => ({
  shards: 0,
  keys: 0,
  differences: 0,
  byKind: {},
  byOutcome: { found: 0, repaired: 0, refused: 0, left: 0 },
  inFlight: 0,
  unreachable: [],
  behind: [],
  listed: [],
  truncated: false,
});

export function addDifference(report: Report, difference: Difference): void {
  report.differences += 1;
  report.byKind[difference.kind] = (report.byKind[difference.kind] ?? 0) + 1;
  report.byOutcome[difference.outcome] += 1;
  if (report.truncated) return;
  const chars = report.listed.reduce((sum, listed) => sum + JSON.stringify(listed).length, 0);
  if (report.listed.length < listedMax && chars + JSON.stringify(difference).length <= listedCharsMax)
    report.listed.push(difference);
  else report.truncated = true;
}

export function note(list: string[], what: string): void {
  if (!list.includes(what)) list.push(what);
}

export const reportedViews = (views: KeyViews): Record<string, ReportedView> =>
  Object.fromEntries(
    [...views].map(([node, view]) => [
      node,
      {
        version: view.versionHash === null ? null : view.version!.dot,
        deleted: view.version?.deleted ?? false,
        row: view.present,
        openConflicts: view.losers === '' ? [] : view.losers.split(' '),
        ...(view.rowHash === null
          ? {}
          : { rowDigest: BigInt.asUintN(64, BigInt(view.rowHash)).toString(16).padStart(16, '0') }),
      },
    ]),
  );

/** The number of differences of each kind, as text for people and logs. */
export const kindsText = (report: Report): string =>
  differenceKinds
    .flatMap((kind) => (report.byKind[kind] === undefined ? [] : [`${kind} ${report.byKind[kind]}`]))
    .join(', ');
