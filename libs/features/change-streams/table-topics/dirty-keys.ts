/**
 * The keys of a table whose last message may differ from their row. A key is `live` if a write has marked it, and
 * `found` if a comparison has.
 *
 * Invariant: a key leaves the set before its row is read. So a write during the read, or during the send, marks the key
 * again. Marking a key is always safe, and costs at most a message that repeats the last one.
 */
import { keyText, type KeyTexts } from '#core/model/changes/change.ts';
import { monotonicMs, setTimer } from '#core/platform/runtime.ts';

export interface DirtyKey {
  readonly key: KeyTexts;
  /** When a write has first marked the key. Null for a key that a comparison has found. */
  readonly sinceMs: number | null;
}

/** Keys that are being read or sent. */
export interface Taken {
  readonly keys: readonly DirtyKey[];
  /** Call this exactly once, with the keys that were not sent. */
  end(unsent: readonly DirtyKey[]): void;
}

/** Beyond this number, the live keys are forgotten. That bounds the memory while the brokers are down. */
export const liveKeysMax = 100_000;
/** A comparison waits while this many of its keys are not sent. */
const foundKeysMax = 10_000;

export class DirtyKeys {
  readonly #live = new Map<string, DirtyKey>();
  readonly #found = new Map<string, DirtyKey>();
  readonly #taken = new Set<Taken>();
  readonly #waiting = new Set<() => void>();
  readonly #onOverflow: () => void;
  /** When the oldest forgotten key was marked. It counts for the lag until `caughtUp` is called. */
  #forgottenMs = Infinity;

  /** `onOverflow` is called when keys were forgotten. */
  constructor(onOverflow: () => void) {
    this.#onOverflow = onOverflow;
  }

  get size(): number {
    return this.#live.size + this.#found.size;
  }

  /** The number of keys that are not in the topic yet, and how long the oldest live one has waited. */
  get backlog(): { readonly keys: number; readonly lagMs: number } {
    const taken = [...this.#taken].flatMap(({ keys }) => keys);
    const nowMs = monotonicMs();
    const oldestMs = [...this.#live.values(), ...taken].reduce(
      (oldest, { sinceMs }) => Math.min(oldest, sinceMs ?? nowMs),
      Math.min(nowMs, this.#forgottenMs),
    );
    return { keys: this.size + taken.length, lagMs: Math.round(nowMs - oldestMs) };
  }

  /** Call this when a comparison has ended, and no other one is due. */
  caughtUp(): void {
    this.#forgottenMs = Infinity;
  }

  markLive(key: KeyTexts): void {
    this.#add({ key, sinceMs: monotonicMs() });
    this.#changed();
  }

  /** Resolves when there is room for more. */
  async markFound(keys: readonly KeyTexts[], signal: AbortSignal): Promise<void> {
    for (const key of keys) this.#add({ key, sinceMs: null });
    this.#changed();
    await this.#when(() => this.#found.size < foundKeysMax, signal);
    signal.throwIfAborted();
  }

  #add(dirty: DirtyKey): void {
    const text = keyText(dirty.key);
    if (dirty.sinceMs === null) return void this.#found.set(text, dirty);
    if (dirty.sinceMs < (this.#live.get(text)?.sinceMs ?? Infinity)) this.#live.set(text, dirty);
    if (this.#live.size <= liveKeysMax) return;
    this.#forgottenMs = monotonicMs() - this.backlog.lagMs;
    this.#live.clear();
    this.#onOverflow();
  }

  /** Waits until there is a key, but no longer than `withinMs`. */
  async waitForKeys(withinMs: number, signal: AbortSignal): Promise<void> {
    let isLate = false;
    using _ = setTimer(() => {
      isLate = true;
      this.#changed();
    }, withinMs);
    await this.#when(() => isLate || this.size > 0, signal);
  }

  /** Live keys go first. But a quarter is kept for found keys, so that a comparison ends under any load. */
  take(count: number): Taken {
    const keys = takeFrom(this.#live, count - Math.min(this.#found.size, Math.ceil(count / 4)));
    keys.push(...takeFrom(this.#found, count - keys.length));
    const taken: Taken = {
      keys,
      end: (unsent) => {
        this.#taken.delete(taken);
        for (const dirty of unsent) this.#add(dirty);
        this.#changed();
      },
    };
    this.#taken.add(taken);
    return taken;
  }

  /** Waits for the keys that are taken now. */
  async takenHaveEnded(signal: AbortSignal): Promise<void> {
    const now = [...this.#taken];
    await this.#when(() => !now.some((taken) => this.#taken.has(taken)), signal);
    signal.throwIfAborted();
  }

  async foundAreSent(signal: AbortSignal): Promise<void> {
    const hasFound = ({ keys }: Taken): boolean => keys.some(({ sinceMs }) => sinceMs === null);
    await this.#when(() => this.#found.size === 0 && !this.#taken.values().some(hasFound), signal);
    signal.throwIfAborted();
  }

  /** Also resolves when the signal aborts. */
  #when(holds: () => boolean, signal: AbortSignal): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>();
    const check = (): void => {
      if (!signal.aborted && !holds()) return;
      this.#waiting.delete(check);
      signal.removeEventListener('abort', check);
      resolve();
    };
    this.#waiting.add(check);
    signal.addEventListener('abort', check);
    check();
    return promise;
  }

  #changed(): void {
    for (const check of this.#waiting) check();
  }
}

function takeFrom(keys: Map<string, DirtyKey>, count: number): DirtyKey[] {
  const taken = [...keys.entries().take(count)];
  for (const [text] of taken) keys.delete(text);
  return taken.map(([, dirty]) => dirty);
}
