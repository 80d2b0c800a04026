/**
 * Writes single rows, each in its own transaction, on a fixed schedule that does not wait for earlier writes. So a
 * stall counts for every write that it delays.
 */
import type pg from 'pg';
import { setTimeout as delay } from 'node:timers/promises';
import { rowId, upsertOne, type RowSource } from './rows.ts';

export interface Write {
  readonly id: string;
  /** The time of `performance.now` when the client received the commit. */
  committedAt?: number;
  visibleAt?: number;
}

export interface Schedule {
  readonly table: string;
  readonly prefix: string;
  readonly count: number;
  readonly writesPerSecond: number;
  /** Writes the row with this id. Default: an upsert with a new vector. */
  readonly statement?: (client: pg.Client, id: string) => Promise<unknown>;
  readonly onSent?: (write: Write) => void;
}

/** Resolves when all rows are committed. `commits` has the duration of each write. */
export async function writeOnSchedule(
  clients: readonly pg.Client[],
  source: RowSource,
  { table, prefix, count, writesPerSecond, statement, onSent }: Schedule,
): Promise<{ writes: Write[]; commits: number[] }> {
  const rows = Array.from({ length: count }, (_, at) => ({
    id: rowId(prefix, at),
    vector: source.vector(),
  }));
  const writes: Write[] = [];
  const commits: number[] = [];
  const idle: Promise<unknown>[] = clients.map(() => Promise.resolve());
  const began = performance.now();
  for (const [at, { id, vector }] of rows.entries()) {
    const due = began + (at * 1000) / writesPerSecond;
    while (performance.now() < due) await delay(Math.max(0, due - performance.now() - 0.5));
    const write: Write = { id };
    writes.push(write);
    onSent?.(write);
    const sent = performance.now();
    const writer = at % clients.length;
    idle[writer] = idle[writer]!.then(async () => {
      await (statement?.(clients[writer]!, id) ?? upsertOne(clients[writer]!, table, id, vector));
      write.committedAt = performance.now();
      commits.push(write.committedAt - sent);
    });
  }
  await Promise.all(idle);
  return { writes, commits };
}
