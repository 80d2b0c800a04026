/** Random transactions of an application's clients. Pure: the n-th transaction of a client is always the same. */
import type { Choice } from '../harness/choice.ts';
import { chooseStatement, type Statement } from './statements.ts';
import type { Table } from './tables.ts';

export type Step =
  Statement | { readonly kind: 'savepoint' | 'rollback to' | 'release'; readonly sql: string };

export type Isolation = 'read committed' | 'repeatable read' | 'serializable';

export interface Transaction {
  /** The client and the number of the transaction. The rows that it writes have this name in their column `mark`. */
  readonly name: string;
  readonly node: number;
  readonly isolation: Isolation;
  readonly steps: readonly Step[];
  readonly ends: 'commit' | 'commit prepared' | 'rollback';
  /** How long the client waits afterwards. */
  readonly restMs: number;
}

export interface TransactionOptions {
  readonly name: string;
  readonly tables: readonly Table[];
  readonly nodes: number;
  /** Kinds of statements that are left out. */
  readonly without: ReadonlySet<string>;
}

export function chooseTransaction(choice: Choice, options: TransactionOptions): Transaction {
  const node = choice.below(options.nodes);
  const tables = options.tables.filter(({ writer }) => writer === null || writer === node);
  const isolation = choice.weighted<Isolation>({
    'read committed': 6,
    'repeatable read': 3,
    serializable: 1,
  });
  const ends = choice.weighted<Transaction['ends']>({ commit: 88, 'commit prepared': 4, rollback: 8 });
  const restMs = choice.chance(80) ? choice.below(60) : choice.below(600);
  const count = choice.chance(50) ? 1 : choice.between(2, 6);
  // Most transactions use only one table.
  const about = tables.length === 0 ? [] : choice.some(tables, choice.chance(60) ? 1 : 3);
  // The first table has columns that are stored out of line. It gets more writes, so that its deltas (changes without
  // the unchanged values) conflict with each other.
  if (about.length > 0 && choice.fork('first table').chance(30)) about[0] = tables[0]!;
  const steps: Step[] = [];
  let saved = false;
  for (let at = 0; at < count && about.length > 0; at += 1) {
    const own = choice.fork(at);
    if (!saved && count > 1 && own.chance(30)) {
      steps.push({ kind: 'savepoint', sql: 'savepoint one' });
      saved = true;
    }
    const statement = chooseStatement(own, own.of(about), `${options.name}.${at}`);
    if (!options.without.has(statement.kind)) steps.push(statement);
    if (saved && own.chance(30)) {
      const back = own.chance(50);
      steps.push(
        back
          ? { kind: 'rollback to', sql: 'rollback to savepoint one' }
          : { kind: 'release', sql: 'release savepoint one' },
      );
      saved = back;
    }
  }
  return { name: options.name, node, isolation, steps, ends, restMs };
}
