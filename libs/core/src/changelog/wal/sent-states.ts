/**
 * Remembers what each key had seen when a reader recently returned its state. Pure.
 *
 * An operation on CRDT fields makes no new version. For each operation the whole state is read again and returned. That
 * state includes all operations that were committed before the read, so the next operations in the log may have nothing
 * new. Without this class, each operation on a busy counter would cost a read, and a reader that is behind would stay
 * behind.
 *
 * Invariant: a state is left out only if the same reader returned it earlier. A reader that continues from a later
 * position has already received it.
 */
import type { WriteChange } from '../../model/changes/change.ts';
import { keyText } from '../../model/changes/change.ts';
import { covers, includes, type Clock } from '../../model/clocks/clock.ts';
import type { Reread } from './join.ts';

const keysMax = 10_000;

export class SentStates {
  readonly #seen = new Map<string, Clock>();

  note({ collection, key, version, seen }: WriteChange): void {
    if (version.crdt === null) return;
    const name = nameOf(collection, key);
    this.#seen.delete(name);
    this.#seen.set(name, seen ?? version.clock);
    if (this.#seen.size > keysMax) this.#seen.delete(this.#seen.keys().next().value!);
  }

  /**
   * Whether a state that includes this operation was returned. Never true for a write, because each write is returned
   * separately.
   */
  hasOperation({ collection, key, version, seen }: Reread): boolean {
    if (seen === null) return false;
    const sent = this.#seen.get(nameOf(collection, key));
    return sent !== undefined && covers(sent, version.dot) && includes(sent, seen);
  }
}

const nameOf = (collection: string, key: Reread['key']): string => `${collection} ${keyText(key)}`;
