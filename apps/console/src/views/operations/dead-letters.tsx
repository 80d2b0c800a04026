/** Changes that a node could not apply. */
import { MailCheck } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { DeadLetter } from '#client/index.ts';
import { Json } from '../../parts/code.tsx';
import { Button, Select } from '../../parts/controls.tsx';
import { confirm, Dialog } from '../../parts/dialog.tsx';
import { Empty, Loaded, Notice } from '../../parts/feedback.tsx';
import { countText, timeText } from '../../parts/format.ts';
import { Ago, Card, Facts } from '../../parts/layout.tsx';
import { usePages } from '../../parts/pages.tsx';
import { Table } from '../../parts/table.tsx';
import { toast } from '../../parts/toast.tsx';
import { useLoad } from '../../state/load.ts';
import { setQuery, useRoute } from '../../state/route.ts';
import { client } from '../../state/session.ts';
import { oneOrAll, OperationsPage, useCollections } from './common.tsx';

export function DeadLettersView() {
  const collection = useRoute().query['collection'] || undefined;
  const collections = oneOrAll(useCollections().map(({ name }) => name));
  const { load, footer } = usePages(
    (page, options) => client.deadLetters.list({ collection, ...page }, options),
    [collection],
    5000,
  );
  const [shown, show] = useState<DeadLetter>();
  return (
    <OperationsPage
      title="Dead letters"
      description="Changes that a node refused. It lacks each of them until you remove the cause and replay it."
    >
      <Card flush>
        <div class="bar">
          <Select
            label="Collection"
            hideLabel
            value={collection ?? ''}
            options={collections}
            onChange={(chosen) => setQuery({ collection: chosen })}
          />
        </div>
        <Loaded of={load}>{({ items }) => <Letters letters={items} onOpen={show} />}</Loaded>
        {footer}
      </Card>
      {shown && <Letter letter={shown} onClose={() => show(undefined)} />}
    </OperationsPage>
  );
}

const Letters = ({
  letters,
  onOpen,
}: {
  letters: readonly DeadLetter[];
  onOpen: (one: DeadLetter) => void;
}) => (
  <Table
    label="Dead letters"
    rows={letters}
    keyOf={({ id }) => id}
    onOpen={onOpen}
    empty={
      <Empty icon={MailCheck} title="No dead letters">
        A change ends up here if, for example, a constraint on one node refuses its row.
      </Empty>
    }
    columns={[
      { title: 'Collection', cell: ({ collection }) => collection },
      { title: 'Key', cell: ({ key }) => <code class="job-cell">{key}</code> },
      {
        title: 'Edge',
        wide: true,
        cell: ({ origin, node }) => <span class="nowrap">{`${origin} → ${node}`}</span>,
      },
      { title: 'Reason', wide: true, cell: ({ message }) => <span class="muted">{message}</span> },
      { title: 'Refused', wide: true, cell: ({ at }) => <Ago time={at} /> },
      {
        title: 'Actions',
        kind: 'actions',
        cell: (letter) => (
          <Button small label={`Show ${letter.id}`} onClick={() => onOpen(letter)}>
            Show
          </Button>
        ),
      },
    ]}
  />
);

const outcomes = {
  written: 'The change is applied.',
  seen: 'The node already had this change, or a later one.',
  conflict: 'The change is applied. It met another write, so there is a conflict record.',
};

function Letter({ letter, onClose }: { readonly letter: DeadLetter; readonly onClose: () => void }) {
  const { id, node, origin, collection, key } = letter;
  const load = useLoad((options) => client.deadLetters.get(id, options), [id]);
  const replay = async (): Promise<void> => {
    toast(outcomes[(await client.deadLetters.replay(id)).outcome]);
    onClose();
  };
  const discard = (): void =>
    confirm({
      title: 'Discard the dead letter?',
      text: `Node ${node} will not apply this change. Its row may then differ from that of the other nodes.`,
      action: 'Discard the change',
      danger: true,
      run: () => client.deadLetters.discard(id).then(onClose),
    });
  const { message, sqlstate, tries, commitTime } = load.data ?? letter;
  return (
    <Dialog
      wide
      title={`Dead letter ${id}`}
      onClose={onClose}
      actions={<Button onClick={discard}>Discard</Button>}
      submit={{ label: 'Replay', run: replay }}
    >
      <Notice
        tone="warn"
        title={`Node ${node} refused this change${sqlstate ? ` (SQLSTATE ${sqlstate})` : ''}`}
      >
        {message}
      </Notice>
      <Facts
        of={{
          Collection: collection,
          Key: <code>{key}</code>,
          Written: `on ${origin}${commitTime ? `, ${timeText(commitTime)}` : ''}`,
          'Failed replays': countText(tries),
        }}
      />
      <Loaded of={load}>{({ payload }) => <Json label="The change" value={payload} />}</Loaded>
    </Dialog>
  );
}
