/**
 * Stores a whole state beside each parked change or dead letter that has left out values (model/changes/delta.ts).
 * Without it, the change could be lost with its origin, and so it does not count for pgquorum.await_replicas.
 *
 * Invariant: the change itself stays as it is. The state may be from a later transaction, so it takes the place of the
 * change only if this node lacks the values and no other node sends them.
 */
import type pg from 'pg';
import { rowBytes, type WriteChange } from '../../model/changes/change.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { int8Array } from '../../postgres/binary-array.ts';
import {
  decodeParked,
  parkedAgeSql,
  parkedLimit,
  payloadArray,
  readSetAside,
  setAsideTables,
  type ParkedRow,
  type SetAsideTable,
} from '../apply/parking/parking.pg.ts';
import type { Peer, StateFetcher } from './state-fetcher.pg.ts';

/** SQL: a whole state is wanted for the change `w`. No session waits for the commits of an origin without an edge. */
export const wantsStateSql = `w.lacks_row and w.position is not null
  and exists (select from pgquorum.source s where s.origin = w.origin)`;

/** The pause before a state that no node has sent is requested again. */
const againMs = 2000;

export class WholeStates {
  readonly #fetcher: StateFetcher;
  readonly #peers: readonly Peer[];
  /** The last id that was tried. Without it, changes whose states cannot be fetched would hold up all later ones. */
  #after = { parked: '0', dead_letter: '0' };
  #restartAtMs = 0;

  constructor(fetcher: StateFetcher, peers: readonly Peer[]) {
    this.#fetcher = fetcher;
    this.#peers = peers;
  }

  /** Handles one page of each table. Returns true if the next call should follow at once. */
  async store(client: pg.Client): Promise<boolean> {
    let isAtEnd = true;
    let hasStored = false;
    for (const table of setAsideTables) {
      const page = await readSetAside(client, { table, after: this.#after[table], where: wantsStateSql });
      if (page.length === 0) continue;
      const changes = page.map(({ change }) => change as WriteChange);
      const { states } = await this.#fetcher.fetch(changes, this.#peers);
      const found = page.flatMap((row, at) => {
        const change = states.get(changes[at]!);
        return change === undefined ? [] : [{ ...row, change }];
      });
      // Many changes of one key share a fetched state, but each stores a copy. So the fetcher's limit is not enough.
      let bytes = 0;
      const fitting = found.filter(
        ({ change }, at) => (bytes += rowBytes(change)) < parkedLimit.bytes || at === 0,
      );
      await client.query(
        `update pgquorum.${table} w set whole_state = u.state, lacks_row = false
          from unnest($1::bigint[], $2::bytea[]) u(id, state) where w.id = u.id`,
        [int8Array(fitting.map(({ id }) => BigInt(id))), payloadArray(fitting)],
      );
      this.#after[table] = page.at(-1)!.id;
      isAtEnd &&= page.length < parkedLimit.changes;
      hasStored ||= fitting.length > 0;
    }
    if (isAtEnd && monotonicMs() >= this.#restartAtMs) {
      this.#after = { parked: '0', dead_letter: '0' };
      this.#restartAtMs = monotonicMs() + againMs;
    }
    return hasStored && !isAtEnd;
  }
}

/** Returns the stored states by the ids of their changes. A state is null if it does not fit into memory now. */
export async function readWholeStates(
  client: pg.Client,
  table: SetAsideTable,
  ids: readonly string[],
): Promise<Map<string, WriteChange | null>> {
  if (ids.length === 0) return new Map();
  const { rows } = await client.query<ParkedRow | { id: string; payload: null }>(
    `select w.id::text, ${parkedAgeSql('w')},
       case when sum(length(w.whole_state)) over (order by w.id) - length(w.whole_state) < $2
       then encode(w.whole_state, 'base64') end as payload
     from pgquorum.${table} w where w.id = any($1::bigint[]) and w.whole_state is not null`,
    [ids, parkedLimit.bytes],
  );
  return new Map(
    rows.map((row) => [row.id, row.payload === null ? null : (decodeParked(row).change as WriteChange)]),
  );
}
