/** The commands that show and move the writer, and that show what a failed writer has committed too late. */
import type {
  ClusterWriter,
  LateRow,
  LateTransaction,
  LateTransactionPage,
} from '../../../../libs/client/index.ts';
import type { Cli } from '#host/cli/cli.ts';
import { command, group } from '#host/cli/command.ts';
import { pageOptions } from '#host/cli/options.ts';
import { agoText, counted } from '#host/cli/text.ts';

const modeTexts = {
  move: 'failover: move, even if the last writer cannot be reached',
  wait: 'failover: wait until the last writer can be reached',
};

function show(cli: Cli, now: ClusterWriter, { namesMode = now.failover === 'wait' } = {}): void {
  const { node, open, since, movesTo, waitsFor, order, failover } = now;
  const lines = [
    node === null
      ? 'no node is the writer'
      : `${node} is the writer since ${since}${open ? '' : ', but is not open'}`,
    movesTo && `it moves to ${movesTo}`,
    waitsFor && `it waits: ${waitsFor}`,
    order.length > 0 && `preferred after a failure: ${order.join(', ')}`,
    namesMode && modeTexts[failover],
  ];
  cli.print(now, lines.filter(Boolean).join('\n'));
}

const move = command({
  use: 'move <node>',
  about: 'Make another node the writer',
  examples: ['pgquorum writer move n2'],
  run: async ({ node }, cli) => show(cli, await cli.client.cluster.moveWriter({ to: node })),
});

const order = command({
  use: 'order [nodes...]',
  about: 'Name the nodes that are preferred when the writer fails, the best one first',
  examples: ['pgquorum writer order n2 n1'],
  run: async ({ nodes }, cli) => show(cli, await cli.client.cluster.setWriterOrder({ order: nodes })),
});

const failover = command({
  use: 'failover <mode>',
  about: 'Choose whether the writer moves or waits when its node cannot be reached',
  details:
    'With `move`, another node opens within seconds, and unacknowledged commits of the failed one may arrive late. ' +
    'With `wait`, the SQL port is closed until that node is back or is removed as lost. Only a prepared ' +
    'transaction can then arrive late.',
  destroys: true,
  examples: ['pgquorum writer failover wait', 'pgquorum writer failover move'],
  run: async ({ mode }, cli) => {
    if (mode === 'move' && (await cli.client.cluster.writer()).failover === 'wait')
      await cli.confirm('Commits that only a failed writer has may then arrive after those of the next one.');
    const now = await cli.client.cluster.setWriterFailover({ failover: mode as ClusterWriter['failover'] });
    show(cli, now, { namesMode: true });
  },
});

const outcomesText = ({ rows }: LateTransaction): string =>
  Object.entries(rows)
    .flatMap(([outcome, count]) => (count === 0 ? [] : `${count} ${outcome}`))
    .join(', ');

function showLate(cli: Cli, page: LateTransactionPage): void {
  cli.list(
    page,
    {
      ID: ({ id }) => id,
      'OLD WRITER': ({ node }) => node,
      COMMITTED: ({ committedAt }) => agoText(committedAt),
      COLLECTIONS: ({ collections }) => collections.join(', '),
      ROWS: outcomesText,
      CLASHES: ({ clashes }) => clashes,
    },
    'no late transaction',
  );
  if (cli.options.json) return;
  for (const { reason } of page.incomplete) cli.warn(`the list may be incomplete: ${reason}`);
  if (page.items.length > 0) cli.note(`To see the rows: pgquorum writer late show ${page.items[0]!.id}`);
}

const listLate = command({
  use: 'list',
  about: 'List the late transactions, in the order of their commits',
  options: pageOptions,
  examples: ['pgquorum writer late'],
  run: async ({ limit, cursor }, cli) =>
    showLate(cli, await cli.client.cluster.lateTransactions({ limit, cursor })),
});

const remarkOn = ({ clash, conflict }: LateRow): string =>
  clash === null
    ? conflict === null
      ? ''
      : `conflict ${conflict}`
    : `clash ${clash.id} in ${clash.index} with the acknowledged row ${clash.acknowledgedKey}`;

function writtenText({ deleted, values, omitted }: LateRow): string {
  if (deleted) return 'a delete';
  if (values === null) return 'an operation on CRDT fields';
  return JSON.stringify(values) + (omitted.length > 0 ? `, without ${omitted.join(', ')}` : '');
}

const showOneLate = command({
  use: 'show <id>',
  about: 'Show the rows of a late transaction, and what has become of each',
  options: pageOptions,
  examples: ['pgquorum writer late show 1.50331648'],
  run: async ({ id, limit, cursor }, cli) => {
    const found = await cli.client.cluster.lateTransaction(id, { limit, cursor });
    const rows = found.writes.map((row) => {
      const written = writtenText(row);
      return (
        `${row.outcome.padEnd(7)} ${row.collection} ${row.key}  ${remarkOn(row)}`.trimEnd() +
        `\n        ${written}`
      );
    });
    const head = `${found.node} committed it at ${found.committedAt}, and ${found.successor} opened without it`;
    cli.print(found, [head, ...rows].join('\n'));
    if (found.nextCursor !== undefined && !cli.options.json)
      cli.note(`There are more rows: raise --limit, or add --cursor ${found.nextCursor}`);
  },
});

const dismiss = command({
  use: 'dismiss [id]',
  about: 'Delete the records of late transactions that you have dealt with',
  details: 'With an id, it dismisses that transaction and the earlier ones of its node. No row changes.',
  destroys: true,
  examples: ['pgquorum writer late dismiss', 'pgquorum writer late dismiss 1.50331648'],
  run: async ({ id }, cli) => {
    await cli.confirm(
      `This deletes the ${id === undefined ? 'records of all late transactions' : `records up to ${id}`}.`,
    );
    const left = await cli.client.cluster.dismissLateTransactions(id === undefined ? {} : { through: id });
    const more = left.nextCursor === undefined ? '' : 'more than ';
    cli.print(left, `dismissed; ${more}${counted(left.items.length, 'late transaction')} left`);
  },
});

const late = group('late', 'See what a failed writer has committed, and the next one lacked', [
  listLate,
  showOneLate,
  dismiss,
]);

export const writer = command({
  use: 'writer',
  about: 'Show the node that is the writer',
  commands: [move, order, failover, late],
  examples: ['pgquorum writer', 'pgquorum writer move n2'],
  run: async (_, cli) => show(cli, await cli.client.cluster.writer()),
});
