/** The page of one collection. */
import { Compass, Link2, Upload } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { SizedCollection } from '#client/index.ts';
import { Button, Tabs } from '../../parts/controls.tsx';
import { Empty, Loaded, Notice } from '../../parts/feedback.tsx';
import { bytesText, countText, plural } from '../../parts/format.ts';
import { Badge, Card, Page, Stat, Stats } from '../../parts/layout.tsx';
import { useLoad, type Load } from '../../state/load.ts';
import { href, setQuery, useRoute } from '../../state/route.ts';
import { client, may } from '../../state/session.ts';
import { Activity } from './activity.tsx';
import { Details } from './details.tsx';
import { DropArea, ImportDialog } from './import.tsx';
import { RowDialog } from './row.tsx';
import { Rows } from './rows.tsx';
import { Search } from './search.tsx';
import { rowsText } from './values.ts';

export function CollectionPage({ name, all }: { name: string; all: Load<readonly SizedCollection[]> }) {
  const [files, setFiles] = useState<readonly File[]>();
  const collection = all.data?.find((candidate) => candidate.name === name);
  const mayImport =
    collection !== undefined && collection.definition.dimension > 0 && may('importVectors', name);
  const missing = (
    <Card>
      <Empty
        icon={Compass}
        title="There is no such collection"
        actions={<Button href={href(['collections'])}>All collections</Button>}
      >
        It was dropped or detached, or your key has no rights on it.
      </Empty>
    </Card>
  );
  return (
    <Page
      title={name}
      parent={{ title: 'Collections', href: href(['collections']) }}
      badges={collection?.definition.attached && <Badge icon={Link2}>Attached</Badge>}
      actions={
        mayImport && (
          <Button icon={Upload} onClick={() => setFiles([])}>
            Import
          </Button>
        )
      }
    >
      <Loaded of={all} lines={6}>
        {() => (collection ? <Content collection={collection} /> : missing)}
      </Loaded>
      {files && (
        <ImportDialog
          files={files}
          into={name}
          known={all.data ?? []}
          onFiles={setFiles}
          onClose={() => setFiles(undefined)}
        />
      )}
      {mayImport && <DropArea onFiles={setFiles} />}
    </Page>
  );
}

function Figures({ collection: { definition, size } }: { readonly collection: SizedCollection }) {
  const copies = definition.replicationFactor;
  return (
    <Stats>
      <Stat label="Rows" value={rowsText(size)} hint={size?.estimated ? 'estimated' : 'counted'} />
      <Stat label="Size" value={bytesText(size?.bytes)} hint="of one copy" />
      {definition.dimension > 0 && (
        <Stat
          label="Dimensions"
          value={countText(definition.dimension)}
          hint={`${definition.vectorType}, ${definition.metric}`}
        />
      )}
      <Stat
        label="Shards"
        value={countText(definition.shards)}
        hint={copies === undefined ? 'on all nodes' : `on ${plural(copies, 'node')} each`}
      />
    </Stats>
  );
}

function Content({ collection }: { readonly collection: SizedCollection }) {
  const { name, definition } = collection;
  const { query } = useRoute();
  const aliases = useLoad((options) => client.aliases.list(options), [], { when: may('listAliases') });
  const hiding = aliases.data?.find((alias) => alias.name === name);
  const tabs = [
    ...(may('listVectors', name) ? [{ value: 'rows', label: 'Rows' }] : []),
    ...(may('search', name) && definition.dimension > 0 ? [{ value: 'search', label: 'Search' }] : []),
    { value: 'details', label: 'Details' },
  ];
  const tab = (tabs.find(({ value }) => value === query['tab']) ?? tabs[0]!).value;
  return (
    <>
      {hiding && (
        <Notice tone="warn" title="An alias hides this collection">
          Rows, searches and imports on this page use{' '}
          <a href={href(['collections', hiding.collection])}>{hiding.collection}</a>. Change and Drop mean the
          hidden collection.
        </Notice>
      )}
      <Activity collection={name} />
      <Tabs label="Collection" options={tabs} value={tab} onChange={(chosen) => setQuery({ tab: chosen })}>
        {tab !== 'search' && <Figures collection={collection} />}
        {tab === 'rows' && <Rows collection={collection} />}
        {tab === 'search' && <Search collection={collection} />}
        {tab === 'details' && <Details collection={collection} />}
      </Tabs>
      {query['row'] !== undefined && may('getVectors', name) && (
        <RowDialog
          key={query['row']}
          collection={collection}
          id={query['row']}
          onClose={() => setQuery({ row: undefined })}
        />
      )}
    </>
  );
}
