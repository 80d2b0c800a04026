/** Pairs of rows that have the same value in a unique column. */
import { CopyCheck } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { Clash } from '#client/index.ts';
import { Json } from '../../parts/code.tsx';
import { Button, Select } from '../../parts/controls.tsx';
import { Dialog } from '../../parts/dialog.tsx';
import { Empty, Loaded, Notice } from '../../parts/feedback.tsx';
import { Ago, Card, Facts } from '../../parts/layout.tsx';
import { Table } from '../../parts/table.tsx';
import { toast } from '../../parts/toast.tsx';
import { useLoad } from '../../state/load.ts';
import { client } from '../../state/session.ts';
import { OperationsPage } from './common.tsx';

export function ClashesView() {
  const load = useLoad((options) => client.clashes.list({}, options), [], { everyMs: 3000 });
  const [shown, show] = useState<Clash>();
  return (
    <OperationsPage
      title="Clashes"
      description="Rows with the same unique value. Each node has only one of them until you say which stays."
    >
      <Card flush>
        <Loaded of={load}>{({ items }) => <ClashTable clashes={items} onOpen={show} />}</Loaded>
      </Card>
      {shown && <Decision clash={shown} onClose={() => show(undefined)} />}
    </OperationsPage>
  );
}

const ClashTable = ({ clashes, onOpen }: { clashes: readonly Clash[]; onOpen: (one: Clash) => void }) => (
  <Table
    label="Clashes"
    rows={clashes}
    keyOf={({ id }) => id}
    onOpen={onOpen}
    empty={
      <Empty icon={CopyCheck} title="No clashes">
        A clash appears here if, for example, one address signs up on two nodes at the same time.
      </Empty>
    }
    columns={[
      { title: 'Collection', cell: ({ collection }) => collection },
      { title: 'Keys', cell: ({ keys }) => <code class="job-cell">{keys.join(' and ')}</code> },
      { title: 'Index', wide: true, cell: ({ index }) => index },
      { title: 'Found', wide: true, cell: ({ since }) => <Ago time={since} /> },
      {
        title: 'Actions',
        kind: 'actions',
        cell: (clash) => (
          <Button small label={`Decide ${clash.id}`} onClick={() => onOpen(clash)}>
            Decide
          </Button>
        ),
      },
    ]}
  />
);

const referring = [
  { value: 'delete', label: 'Delete them too, and keep them as conflicts' },
  { value: 'merge', label: 'Make them refer to the row that stays' },
];

function Decision({ clash, onClose }: { readonly clash: Clash; readonly onClose: () => void }) {
  const { id, collection, index, keys, problem } = clash;
  const load = useLoad((options) => client.clashes.get(id, options), [id]);
  const [keep, setKeep] = useState(keys[0]!);
  const [others, setOthers] = useState('delete');
  const resolve = async (): Promise<void> => {
    const { kept, deleted } = await client.clashes.resolve(id, { keep, merge: others === 'merge' });
    toast(`Row ${kept} stays. Row ${deleted} is deleted, and kept as a conflict.`);
    onClose();
  };
  return (
    <Dialog
      wide
      title={`Clash ${id}`}
      onClose={onClose}
      submit={{ label: 'Delete the other row', run: resolve }}
    >
      {problem !== null && (
        <Notice tone="warn" title="The rule of the collection has failed">
          {problem}
        </Notice>
      )}
      <Facts of={{ Collection: collection, Index: index }} />
      <Loaded of={load}>
        {({ rows }) => (
          <Json label="The rows" value={Object.fromEntries(rows.map(({ key, row }) => [key, row]))} />
        )}
      </Loaded>
      <Select
        label="The row that stays"
        value={keep}
        options={keys.map((key) => ({ value: key, label: key }))}
        onChange={setKeep}
      />
      <Select
        label="Rows that refer to the other row"
        value={others}
        options={referring}
        onChange={setOthers}
      />
    </Dialog>
  );
}
