/**
 * A simple model with which the production code is compared. Every write knows the complete set of writes that its node
 * had seen, and nothing is summarized in vectors. It is slow, but simple enough to be trusted.
 */
import type { Operations } from '#core/model/crdt/operation.ts';
import { compareVersions, type Version } from '#core/model/versioning/version.ts';
import { dotText } from '#core/model/clocks/dot.ts';

export interface ModelWrite {
  /** The dot as text. */
  readonly id: string;
  readonly version: Version;
  readonly row: string | null;
  /**
   * True if the write started a new incarnation of the row: there was no row or a tombstone, and the write did not
   * restore the deleted row.
   */
  readonly insert: boolean;
  /** Ids of all writes and operations of the key that the node had seen, including this one. */
  readonly history: ReadonlySet<string>;
}

/** An operation on CRDT fields. It creates no version of the row, but has a dot that others have seen. */
export interface ModelOperation {
  readonly id: string;
  readonly operations: Operations;
  /** Ids of all writes and operations of the key that the node had seen, including this one. */
  readonly history: ReadonlySet<string>;
  /** The insert that started the incarnation of the row in which the operation was done. */
  readonly incarnation: string;
}

/** All writes that were ever committed, by key and id. */
export class Ledger {
  readonly #writes = new Map<string, Map<string, ModelWrite>>();
  readonly #operations = new Map<string, Map<string, ModelOperation>>();

  add(
    key: string,
    written: { readonly version: Version; readonly row: string | null; readonly insert: boolean },
    seen: ReadonlySet<string>,
  ): ModelWrite {
    const id = dotText(written.version.dot);
    const write = { ...written, id, history: new Set([...seen, id]) };
    const writes = this.of(key);
    if (writes.has(id)) throw new Error(`the dot ${id} was used twice for key ${key}`);
    writes.set(id, write);
    return write;
  }

  operate(
    key: string,
    operation: Omit<ModelOperation, 'history'>,
    seen: ReadonlySet<string>,
  ): ModelOperation {
    const added = { ...operation, history: new Set([...seen, operation.id]) };
    this.operationsOf(key).set(operation.id, added);
    return added;
  }

  operationsOf(key: string): Map<string, ModelOperation> {
    let operations = this.#operations.get(key);
    if (operations === undefined) this.#operations.set(key, (operations = new Map()));
    return operations;
  }

  of(key: string): Map<string, ModelWrite> {
    let writes = this.#writes.get(key);
    if (writes === undefined) this.#writes.set(key, (writes = new Map()));
    return writes;
  }

  get(key: string, id: string): ModelWrite {
    const write = this.of(key).get(id);
    if (write === undefined) throw new Error(`key ${key} has no write ${id}`);
    return write;
  }
}

/** The state of one key on one node, as sets of ids. */
export interface ModelState {
  readonly live: ReadonlySet<string>;
  readonly known: ReadonlySet<string>;
  /** The writes whose request id this node knows. */
  readonly heard: ReadonlySet<string>;
  /** Losers whose record is closed on this node. */
  readonly closed: ReadonlySet<string>;
}

export const nothingKnown: ModelState = {
  live: new Set(),
  known: new Set(),
  heard: new Set(),
  closed: new Set(),
};

export const union = <T>(a: ReadonlySet<T>, b: ReadonlySet<T>): ReadonlySet<T> => new Set([...a, ...b]);

const inOrder = (writes: readonly ModelWrite[]): ModelWrite[] =>
  [...writes].sort((a, b) => compareVersions(b.version, a.version));

/** The winning write, or null. */
export function winnerOf(ledger: Ledger, key: string, ids: ReadonlySet<string>): ModelWrite | null {
  return inOrder([...ids].map((id) => ledger.get(key, id)))[0] ?? null;
}

const isGreaterRepeat = (other: ModelWrite, write: ModelWrite): boolean =>
  other !== write &&
  write.version.request !== null &&
  other.version.request === write.version.request &&
  compareVersions(other.version, write.version) > 0;

/** Removes losers whose record is closed, and losers for which a greater write of the same request is known. */
export function settle(ledger: Ledger, key: string, state: ModelState): ModelState {
  const winner = winnerOf(ledger, key, state.live);
  const heard = [...state.heard].map((id) => ledger.get(key, id));
  const stays = (id: string): boolean =>
    id === winner?.id ||
    (!state.closed.has(id) && !heard.some((other) => isGreaterRepeat(other, ledger.get(key, id))));
  return { ...state, live: new Set([...state.live].filter(stays)) };
}

export function merge(ledger: Ledger, key: string, ours: ModelState, theirs: ModelState): ModelState {
  const live = new Set([...ours.live].filter((id) => theirs.live.has(id) || !theirs.known.has(id)));
  for (const id of theirs.live) if (!ours.known.has(id)) live.add(id);
  return settle(ledger, key, {
    ...ours,
    live,
    known: union(ours.known, theirs.known),
    heard: union(ours.heard, theirs.heard),
  });
}

/**
 * The state that all nodes must have after every write has reached all of them. It is calculated from all writes at
 * once, without merging.
 */
export function outcomeOf(writes: readonly ModelWrite[]): {
  readonly winner: ModelWrite | null;
  readonly losers: readonly ModelWrite[];
} {
  const unseen = writes.filter(
    (write) => !writes.some((other) => other !== write && other.history.has(write.id)),
  );
  const [winner, ...losers] = inOrder(unseen);
  return {
    winner: winner ?? null,
    losers: losers.filter((loser) => !writes.some((other) => isGreaterRepeat(other, loser))),
  };
}

/** Incarnations of the row that no insert has seen. An insert replaces the incarnations that its node knew. */
export function incarnationsAlive(ledger: Ledger, key: string): ReadonlySet<string> {
  const inserts = [...ledger.of(key).values()].filter((write) => write.insert);
  return new Set(
    inserts
      .filter((insert) => !inserts.some((other) => other !== insert && other.history.has(insert.id)))
      .map(({ id }) => id),
  );
}

export interface ModelValues {
  readonly count: number;
  readonly tags: readonly string[];
}

/** The values that the fields of a row must have after every operation has reached all nodes. */
export function valuesOf(ledger: Ledger, key: string): ModelValues {
  const alive = incarnationsAlive(ledger, key);
  const operations = [...ledger.operationsOf(key).values()];
  const counted = operations.filter(({ incarnation }) => alive.has(incarnation));
  let count = 0;
  const tags = new Set<string>();
  for (const write of counted) {
    const { count: change, tags: tag } = write.operations as {
      count?: { increment?: number; decrement?: number };
      tags?: { add?: string; remove?: string };
    };
    count += (change?.increment ?? 0) - (change?.decrement ?? 0);
    if (tag?.add === undefined) continue;
    const removed = operations.some(
      (other) =>
        (other.operations as { tags?: { remove?: string } }).tags?.remove === tag.add &&
        other.history.has(write.id),
    );
    if (!removed) tags.add(tag.add);
  }
  return { count, tags: [...tags].sort() };
}
