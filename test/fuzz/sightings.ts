/**
 * Reads the rows of all nodes while the clients write, and records the content that each version had. A check at the
 * end is not enough: a wrong delta (a change with only some columns) leaves the versions equal, and the next write of
 * the row may hide the error.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { isConnectionError } from '#core/postgres/classify.ts';
import { query } from '#testing/query.pg.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import type { Written } from './journal.ts';
import { versionedRowsSql } from './states.ts';
import type { Table } from './tables.ts';

export interface Sighting extends Written {
  readonly node: string;
}

const pollMs = 250;
/** Errors that a migration causes: it has renamed a column, replaced the table, or deadlocked with the reader. */
const migrating = new Set(['42703', '42P01', '40P01']);

export class Sightings {
  readonly #nodes: readonly TestServer[];
  readonly #tables: readonly Table[];
  readonly all: Sighting[] = [];

  constructor(nodes: readonly TestServer[], tables: readonly Table[]) {
    this.#nodes = nodes;
    this.#tables = tables;
  }

  async run(signal: AbortSignal): Promise<void> {
    await Promise.all(
      this.#nodes.map(async (node) => {
        const known = new Map(this.#tables.map((table): [Table, string[]] => [table, []]));
        while (!signal.aborted) {
          for (const [table, dots] of known) await this.#read(node, table, dots);
          await sleep(pollMs);
        }
      }),
    );
  }

  /** Reads the rows that replication has written, except those whose versions were read before. */
  async #read(node: TestServer, table: Table, dots: string[]): Promise<void> {
    try {
      const rows = await query<Written>(
        node,
        `${versionedRowsSql(table)} where v.applied and v.origin || '.' || v.counter <> all($1)`,
        [dots],
      );
      dots.push(...rows.map(({ dot }) => dot));
      this.all.push(...rows.map((row) => ({ ...row, node: node.name })));
    } catch (error) {
      if (!isConnectionError(error) && !migrating.has((error as { code?: string }).code ?? '')) throw error;
    }
  }
}
