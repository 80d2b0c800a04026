/**
 * Runs transactions as applications do. After an error, a client rolls back to its savepoint if there is one, and
 * repeats nothing. Committed transactions are written to the journal with the versions that they created.
 */
import pg from 'pg';
import { setTimeout as sleep } from 'node:timers/promises';
import { isConnectionError } from '#core/postgres/classify.ts';
import { copyIn } from '#testing/copy-in.pg.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { Journal, Written } from './journal.ts';
import type { Scenario } from './scenario.ts';
import { versionedRowsSql } from './states.ts';
import type { Table } from './tables.ts';
import type { Step, Transaction } from './transactions.ts';

export interface ClientsOptions {
  readonly scenario: Scenario;
  readonly nodes: readonly TestServer[];
  readonly tables: readonly Table[];
  readonly journal: Journal;
}

/** SQLSTATEs that an application has to expect. During a migration this includes a missing column. */
const expected = /^(21000|22|23|25001|25006|27000|40|42703|53300|54000|55000|55006|55P03|57|0A000|P0001)/;
/**
 * Errors of these classes are not acceptable if they name an object of pgquorum or come from its triggers, because an
 * application cannot understand them.
 */
const cryptic = /^(23|42)/;

const timeZones = ['UTC', 'Asia/Kolkata', 'America/St_Johns'];

export class Clients {
  readonly #options: ClientsOptions;
  readonly #pools: readonly pg.Pool[];
  readonly #writtenSql: string;

  constructor(options: ClientsOptions) {
    this.#options = options;
    this.#writtenSql = options.tables.map(writtenSql).join('\nunion all\n');
    this.#pools = options.nodes.map((node, at) => {
      const pool = new pg.Pool({
        connectionString: node.url,
        max: 2 * options.scenario.clients,
        connectionTimeoutMillis: 10_000,
        application_name: 'fuzz client',
        options: `-c timezone=${timeZones[at % timeZones.length]} -c lock_timeout=5s`,
      });
      pool.on('error', () => undefined); // the server was restarted
      pool.on('connect', (client) => client.on('error', () => undefined)); // the query gets the error too
      return pool;
    });
  }

  /** Runs until the signal aborts, or until a client gets an unexpected error. */
  async run(signal: AbortSignal): Promise<void> {
    const { scenario, tables } = this.#options;
    await Promise.all(
      Array.from({ length: scenario.clients }, async (_, client) => {
        for (let at = 0; !signal.aborted; at += 1) {
          const transaction = scenario.transaction(client, at, tables);
          if (transaction.steps.length === 0) continue;
          await this.#transaction(transaction);
          await sleep(transaction.restMs);
        }
      }),
    );
  }

  async close(): Promise<void> {
    await Promise.all(this.#pools.map((pool) => pool.end()));
  }

  async #transaction(transaction: Transaction): Promise<void> {
    const { journal } = this.#options;
    const beganMs = journal.nowMs;
    let client: pg.PoolClient | null = null;
    let lost: Error | undefined;
    let outcome = '';
    let written: Written[] = [];
    try {
      client = await this.#pools[transaction.node]!.connect();
      await client.query(`begin isolation level ${transaction.isolation}`);
      const failure = await this.#steps(client, transaction.steps);
      if (failure === null && transaction.ends !== 'rollback') {
        written = await this.#written(client);
        outcome = 'commit not answered';
        if (transaction.ends === 'commit') await client.query('commit');
        else await this.#inTwoPhases(client, transaction);
        outcome = 'committed';
      } else {
        outcome = failure ?? 'rolled back';
        await client.query('rollback');
      }
    } catch (error) {
      // If the server reports an error, the commit has failed. If the connection was lost, the commit may have
      // succeeded.
      const code = (error as { code?: string }).code ?? '';
      if (isUnreachable(error)) {
        if (outcome !== 'commit not answered') outcome = 'unreachable';
        lost = error as Error;
      } else {
        if (!isExpected(error)) throw this.#defect(transaction, error);
        outcome = `refused ${code}`;
        await client!.query('rollback').catch((cause: Error) => (lost = cause));
      }
    } finally {
      client?.release(lost);
    }
    journal.add({ beganMs, endedMs: journal.nowMs, transaction, outcome, written });
  }

  /** A prepared transaction survives a restart of its server, so the client has to end it after connecting again. */
  async #inTwoPhases(client: pg.PoolClient, { name, node }: Transaction): Promise<void> {
    try {
      await client.query(`prepare transaction '${name}'`);
    } catch (error) {
      if (isUnreachable(error)) await this.#endPrepared(node, `rollback prepared '${name}'`);
      throw error;
    }
    await this.#endPrepared(node, `commit prepared '${name}'`);
  }

  async #endPrepared(node: number, sql: string): Promise<void> {
    await eventually(`on n${node + 1}: ${sql}`, async () => {
      try {
        await this.#pools[node]!.query(sql);
        return true;
      } catch (error) {
        // The transaction was never prepared, or an earlier attempt ended it and the answer was lost.
        if ((error as { code?: string }).code === '42704') return true;
        if (!isUnreachable(error)) throw error;
        return false;
      }
    });
  }

  /** Returns null, or the error that aborted the transaction. */
  async #steps(client: pg.PoolClient, steps: readonly Step[]): Promise<string | null> {
    let saved = false;
    for (const step of steps) {
      try {
        if (step.kind === 'copy') await copy(client, step.sql, step.data!);
        else await client.query(step.sql);
        if (step.kind === 'savepoint') saved = true;
        if (step.kind === 'release') saved = false;
      } catch (error) {
        if (isUnreachable(error)) throw error;
        if (!isExpected(error)) throw Object.assign(error as Error, { sql: step.sql });
        const code = (error as { code: string }).code;
        if (!saved || code.startsWith('40')) return `refused ${code}`;
        await client.query('rollback to savepoint one');
      }
    }
    return null;
  }

  /**
   * Returns the versions that this transaction has created, as the database reports them, with the content of their
   * rows.
   */
  async #written(client: pg.PoolClient): Promise<Written[]> {
    await client.query(`set constraints all immediate; set local timezone = 'UTC'`);
    const { rows } = await client.query<Written>(this.#writtenSql);
    return rows;
  }

  #defect({ name, node, isolation }: Transaction, error: unknown): Error {
    const { message, code, sql } = error as { message: string; code?: string; sql?: string };
    return new Error(
      `client ${name} on n${node + 1} (${isolation}) was answered ${code} ${message}\n${sql ?? 'commit'}`,
      { cause: error },
    );
  }
}

/** Subtransactions have their own transaction ids, so the status of each id is checked. */
const writtenSql = (table: Table): string =>
  `${versionedRowsSql(table)} where pg_xact_status(v.xmin::text::xid8) = 'in progress'`;

const isUnreachable = (error: unknown): boolean =>
  isConnectionError(error) ||
  /^(timeout exceeded when trying to connect|timeout expired|Connection terminated)/.test(
    (error as Error).message,
  );

function isExpected(error: unknown): boolean {
  const { code = '', schema, where = '' } = error as { code?: string; schema?: string; where?: string };
  const isOurs = schema === 'pgquorum' || /^PL\/pgSQL function pgquorum\./m.test(where);
  return expected.test(code) && !(isOurs && cryptic.test(code));
}

/** Copies the row that a query returns, in the format of `copy … to`. */
async function copy(client: pg.PoolClient, sql: string, data: string): Promise<void> {
  const { rows } = await client.query<(string | null)[]>({ text: data, rowMode: 'array' });
  const escaped = (value: string | null): string =>
    value?.replaceAll('\\', '\\\\').replaceAll('\t', '\\t').replaceAll('\n', '\\n') ?? '\\N';
  const lines = rows.map((row) => `${row.map(escaped).join('\t')}\n`);
  await copyIn(client as unknown as pg.Client, sql, lines.join(''));
}
