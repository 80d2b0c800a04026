/** The transactions of a failed writer that arrived after the next writer had opened. */
import { History } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { LateRow, LateTransaction } from '#client/index.ts';
import { Button } from '../../parts/controls.tsx';
import { confirm, Dialog } from '../../parts/dialog.tsx';
import { Empty, Loaded, Notice } from '../../parts/feedback.tsx';
import { Ago, Card, Facts } from '../../parts/layout.tsx';
import { Table } from '../../parts/table.tsx';
import { useLoad } from '../../state/load.ts';
import { client, may } from '../../state/session.ts';
import { OperationsPage } from './common.tsx';

const limit = 1000;

const outcomesText = ({ rows }: LateTransaction): string =>
  Object.entries(rows)
    .flatMap(([outcome, count]) => (count === 0 ? [] : `${count} ${outcome}`))
    .join(', ');

const askToDismiss = (): void =>
  confirm({
    title: 'Dismiss all late transactions?',
    text: 'Their records are deleted, and health no longer reports them. No row changes.',
    action: 'Dismiss',
    danger: true,
    run: () => client.cluster.dismissLateTransactions({}),
  });

export function LateView() {
  const load = useLoad((options) => client.cluster.lateTransactions({ limit }, options), [], {
    everyMs: 3000,
  });
  const [shown, show] = useState<LateTransaction>();
  const { items = [], incomplete = [], nextCursor } = load.data ?? {};
  return (
    <OperationsPage
      title="Late transactions"
      description="Commits of a failed writer that the next writer lacked. Some of their rows may have stayed."
      actions={
        items.length + incomplete.length > 0 &&
        may('dismissLateTransactions') && <Button onClick={askToDismiss}>Dismiss all</Button>
      }
    >
      {incomplete.length > 0 && (
        <Notice tone="warn" title="The list may be incomplete">
          {incomplete.map(({ reason }) => reason).join('; ')}.
        </Notice>
      )}
      {nextCursor !== undefined && (
        <Notice tone="warn" title={`These are the first ${limit}`}>
          <code>pgquorum writer late</code> lists the others.
        </Notice>
      )}
      <Card flush>
        <Loaded of={load}>{() => <LateTable transactions={items} onOpen={show} />}</Loaded>
      </Card>
      {shown && <Rows transaction={shown} onClose={() => show(undefined)} />}
    </OperationsPage>
  );
}

interface TableProps {
  readonly transactions: readonly LateTransaction[];
  readonly onOpen: (one: LateTransaction) => void;
}

const LateTable = ({ transactions, onOpen }: TableProps) => (
  <Table
    label="Late transactions"
    rows={transactions}
    keyOf={({ id }) => id}
    onOpen={onOpen}
    empty={
      <Empty icon={History} title="No late transactions">
        They appear here if a failed writer returns with commits that no other node had.
      </Empty>
    }
    columns={[
      { title: 'Id', wide: true, cell: ({ id }) => <code>{id}</code> },
      { title: 'Old writer', cell: ({ node }) => node },
      { title: 'Committed', wide: true, cell: ({ committedAt }) => <Ago time={committedAt} /> },
      { title: 'Collections', wide: true, cell: ({ collections }) => collections.join(', ') },
      { title: 'Rows', cell: outcomesText },
      { title: 'Clashes', wide: true, cell: ({ clashes }) => clashes },
      {
        title: 'Actions',
        kind: 'actions',
        cell: (one) => (
          <Button small label={`Show the rows of ${one.id}`} onClick={() => onOpen(one)}>
            Show rows
          </Button>
        ),
      },
    ]}
  />
);

const outcomeText = ({ outcome, clash }: LateRow): string =>
  clash === null
    ? outcome
    : `${outcome}: it clashes with the acknowledged row ${clash.acknowledgedKey} in ${clash.index}`;

function Rows({
  transaction,
  onClose,
}: {
  readonly transaction: LateTransaction;
  readonly onClose: () => void;
}) {
  const { id, node, successor } = transaction;
  const load = useLoad((options) => client.cluster.lateTransaction(id, { limit }, options), [id]);
  return (
    <Dialog wide title={`Late transaction ${id}`} onClose={onClose}>
      <Facts of={{ 'Old writer': node, 'Next writer': successor, Rows: outcomesText(transaction) }} />
      <Loaded of={load}>
        {({ writes }) => (
          <Table
            label="Rows"
            rows={writes}
            keyOf={({ collection, key }) => `${collection} ${key}`}
            empty="It has no rows."
            columns={[
              { title: 'Collection', cell: ({ collection }) => collection },
              { title: 'Key', cell: ({ key }) => <code class="job-cell">{key}</code> },
              { title: 'Outcome', cell: outcomeText },
              {
                title: 'Written',
                wide: true,
                cell: ({ deleted, values }) =>
                  deleted ? 'a delete' : <code class="job-cell">{JSON.stringify(values)}</code>,
              },
              { title: 'Not recorded', wide: true, cell: ({ omitted }) => omitted.join(', ') },
            ]}
          />
        )}
      </Loaded>
    </Dialog>
  );
}
