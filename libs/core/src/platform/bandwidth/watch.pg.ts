/**
 * Publishes an event when the bandwidth limit begins to slow down an edge, and another one when that ends. The event is
 * stored on the target node of the edge.
 */
import type pg from 'pg';
import { monotonicMs } from '../runtime.ts';
import type { Limiters } from './limiter.ts';

/** An edge counts as slowed down if it waited for more than this part of the time. */
const heldPart = 0.1;
/** An event is published only after this many measurements in a row have the same result. */
const samplesToAgree = 2;

interface Seen {
  heldMs: number;
  atMs: number;
  held: boolean;
  times: number;
}

export class BandwidthWatch {
  readonly #limiters: Limiters;
  readonly #seen = new Map<string, Seen>();

  constructor(limiters: Limiters) {
    this.#limiters = limiters;
  }

  /** Publishes events for the edges into this node. The last state is stored on the node, so no event is repeated. */
  async emitEvents(client: Pick<pg.ClientBase, 'query'>, target: number): Promise<void> {
    const { bytesPerSecond, totalBytesPerSecond } = this.#limiters.limits;
    for (const edge of this.#limiters.all) {
      if (edge.target !== target) continue;
      const held = this.#sample(`${edge.origin} ${edge.target}`, edge.limiter.heldMs);
      if (held === null) continue;
      await client.query(
        `with changed as (
           insert into pgquorum.watched as w (kind, origin, target, state)
            select 'bandwidth', $1, $2, $3 where $3 = 'began'
           or exists (select from pgquorum.watched f where f.kind = 'bandwidth' and f.origin = $1 and f.target = $2)
           on conflict (kind, origin, target) do update set state = excluded.state, since = excluded.since
           where w.state <> excluded.state
           returning w.origin, w.target, w.state
         )
         insert into pgquorum.event (type, body)
         select 'throttled', jsonb_build_object('happened', c.state, 'from', c.origin, 'to', c.target, 'bytesPerSecond',
         $4::bigint, 'totalBytesPerSecond', $5::bigint) from changed c`,
        [edge.origin, target, held ? 'began' : 'ended', bytesPerSecond, totalBytesPerSecond],
      );
    }
  }

  /**
   * Returns whether the edge is slowed down. Null if too few measurements in a row have this result, or if an earlier
   * call has already returned it.
   */
  #sample(key: string, heldMs: number): boolean | null {
    const nowMs = monotonicMs();
    const before = this.#seen.get(key);
    if (before === undefined) {
      this.#seen.set(key, { heldMs, atMs: nowMs, held: false, times: 0 });
      return null;
    }
    const held = heldMs - before.heldMs > heldPart * (nowMs - before.atMs);
    const times = held === before.held ? before.times + 1 : 1;
    this.#seen.set(key, { heldMs, atMs: nowMs, held, times });
    return times === samplesToAgree ? held : null;
  }
}
