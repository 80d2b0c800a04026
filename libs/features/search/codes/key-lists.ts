/**
 * Counts how often each filter is used, and keeps the list of the keys that pass it. A search with such a list compares
 * only the codes of these keys, and so costs no more than one without a filter. Lists serve the filters that remembered
 * fields cannot decide, such as those on arrays.
 *
 * Invariant: a row that passes the filter is on the list, or has an entry or a mark in the log that the list's position
 * does not see. This holds as long as `hasAllMarksSql` does (log.pg.ts). Postgres still tests the filter, so a
 * key that no longer passes does no harm.
 */
import { monotonicMs } from '#core/platform/runtime.ts';
import type { Arena } from './arena.ts';
import type { LogHead } from './log.pg.ts';

/** A list is not used after this many rows were written. Searches before these do not count as uses of a filter. */
export const writtenSinceListMax = 500;
/** Writes with the triggers off leave no mark. So no list is kept for longer than this. */
const keptMs = 300_000;
const filtersMax = 5000;

export interface KeyList {
  /** The hashes of the keys (store.ts). */
  readonly hashes: Uint32Array;
  /** The gateway had reached it before it asked for the list. */
  readonly position: LogHead;
  readonly stamp: string;
  /** About how many rows the table had. */
  readonly rows: number;
}

export interface UsedFilter {
  readonly name: string;
  /**
   * The number of recent searches with this filter if that is a power of two, and otherwise 1. So searches that run at
   * the same time do not all decide to list the keys.
   */
  readonly uses: number;
  readonly list: KeyList | null;
}

interface Kept {
  readonly list: KeyList | null;
  readonly appended: number;
  readonly untilMs: number;
  uses: number;
  /** How many rows the searches have looked up only because they were written after the list was made. */
  wasted: number;
}

export class KeyLists {
  readonly #arena: Arena;
  readonly #bytesMax: number;
  /** The longest unused filter comes first. */
  readonly #filters = new Map<string, Kept>();
  #bytes = 0;

  constructor(arena: Arena, bytesMax: number) {
    this.#arena = arena;
    this.#bytesMax = bytesMax;
  }

  get bytes(): number {
    return this.#bytes;
  }

  /** Counts a search. `name` identifies the node, the edition and the filter. */
  use(name: string, { appended }: LogHead): UsedFilter {
    const known = this.#filters.get(name);
    const kept = known !== undefined && isWorthKeeping(known, appended) ? known : keptFrom(appended, null);
    kept.uses += 1;
    kept.wasted += appended - kept.appended;
    this.#set(name, kept);
    return { name, uses: Number.isInteger(Math.log2(kept.uses)) ? kept.uses : 1, list: kept.list };
  }

  /** A list takes only memory that no codes need. */
  keep(name: string, list: KeyList): void {
    if (bytesOf(list) <= Math.min(this.#bytesMax, this.#arena.freeBytes))
      this.#set(name, keptFrom(list.position.appended, list));
  }

  forget(name: string): void {
    this.#charge(-bytesOf(this.#filters.get(name)?.list ?? null));
    this.#filters.delete(name);
  }

  clear(): void {
    this.#charge(-this.#bytes);
    this.#filters.clear();
  }

  #set(name: string, kept: Kept): void {
    this.forget(name);
    this.#charge(bytesOf(kept.list));
    this.#filters.set(name, kept);
    while (this.#bytes > this.#bytesMax || this.#filters.size > filtersMax)
      this.forget(this.#filters.keys().next().value!);
  }

  #charge(bytes: number): void {
    this.#arena.charge(bytes);
    this.#bytes += bytes;
  }
}

/** The store keeps an address for each hash. */
const bytesOf = (list: KeyList | null): number => 2 * (list?.hashes.byteLength ?? 0);

const keptFrom = (appended: number, list: KeyList | null): Kept => ({
  list,
  appended,
  untilMs: monotonicMs() + keptMs,
  uses: 0,
  wasted: 0,
});

/** A list is given up when its age has cost about as much as a new one does. */
const isWorthKeeping = ({ list, appended, untilMs, wasted }: Kept, appendedNow: number): boolean =>
  monotonicMs() < untilMs &&
  Math.abs(appendedNow - appended) < writtenSinceListMax &&
  (list === null || wasted < list.hashes.length + writtenSinceListMax);
