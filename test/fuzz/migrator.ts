/**
 * Runs migrations one after the other. A migration that has started is completed on all nodes, even after the signal
 * aborts.
 */
import pg from 'pg';
import { setTimeout as sleep } from 'node:timers/promises';
import { isConnectionError } from '#core/postgres/classify.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { MigrationKind, MigrationStep } from './migrations.ts';
import type { Scenario } from './scenario.ts';
import type { Table } from './tables.ts';

/** Lock timeout and deadlock. A careful migration gives way to writers, and tries again after these errors. */
const waits = new Set(['55P03', '40P01']);
/** These errors mean that the step was already done, if the connection was lost during an earlier attempt. */
const isDone = new Set(['42701', '42710', '42P07', '42703', '42704', '42P01']);

export class Migrator {
  readonly #scenario: Scenario;
  readonly #nodes: readonly TestServer[];
  readonly #tables: readonly Table[];
  /** Tables that have to be attached again. */
  readonly replaced = new Set<Table>();
  readonly counts: Partial<Record<MigrationKind, number>> = {};

  constructor(scenario: Scenario, nodes: readonly TestServer[], tables: readonly Table[]) {
    this.#scenario = scenario;
    this.#nodes = nodes;
    this.#tables = tables;
  }

  async run(signal: AbortSignal): Promise<void> {
    for (let at = 0; !signal.aborted; at += 1) {
      const { kind, steps, replaced } = this.#scenario.migration(at, this.#tables);
      if (replaced !== undefined && steps.length > 0) this.replaced.add(replaced);
      for (const step of steps) {
        await this.#step(step);
        await sleep(signal.aborted ? 0 : step.restMs);
      }
      if (steps.length > 0) this.counts[kind] = (this.counts[kind] ?? 0) + 1;
      await sleep(1000, undefined, { signal }).catch(() => undefined); // an abort ends the loop by its condition
    }
  }

  async #step({ node, sql }: MigrationStep): Promise<void> {
    let lost = false;
    await eventually(
      `on n${node + 1}: ${sql}`,
      async () => {
        const client = new pg.Client({
          connectionString: this.#nodes[node]!.url,
          application_name: 'fuzz migration',
          options: '-c lock_timeout=1s',
        });
        client.on('error', () => undefined); // the query gets the error too
        try {
          await client.connect();
          await client.query(sql);
          return true;
        } catch (error) {
          const code = (error as { code?: string }).code ?? '';
          if (lost && isDone.has(code)) return true;
          if (isConnectionError(error)) lost = true;
          else if (!waits.has(code)) throw error;
          return false;
        } finally {
          await client.end().catch(() => undefined); // the connection was lost
        }
      },
      longWait,
    );
  }
}
