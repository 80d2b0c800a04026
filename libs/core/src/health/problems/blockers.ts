/** Decides which of the locks on a node explain a problem, and names their owners. Pure. */
import { describeSession, howToEnd, type HoldingSession } from '../../postgres/lock-owner.ts';
import type { Explanation, Finding, LockedWork } from './problem.ts';

/** A session whose lock may block pgquorum, and that does not wait for a lock itself. */
export interface Blocker extends HoldingSession {
  /** Null if the lock is on a row, or is an advisory lock. */
  readonly table: string | null;
  readonly collection: string | null;
  /** The application name of a session of pgquorum that waits for this blocker at this moment. */
  readonly waiter: string | null;
  /** The blocker's lock on the table blocks all writers. */
  readonly stopsWrites: boolean;
  /** The blocker had begun to write or lock rows before the changes of the collection were parked. */
  readonly precedesParked: boolean;
}

const waiters: Readonly<Record<LockedWork, RegExp>> = {
  heartbeat: /^pgquorum heartbeat/,
  apply: /^pgquorum (apply|edge) /,
  parked: /^pgquorum parked /,
  topology: /^pgquorum topology/,
  index: /^pgquorum indexes/,
  redo: /^pgquorum redo/,
};

/**
 * Whether the blocker's lock would block the work of the finding. `waiter` alone is not enough: pgquorum's sessions
 * wait only briefly and try again later, so it is possible that none is waiting at this moment.
 */
function wouldStop(blocker: Blocker, { mayWait, collection }: Finding): boolean {
  switch (mayWait!) {
    case 'heartbeat':
    case 'index':
      return false;
    case 'apply':
      return blocker.collection === null && blocker.stopsWrites;
    case 'redo':
      return blocker.stopsWrites;
    case 'parked':
      return blocker.precedesParked;
    case 'topology':
      return blocker.collection === (collection ?? null) && blocker.table !== null;
  }
}

const namedMax = 3;

/** Returns undefined if no lock is in the way. */
export function explainLock(finding: Finding, all: readonly Blocker[]): Explanation | undefined {
  // Commits that hang keep their locks. Ending those sessions would repair nothing.
  if (finding.cause === 'commits_hang') return undefined;
  const awaited = all.filter(
    ({ waiter, collection }) =>
      waiters[finding.mayWait!].test(waiter ?? '') &&
      (collection === null || collection === (finding.collection ?? collection)),
  );
  const found = awaited.length > 0 ? awaited : all.filter((blocker) => wouldStop(blocker, finding));
  const blockers = [...new Map(found.map((blocker) => [blocker.pid, blocker])).values()].toSorted(
    (a, b) => (a.sinceMs ?? 0) - (b.sinceMs ?? 0),
  );
  const [first] = blockers;
  if (first === undefined) return undefined;
  const more = blockers.length > namedMax ? [`${blockers.length - namedMax} more sessions hold locks`] : [];
  return {
    cause: 'lock',
    why: `on node ${finding.node}, ${[...blockers.slice(0, namedMax).map(describe), ...more].join('; ')}`,
    // Clear the actions of the finding's earlier explanation: they do not help against a lock.
    actions: [],
    ...howToEnd(first),
  };
}

const describe = (blocker: Blocker): string =>
  describeSession(blocker, `holds a lock${blocker.table === null ? '' : ` on table ${blocker.table}`}`);
