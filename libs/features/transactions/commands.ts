import { parseLossless, repetitionIn } from '#core/platform/requests/lossless-json.ts';
import type { TransactionOperation } from '../../client/index.ts';
import { command, group, type Catalog } from '#host/cli/command.ts';
import { usageError } from '#host/cli/exit.ts';
import { choice, readIndirect, text, waitOptions, waitsOf } from '#host/cli/options.ts';
import { bold, counted, durationText, oneLine } from '#host/cli/text.ts';

const list = command({
  use: 'list',
  about: 'List the transactions that are in doubt, and those that are open in the gateway',
  examples: ['pgquorum transactions list'],
  run: async (_, cli) => {
    const found = await cli.client.transactions.list();
    const { inDoubt, open, unreachable } = found;
    // The transactions in doubt are not printed as a table, because a table may truncate their ids.
    const doubted = inDoubt.flatMap(({ id, state, ageMs, nodes, collections, waitsFor, next }) => [
      bold(`${id}: ${state} for ${durationText(ageMs)} on ${nodes.join(', ')}`),
      ...(collections.length === 0 ? [] : [`  uses: ${collections.join(', ')}`]),
      oneLine(`  why:  ${waitsFor}`),
      oneLine(`  next: ${next}`),
    ]);
    const table = cli.table(
      open,
      {
        OPEN: (transaction) => transaction.id,
        CALLER: (transaction) => transaction.caller,
        AGE: (transaction) => durationText(transaction.ageMs),
        NODES: (transaction) => transaction.nodes.join(', '),
      },
      'no transaction is open in this gateway',
    );
    cli.print(found, `${doubted.join('\n') || 'no transaction is in doubt'}\n\n${table}`);
    if (unreachable.length > 0) cli.warn(`these nodes could not be asked: ${unreachable.join(', ')}`);
  },
});

const resolve = command({
  use: 'resolve <id>',
  about: 'Finish a transaction in doubt as the cluster has decided, or abort it if it has not',
  details: 'It never overrides a decision, and works while no replicator runs.',
  examples: ['pgquorum transactions resolve 01936f4e-8d0a-7a53-9a0c-5f0d2f6f6a11'],
  run: async ({ id }, cli) => {
    const resolved = await cli.client.transactions.resolve(id);
    cli.print(resolved, `transaction ${resolved.id} is ${resolved.outcome}`);
    if (resolved.unreachable.length > 0)
      cli.warn(`${resolved.unreachable.join(', ')} could not be asked, and may still have a part of it`);
  },
});

function parsed(json: string, place: string): unknown {
  let value: unknown;
  try {
    value = parseLossless(json);
  } catch (cause) {
    throw usageError(`${place} is not JSON (${(cause as Error).message})`);
  }
  // Refuses duplicate JSON keys. If the last of two filters silently won, a delete could match too many rows.
  const repetition = repetitionIn(json);
  if (repetition !== null) throw usageError(`${place}: ${repetition}`);
  return value;
}

/** Parses the operations from JSON or JSON lines. Their fields are validated by the gateway, not here. */
function operationsIn(content: string): TransactionOperation[] {
  const lines = content.split('\n').map((line) => line.trim());
  const isLines = lines.length > 1 && /^\{.*\}$/.test(lines[0]!);
  const values = isLines
    ? lines.flatMap((line, at) => (line === '' ? [] : [parsed(line, `line ${at + 1}`)]))
    : [parsed(content, 'the input')].flat();
  if (values.some((value) => typeof value !== 'object' || value === null || !('op' in value)))
    throw usageError(
      'each operation must be an object with the field op, in a plain list or one on each line',
    );
  return values as TransactionOperation[];
}

const run = command({
  use: 'run <file>',
  about: 'Run operations in one transaction: all of them, or none',
  details:
    'The file has a JSON list of operations, or one operation on each line. Write - for standard input. Only --json ' +
    'shows the rows that were read.',
  options: {
    ...waitOptions,
    onTimeout: choice('If too few replicas confirm the commit in time', ['fail', 'degrade']),
    idempotencyKey: text('key', 'With the same key, a second run only repeats the answer of the first'),
  },
  examples: ['pgquorum transactions run replace-document.json --idempotency-key document-17-v2'],
  run: async ({ file, onTimeout, idempotencyKey, ...args }, cli) => {
    const operations = operationsIn(readIndirect(`@${file}`));
    const answer = await cli.client.transactions.run(operations, {
      ...waitsOf(args),
      onTimeout,
      idempotencyKey,
    });
    const results = answer.results.map(({ count }, at) => {
      const { op, collection } = operations[at]!;
      return `${op} ${collection}: ${counted(count, 'row')}`;
    });
    const last = `transaction ${answer.id} is committed, at consistency ${answer.consistency}`;
    cli.print(answer, [...results, last].join('\n'));
  },
});

const transactions = group('transactions', 'Run a transaction, or list and resolve those in doubt', [
  list,
  resolve,
  run,
]);

export const commands: Catalog = {
  Data: [transactions],
};
