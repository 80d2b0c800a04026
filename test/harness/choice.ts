/**
 * Random choices from a seed. Each part of a scenario forks its own generator, which is named after the part. So
 * leaving out one part does not change the choices of the others.
 */
import { seedOr } from '#testing/variables.ts';
import { Prng } from '../simulation/prng.ts';

/** The seed of this test file. PGQUORUM_TEST_SEED repeats the choices of a run, but not its timing. */
export const seed = String(seedOr());

export class Choice {
  readonly #path: string;
  readonly #prng: Prng;

  constructor(path: string) {
    this.#path = path;
    this.#prng = new Prng(hash(path));
  }

  fork(name: string | number): Choice {
    return new Choice(`${this.#path}/${name}`);
  }

  below(limit: number): number {
    return this.#prng.below(limit);
  }

  between(low: number, high: number): number {
    return this.#prng.between(low, high);
  }

  chance(percent: number): boolean {
    return this.#prng.chance(percent);
  }

  of<T>(list: readonly T[]): T {
    if (list.length === 0) throw new Error(`${this.#path}: there is nothing to choose from`);
    return list[this.below(list.length)]!;
  }

  /** Returns `count` different elements, or all if there are fewer. */
  some<T>(list: readonly T[], count: number): T[] {
    const left = [...list];
    const chosen: T[] = [];
    while (chosen.length < count && left.length > 0) chosen.push(...left.splice(this.below(left.length), 1));
    return chosen;
  }

  /** Returns a random name. The probability of each is proportional to its weight. */
  weighted<K extends string>(weights: Readonly<Partial<Record<K, number>>>): K {
    const entries = Object.entries(weights) as [K, number][];
    let left = this.below(entries.reduce((sum, [, weight]) => sum + weight, 0));
    return entries.find(([, weight]) => (left -= weight) < 0)![0];
  }
}

/** FNV-1a hash. */
function hash(text: string): number {
  let value = 0x811c9dc5;
  for (let at = 0; at < text.length; at += 1) value = Math.imul(value ^ text.charCodeAt(at), 0x01000193);
  return value >>> 0;
}
