/** The transactions that are in doubt in the cluster, and those that are open in this gateway. */
import { CircleCheck, Layers } from 'lucide-preact';
import type { OpenTransaction, TransactionInDoubt } from '#client/index.ts';
import { Button } from '../../parts/controls.tsx';
import { confirm } from '../../parts/dialog.tsx';
import { Empty, Loaded } from '../../parts/feedback.tsx';
import { dash, durationText, labelText } from '../../parts/format.ts';
import { Badge, Card } from '../../parts/layout.tsx';
import { Table } from '../../parts/table.tsx';
import { toast } from '../../parts/toast.tsx';
import { useLoad } from '../../state/load.ts';
import { client, may } from '../../state/session.ts';
import { OperationsPage } from './common.tsx';

export function TransactionsView() {
  const load = useLoad((options) => client.transactions.list(options), [], { everyMs: 2000 });
  const unreachable = load.data?.unreachable.join(', ');
  return (
    <OperationsPage
      title="Transactions"
      description="A transaction in doubt is prepared on its nodes, and holds its locks until it is finished."
    >
      <Card
        flush
        title="In doubt"
        description={
          unreachable ? `These nodes could not be asked: ${unreachable}.` : 'Replicators settle them.'
        }
      >
        <Loaded of={load}>{({ inDoubt }) => <InDoubt transactions={inDoubt} />}</Loaded>
      </Card>
      {load.data && (
        <Card flush title="Open in this gateway" description="Each one is rolled back when its time is over.">
          <Open transactions={load.data.open} />
        </Card>
      )}
    </OperationsPage>
  );
}

const InDoubt = ({ transactions }: { readonly transactions: readonly TransactionInDoubt[] }) => (
  <Table
    label="Transactions in doubt"
    rows={transactions}
    keyOf={({ id }) => id}
    empty={
      <Empty icon={CircleCheck} title="No transaction is in doubt">
        One appears here if its commit on several nodes takes more than a second.
      </Empty>
    }
    columns={[
      {
        title: 'Transaction',
        cell: ({ id, waitsFor }) => (
          <div class="stack tight">
            <strong class="job-cell">{id}</strong>
            <span class="muted">{waitsFor}</span>
          </div>
        ),
      },
      { title: 'State', wide: true, cell: ({ state }) => <Badge tone="warn">{labelText(state)}</Badge> },
      { title: 'Nodes', wide: true, cell: ({ nodes }) => nodes.join(', ') },
      { title: 'Collections', wide: true, cell: ({ collections }) => collections.join(', ') || dash },
      { title: 'Age', kind: 'number', wide: true, cell: ({ ageMs }) => durationText(ageMs) },
      may('resolveTransaction') && {
        title: 'Actions',
        kind: 'actions',
        cell: (transaction) => (
          <Button small label={`Resolve ${transaction.id}`} onClick={() => askToResolve(transaction)}>
            Resolve
          </Button>
        ),
      },
    ]}
  />
);

const Open = ({ transactions }: { readonly transactions: readonly OpenTransaction[] }) => (
  <Table
    label="Open transactions"
    rows={transactions}
    keyOf={({ id }) => id}
    empty={
      <Empty icon={Layers} title="No transaction is open">
        Other gateways have their own.
      </Empty>
    }
    columns={[
      { title: 'Transaction', cell: ({ id }) => <strong class="job-cell">{id}</strong> },
      { title: 'Caller', cell: ({ caller }) => caller },
      { title: 'Nodes', wide: true, cell: ({ nodes }) => nodes.join(', ') || dash },
      { title: 'Age', kind: 'number', wide: true, cell: ({ ageMs }) => durationText(ageMs) },
    ]}
  />
);

const askToResolve = ({ id, state }: TransactionInDoubt): void =>
  confirm({
    title: 'Resolve the transaction?',
    text:
      state === 'undecided'
        ? 'It is aborted on all its nodes, unless the cluster decides first to commit it.'
        : 'It is finished on all its nodes as the cluster has decided.',
    action: 'Resolve',
    run: async () => {
      const { outcome } = await client.transactions.resolve(id);
      toast(`The transaction is ${outcome}.`);
    },
  });
