/** The operations on bandwidth limits. */
import { readLimits, type LimitsView } from '#core/platform/bandwidth/limits.ts';
import type { ThrottleStore } from '#core/cluster/throttle/throttle-store.pg.ts';

export class ThrottleOperations {
  readonly #store: ThrottleStore;

  constructor(store: ThrottleStore) {
    this.#store = store;
  }

  get(): Promise<LimitsView> {
    return this.#store.get();
  }

  set(body: unknown, ifMatch: string | null, principal: string): Promise<LimitsView> {
    return this.#store.set({ change: readLimits(body), ifMatch, by: principal });
  }
}
