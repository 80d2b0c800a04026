/**
 * Decides whether the changes of a key may be applied without reading its state, and what is then written. This file
 * checks the conditions that depend only on the changes. The server checks those that depend on the stored state
 * (fast-path-statements.ts). Pure.
 *
 * The writes must form a chain: one origin made them, and each replaced the one before. Suppose that the target's
 * current version is the one that the first write replaced (its base), and that the key has seen nothing else. Then
 * `mergeStates` would yield the last write and no loser.
 */
import type { KeyTexts, RowDelta, WriteChange } from '../../../model/changes/change.ts';
import { fillDelta, isWholeRow, lacksRow } from '../../../model/changes/delta.ts';
import { covers, includes } from '../../../model/clocks/clock.ts';
import { sameDot, type Dot } from '../../../model/clocks/dot.ts';
import type { Version } from '../../../model/versioning/version.ts';
import { backoffMs } from '../../../platform/backoff.ts';
import { hasFields } from '../../../model/columns/state.ts';

/**
 * How the row of a key is written.
 * - `insert`: the key had no version.
 * - `upsert`: a whole row replaces a row or a tombstone.
 * - `update`: only the sent columns are written.
 */
export type RowWrite = 'insert' | 'upsert' | 'update' | 'delete';

export interface Chain {
  readonly key: KeyTexts;
  readonly shard: number;
  readonly writes: readonly WriteChange[];
  /** The version that the first write replaced on the origin. */
  readonly base: Dot | null;
  /** The version of the last write. */
  readonly version: Version;
  readonly write: RowWrite;
  /** The row after all writes. Null for `delete`. */
  readonly row: RowDelta | null;
}

const isSingleWrite = ({ base, seen, losers, requests, version }: WriteChange): boolean =>
  base !== undefined &&
  (base === null || (base.seen === undefined && covers(version.clock, base.dot))) &&
  seen === null &&
  !hasFields(version.crdt) &&
  losers.length === 0 &&
  requests.length === 0;

const follows = ({ base, version }: WriteChange, before: Version): boolean =>
  !!base &&
  sameDot(base.dot, before.dot) &&
  version.dot.origin === before.dot.origin &&
  includes(version.clock, before.clock);

/** Returns the writes of one key as a chain. Null if they need a merge, whatever state the target has. */
export function chainOf(writes: readonly WriteChange[]): Chain | null {
  let row: RowDelta | null = null;
  let before: Version | undefined;
  for (const write of writes) {
    if (!isSingleWrite(write) || (before !== undefined && !follows(write, before))) return null;
    if (!lacksRow(write)) row = write.row;
    else if (write.delta === undefined || write.base === null) return null;
    else if (before === undefined) row = write.delta;
    else {
      row = row && fillDelta(write.delta, row);
      if (row === null) return null;
    }
    before = write.version;
  }
  const { key, shard, base } = writes[0]!;
  const whole = base === null ? 'insert' : 'upsert';
  const write = row === null ? 'delete' : isWholeRow(row) ? whole : 'update';
  return { key, shard, writes, base: base?.dot ?? null, version: before!, write, row };
}

/**
 * The sort orders of a key column that this process can reproduce. For other types and collations, only the server
 * knows the order.
 */
export type KeySort = 'number' | 'bytes';

export function inKeyOrder<T extends { readonly key: KeyTexts }>(
  sorts: readonly KeySort[],
  items: readonly T[],
): T[] {
  const sortable = items.map((item) => ({
    item,
    parts: item.key.map((text, at) => (sorts[at] === 'number' ? BigInt(text) : bytesOf(text))),
  }));
  sortable.sort((a, b) => {
    for (let at = 0; at < sorts.length; at += 1)
      if (a.parts[at] !== b.parts[at]) return a.parts[at]! < b.parts[at]! ? -1 : 1;
    return 0;
  });
  return sortable.map(({ item }) => item);
}

/**
 * Returns a string with one character per UTF-8 byte, so that it sorts by bytes. JavaScript itself compares strings by
 * their UTF-16 units.
 */
const bytesOf = (text: string): string =>
  Buffer.byteLength(text) === text.length ? text : Buffer.from(text).toString('latin1');

const refusalBackoff = { firstMs: 100, maxMs: 30_000 };
const refusalsMax = 10;
/** The count of refusals drops by one each time that this long passes without a refusal. */
const forgetMs = 10_000;

/**
 * Keeps a collection off the fast path while the server keeps refusing its batches there. Each refusal wastes a round
 * trip and adds a line to the server's log. A success does not end the backoff: otherwise a conflict in every tenth
 * batch would fill the log.
 */
export class Refusals {
  #count = 0;
  #untilMs = -Infinity;

  allows(nowMs: number): boolean {
    return nowMs >= this.#untilMs;
  }

  add(nowMs: number): void {
    const forgotten = Math.floor(Math.max(0, nowMs - this.#untilMs) / forgetMs);
    const before = Math.max(0, this.#count - forgotten);
    this.#untilMs = nowMs + backoffMs(refusalBackoff, before);
    this.#count = Math.min(refusalsMax, before + 1);
  }
}
