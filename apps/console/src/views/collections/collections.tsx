/** The list of collections, and the route to a collection's page. One request loads the sizes for both. */
import { Database, Link2, Plus, Upload } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { SizedCollection } from '#client/index.ts';
import { typeText } from '../../../../../libs/files/type-text.ts';
import { Button, Field } from '../../parts/controls.tsx';
import { Empty, Loaded } from '../../parts/feedback.tsx';
import { bytesText, plural } from '../../parts/format.ts';
import { Ago, Badge, Card, Page } from '../../parts/layout.tsx';
import { Table, type Column } from '../../parts/table.tsx';
import { useLoad, type Load } from '../../state/load.ts';
import { href, navigate, setQuery, useRoute } from '../../state/route.ts';
import { client, may, maySomewhere } from '../../state/session.ts';
import { Aliases } from './aliases.tsx';
import { AttachDialog } from './attach.tsx';
import { CollectionPage } from './collection.tsx';
import { CreateDialog } from './definition.tsx';
import { DropArea, ImportDialog } from './import.tsx';
import { indexesOf, rowsText } from './values.ts';
import './collections.css';

export function CollectionsView() {
  const [, name] = useRoute().path;
  const all = useLoad((options) => client.collections.sizes(options), [name], { everyMs: 5000 });
  return name === undefined ? <ListPage all={all} /> : <CollectionPage key={name} name={name} all={all} />;
}

function ListPage({ all }: { readonly all: Load<readonly SizedCollection[]> }) {
  const [dialog, setDialog] = useState<'create' | 'attach' | readonly File[]>();
  const close = () => setDialog(undefined);
  const mayCreate = maySomewhere('putCollection');
  const mayImport = mayCreate && maySomewhere('importVectors');
  const actions = (
    <>
      {maySomewhere('attachTable') && (
        <Button icon={Link2} onClick={() => setDialog('attach')}>
          Attach a table
        </Button>
      )}
      {mayImport && (
        <Button icon={Upload} onClick={() => setDialog([])}>
          Import
        </Button>
      )}
      {mayCreate && (
        <Button kind="primary" icon={Plus} onClick={() => setDialog('create')}>
          New collection
        </Button>
      )}
    </>
  );
  const empty = (
    <Empty icon={Database} title="No collections yet">
      {mayImport
        ? 'Drop a folder of documents or a file of vectors here, create an empty collection, or attach your own table.'
        : 'Your key has no rights on any collection that exists.'}
    </Empty>
  );
  return (
    <Page
      title="Collections"
      description="The tables that are replicated: those that pgquorum has created for vectors, and your own."
      actions={actions}
    >
      <Card flush>
        <Loaded of={all} lines={5}>
          {(items) => (items.length === 0 ? empty : <List items={items} />)}
        </Loaded>
      </Card>
      {may('listAliases') && all.data?.length ? <Aliases collections={all.data} /> : null}
      {dialog === 'create' && <CreateDialog onClose={close} />}
      {dialog === 'attach' && <AttachDialog onClose={close} />}
      {typeof dialog === 'object' && (
        <ImportDialog files={dialog} known={all.data ?? []} onFiles={setDialog} onClose={close} />
      )}
      {mayImport && <DropArea onFiles={setDialog} />}
    </Page>
  );
}

const columns: readonly Column<SizedCollection>[] = [
  {
    title: 'Name',
    sortBy: ({ name }) => name,
    cell: ({ name, definition }) => (
      <>
        <a href={href(['collections', name])}>{name}</a>{' '}
        {definition.attached && <Badge icon={Link2}>Attached</Badge>}
        {definition.readOnly && <Badge>Read-only</Badge>}
      </>
    ),
  },
  {
    title: 'Rows',
    kind: 'number',
    sortBy: ({ size }) => size?.rows ?? -1,
    cell: ({ size }) => rowsText(size),
  },
  {
    title: 'Size',
    kind: 'number',
    sortBy: ({ size }) => size?.bytes ?? -1,
    cell: ({ size }) => bytesText(size?.bytes),
  },
  {
    title: 'Vectors',
    wide: true,
    cell: ({ definition }) => (
      <span class="nowrap">
        <code>{typeText(definition)}</code>{' '}
        {definition.dimension > 0 && <span class="muted">{definition.metric}</span>}
      </span>
    ),
  },
  {
    title: 'Indexes',
    wide: true,
    cell: ({ definition }) => (
      <span class="row">
        {indexesOf(definition).map(({ name }) => (
          <Badge key={name}>{name}</Badge>
        ))}
      </span>
    ),
  },
  {
    title: 'Shards',
    wide: true,
    cell: ({ definition: { shards, replicationFactor } }) => (
      <span class="nowrap">
        {shards}{' '}
        <span class="muted">
          on {replicationFactor === undefined ? 'all nodes' : `${plural(replicationFactor, 'node')} each`}
        </span>
      </span>
    ),
  },
  {
    title: 'Created',
    wide: true,
    sortBy: ({ createdAt }) => createdAt,
    cell: ({ createdAt }) => <Ago time={createdAt} />,
  },
];

function List({ items }: { readonly items: readonly SizedCollection[] }) {
  const { name = '' } = useRoute().query;
  const shown = items.filter((collection) => collection.name.includes(name.trim().toLowerCase()));
  const bytes = shown.reduce((sum, { size }) => sum + (size?.bytes ?? 0), 0);
  return (
    <>
      <div class="bar">
        <Field
          label="Find a collection"
          hideLabel
          type="search"
          placeholder="Find a collection"
          value={name}
          onChange={(text) => setQuery({ name: text })}
        />
        <span class="grow" />
        <span class="muted">
          {plural(shown.length, 'collection')} · {bytesText(bytes)}
        </span>
      </div>
      <Table
        label="Collections"
        columns={columns}
        rows={shown}
        keyOf={(collection) => collection.name}
        onOpen={(collection) => navigate(['collections', collection.name])}
        empty={<Empty title="No collection has such a name" />}
      />
    </>
  );
}
