/**
 * Everything that a seed decides: servers, tables, transactions and faults. Timing depends on the machine, so the same
 * seed does not always fail again.
 *
 * `without` leaves out statement kinds, column types and features by name, for example to search for other bugs behind
 * a known one. Everything else stays the same.
 */
import { Choice } from '../harness/choice.ts';
import { chooseMigration, type Migration } from './migrations.ts';
import { rowsBefore } from './statements.ts';
import { chooseTables, type Table } from './tables.ts';
import { chooseTransaction, type Transaction } from './transactions.ts';

export interface ScenarioOptions {
  readonly seed: number;
  readonly without: ReadonlySet<string>;
  /** Whether the role may disable triggers. If not set, the seed decides. */
  readonly replicaRole?: boolean;
}

export const nodeCount = 3;

export class Scenario {
  readonly seed: number;
  readonly majors: readonly (16 | 18)[];
  readonly replicaRole: boolean;
  /** One replicator for all nodes, or one for each node. */
  readonly replicators: 'one' | 'each';
  readonly tables: readonly Table[];
  readonly clients: number;
  readonly #choice: Choice;
  readonly #without: ReadonlySet<string>;

  constructor({ seed, without, replicaRole }: ScenarioOptions) {
    const choice = new Choice(String(seed));
    this.seed = seed;
    this.#choice = choice;
    this.#without = without;
    this.majors = choice.fork('majors').of([
      [18, 18, 18],
      [16, 18, 16],
      [18, 16, 18],
    ] as const);
    this.replicaRole = replicaRole ?? choice.fork('rights').chance(50);
    this.replicators = choice.fork('replicators').chance(50) ? 'one' : 'each';
    this.clients = choice.fork('clients').between(3, 6);
    this.tables = chooseTables(choice.fork('tables'), {
      replicaRole: this.replicaRole,
      families: choice.fork('families').between(3, 5),
      nodes: nodeCount,
      without,
    });
  }

  /** Returns the n-th transaction of a client. `tables` are the attached tables. */
  transaction(client: number, at: number, tables: readonly Table[]): Transaction {
    return chooseTransaction(this.#choice.fork(`client ${client}`).fork(at), {
      name: `${client}.${at}`,
      tables,
      nodes: nodeCount,
      without: this.#without,
    });
  }

  /** Returns the n-th schema change. */
  migration(at: number, tables: readonly Table[]): Migration {
    const migration = chooseMigration(this.#choice.fork(`migration ${at}`), { at, tables, nodes: nodeCount });
    return this.#without.has(migration.kind) ? { ...migration, steps: [] } : migration;
  }

  /** Rows that a table has before it is attached. */
  rowsBefore(table: Table): string[] {
    return rowsBefore(this.#choice.fork(`rows of ${table.name}`), table);
  }

  /** Returns random choices for a part that is not a client. */
  choice(name: string): Choice {
    return this.#choice.fork(name);
  }
}
