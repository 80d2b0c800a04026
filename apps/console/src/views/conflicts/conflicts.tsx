/** The list of conflicts. Its filters are in the route. */
import './conflicts.css';
import { CheckCheck, GitCompareArrows, Undo2 } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { Collection, Conflict, ConflictQuery } from '#client/index.ts';
import { Button, Field, Segments, Select } from '../../parts/controls.tsx';
import { Empty, Loaded } from '../../parts/feedback.tsx';
import { labelText, plural } from '../../parts/format.ts';
import { Ago, Badge, Card, Page } from '../../parts/layout.tsx';
import { usePages } from '../../parts/pages.tsx';
import { Table, type Column } from '../../parts/table.tsx';
import { useLoad } from '../../state/load.ts';
import { href, navigate, setQuery, useRoute, type Route } from '../../state/route.ts';
import { client, may, maySomewhere } from '../../state/session.ts';
import { ConflictPage, kindTexts, StateBadge } from './conflict.tsx';
import { DecideMany, DecisionJob, type Decision } from './many.tsx';

const title = 'Conflicts';
const description = 'Two nodes changed a row at the same time. One write won, and the other is kept here.';
const pollMs = 5000;
const states = ['open', 'superseded', 'resolved', 'restored', 'all'];
const hoursOf: Readonly<Record<string, number>> = { hour: 1, day: 24, week: 7 * 24 };

export function ConflictsView() {
  const [, id] = useRoute().path;
  const all = useLoad((options) => client.collections.list(options), [], { everyMs: 15_000 });
  if (all.data === undefined)
    return (
      <Page title={title} description={description}>
        <Loaded of={all}>{() => null}</Loaded>
      </Page>
    );
  const collections = all.data.filter(({ name }) => may('listConflicts', name));
  return id === undefined ? (
    <ListPage collections={collections} />
  ) : (
    <ConflictPage id={id} collections={collections} />
  );
}

/** Call this for each request, because the filter `within` is relative to the current time. */
function filterOf({
  collection,
  state = 'open',
  kind,
  origin,
  key,
  within = '',
}: Route['query']): ConflictQuery {
  const hours = hoursOf[within];
  const since = hours && new Date(Date.now() - hours * 3_600_000).toISOString();
  return {
    collection,
    state: state === 'all' ? undefined : state,
    kind,
    origin,
    key,
    since,
  } as ConflictQuery;
}

function ListPage({ collections }: { readonly collections: readonly Collection[] }) {
  const { job, ...routeQuery } = useRoute().query;
  // An API key that is limited to some collections can list the conflicts of only one collection at a time.
  const isLimited = !may('listConflicts');
  const named = collections.find(({ name }) => name === routeQuery['collection']) ?? collections[0];
  const query = isLimited ? { ...routeQuery, collection: named?.name } : routeQuery;
  const { collection, state = 'open' } = query;
  const [decision, setDecision] = useState<Decision>();
  const mayDecide =
    collection === undefined ? maySomewhere('restoreConflicts') : may('restoreConflicts', collection);
  const actions = mayDecide && named !== undefined && (
    <>
      {(state === 'open' || state === 'all') && (
        <Button icon={CheckCheck} onClick={() => setDecision('Resolve')}>
          Resolve all
        </Button>
      )}
      <Button icon={Undo2} onClick={() => setDecision('Restore')}>
        Restore all
      </Button>
    </>
  );
  return (
    <Page title={title} description={description} actions={actions}>
      {job !== undefined && may('getJob') && <DecisionJob key={job} id={job} />}
      <Card flush>
        <div class="bar spread">
          <Segments
            label="State"
            value={state}
            options={states.map((value) => ({ value, label: labelText(value) }))}
            onChange={(value) => setQuery({ state: value })}
          />
          {named && <Count query={query} />}
        </div>
        <Filters query={query} collections={collections} />
        {named === undefined ? <None query={{}} /> : <List query={query} />}
      </Card>
      {decision && (
        <DecideMany decision={decision} filter={filterOf(query)} onClose={() => setDecision(undefined)} />
      )}
    </Page>
  );
}

function Filters({ query, collections }: { query: Route['query']; collections: readonly Collection[] }) {
  const nodes = useLoad((options) => client.cluster.nodes(options), [], { when: may('listNodes') });
  const filter = (name: string, label: string) => ({
    label,
    hideLabel: true,
    value: query[name] ?? '',
    onChange: (value: string) => setQuery({ [name]: value }),
  });
  const any = (label: string) => ({ value: '', label });
  const names = collections.map(({ name }) => name);
  const kinds = Object.entries(kindTexts).map(([value, label]) => ({ value, label }));
  const origins = (nodes.data ?? []).map(({ id }) => ({ value: id, label: `Lost on ${id}` }));
  const times = Object.keys(hoursOf).map((value) => ({ value, label: `Last ${value}` }));
  return (
    <div class="bar conflict-filters" role="search">
      <Field {...filter('key', 'Key')} type="search" placeholder="Exact key" />
      <Select
        {...filter('collection', 'Collection')}
        options={may('listConflicts') ? [any('All collections'), ...names] : names}
      />
      <Select {...filter('kind', 'Kind')} options={[any('All kinds'), ...kinds]} />
      {may('listNodes') && (
        <Select {...filter('origin', 'Node of the loser')} options={[any('All nodes'), ...origins]} />
      )}
      <Select {...filter('within', 'Time')} options={[any('Any time'), ...times]} />
    </div>
  );
}

const columnsOf = (query: Route['query']): (Column<Conflict> | false)[] => [
  {
    title: 'Key',
    cell: ({ id, key }) => (
      <a class="mono truncate conflict-key" href={href(['conflicts', id], query)}>
        {key}
      </a>
    ),
  },
  { title: 'Collection', cell: ({ collection }) => collection },
  {
    title: 'Kind',
    wide: true,
    cell: ({ kind, noise, state }) => (
      <span class="row">
        {kindTexts[kind] ?? kind}
        {noise && state === 'open' && <Badge>No real difference</Badge>}
      </span>
    ),
  },
  may('getTopology') && { title: 'Lost on', wide: true, cell: ({ loser }) => loser.version.origin },
  may('getTopology') && { title: 'Won on', wide: true, cell: ({ winner }) => winner.origin },
  query['state'] === 'all' && { title: 'State', cell: ({ state }) => <StateBadge state={state} /> },
  { title: 'Found', kind: 'number', cell: ({ foundAt }) => <Ago time={foundAt} /> },
];

function List({ query }: { readonly query: Route['query'] }) {
  const { load, footer } = usePages(
    (page, options) => client.conflicts.list({ ...filterOf(query), ...page }, options),
    [JSON.stringify(query)],
    pollMs,
  );
  return (
    <>
      <Loaded of={load} lines={6}>
        {({ items }) => (
          <Table
            label={title}
            rows={items}
            columns={columnsOf(query)}
            keyOf={({ id }) => id}
            onOpen={({ id }) => navigate(['conflicts', id], query)}
            empty={<None query={query} />}
          />
        )}
      </Loaded>
      {footer}
    </>
  );
}

function Count({ query }: { readonly query: Route['query'] }) {
  const { data } = useLoad(
    (options) => client.conflicts.count(filterOf(query), options),
    [JSON.stringify(query)],
    { everyMs: pollMs },
  );
  return (
    <span class="muted" role="status">
      {data && plural(data.total, 'conflict')}
    </span>
  );
}

function None({ query: { state = 'open', collection: _, ...filters } }: { readonly query: Route['query'] }) {
  if (Object.keys(filters).length > 0)
    return (
      <Empty
        icon={GitCompareArrows}
        title="No conflict matches the filters"
        actions={<Button href={href(['conflicts'], { state })}>Clear the filters</Button>}
      />
    );
  return (
    <Empty icon={GitCompareArrows} title={state === 'all' ? 'No conflicts' : `No ${state} conflicts`}>
      When two nodes change the same row before they hear of each other, the losing write is kept. You can
      compare it with the winner, and restore it.
    </Empty>
  );
}
