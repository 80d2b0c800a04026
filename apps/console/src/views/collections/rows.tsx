/** The rows of a collection, page by page, with a filter. */
import { ChartBar, Download, ListFilter, PencilLine, Plus, ScanSearch, Trash2 } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { CallOptions, Collection, EmbeddingInput, ListedVector, VectorPage } from '#client/index.ts';
import { Button, Field } from '../../parts/controls.tsx';
import { Empty, Loaded } from '../../parts/feedback.tsx';
import { plural } from '../../parts/format.ts';
import { Card } from '../../parts/layout.tsx';
import { usePages } from '../../parts/pages.tsx';
import { Table, type Column } from '../../parts/table.tsx';
import { reloadAll, useLoad } from '../../state/load.ts';
import { setQuery, useRoute } from '../../state/route.ts';
import { client, may } from '../../state/session.ts';
import { ExportDialog, PatchDialog, confirmDelete } from './bulk.tsx';
import { useDraft } from './form.ts';
import { AddDialog } from './row.tsx';
import { likeHref } from './matches.tsx';
import { fieldNames, fieldOf, hasMetadata, readFilter, valueText } from './values.ts';
import { FacetsDialog } from './facets.tsx';

const fieldsMax = 5;
const tableColumnsMax = 8;
/** A page ends early if its columns are this long, so that large values do not freeze the browser. */
const pageLengthMax = 4_000_000;
const secretNames = /password|secret|token|hash/i;

type DialogName = 'add' | 'patch' | 'export' | 'count';

export function Rows({ collection }: { readonly collection: Collection }) {
  const { name, definition } = collection;
  const { filter: text = '' } = useRoute().query;
  const [dialog, setDialog] = useState<DialogName>();
  const close = () => setDialog(undefined);
  const counted = useLoad(
    async (options) => {
      const filter = readFilter(text);
      return { collection: name, filter, ...(await client.vectors.count(name, { filter }, options)) };
    },
    [text],
  );
  // The delete and patch dialogs show how many rows they change, so do not use a stale count after a failed request.
  const chosen = counted.error === undefined ? counted.data : undefined;
  return (
    <Card flush>
      <div class="bar">
        <FilterForm text={text} isTable={definition.attached !== undefined} />
        <span class="muted grow nowrap row-count" role="status">
          {chosen && plural(chosen.count, 'row')}
        </span>
        <Actions collection={collection} chosen={chosen} onOpen={setDialog} />
      </div>
      <Pages collection={collection} filter={text} />
      {dialog === 'count' && <FacetsDialog collection={name} filter={text} onClose={close} />}
      {dialog === 'add' && <AddDialog collection={collection} onClose={close} />}
      {dialog === 'patch' && counted.data && <PatchDialog chosen={counted.data} onClose={close} />}
      {dialog === 'export' && counted.data && <ExportDialog chosen={counted.data} onClose={close} />}
    </Card>
  );
}

interface ActionsProps {
  readonly collection: Collection;
  readonly chosen: Parameters<typeof confirmDelete>[0] | undefined;
  readonly onOpen: (dialog: DialogName) => void;
}

function Actions({ collection: { name, definition }, chosen, onOpen }: ActionsProps) {
  const isNone = !chosen?.count;
  return (
    <div class="row">
      {hasMetadata(definition) && (
        <Button kind="ghost" icon={ChartBar} disabled={isNone} onClick={() => onOpen('count')}>
          Count by value
        </Button>
      )}
      <Button kind="ghost" icon={Download} disabled={isNone} onClick={() => onOpen('export')}>
        Export
      </Button>
      {may('patchVectors', name) && hasMetadata(definition) && (
        <Button kind="ghost" icon={PencilLine} disabled={isNone} onClick={() => onOpen('patch')}>
          Patch
        </Button>
      )}
      {may('deleteVectors', name) && (
        <Button kind="ghost" icon={Trash2} disabled={isNone} onClick={() => confirmDelete(chosen!)}>
          Delete
        </Button>
      )}
      {may('upsertVectors', name) && definition.dimension > 0 && (
        <Button icon={Plus} onClick={() => onOpen('add')}>
          Add row
        </Button>
      )}
    </div>
  );
}

function FilterForm({ text, isTable }: { readonly text: string; readonly isTable: boolean }) {
  const [draft, setDraft] = useDraft(text);
  const apply = (event: Event): void => {
    event.preventDefault();
    if (draft === text) reloadAll();
    else setQuery({ filter: draft });
  };
  return (
    <form class="row filter-bar" onSubmit={apply}>
      <Field
        label="Filter"
        hideLabel
        mono
        placeholder={`{"${isTable ? '$columns.' : ''}year": {"$gte": 2020}}`}
        value={draft}
        onChange={setDraft}
      />
      <Button type="submit" icon={ListFilter}>
        Apply
      </Button>
    </form>
  );
}

/** Requests rows until the page is full. The gateway may return a short page if few rows pass the filter. */
async function fullPage(
  name: string,
  text: string,
  wanted: { limit: number; cursor?: string },
  options: CallOptions,
) {
  const request = { filter: readFilter(text), include: ['metadata', 'embedding', 'columns'] as const };
  let page: VectorPage = { items: [], nextCursor: wanted.cursor };
  let length = 0;
  do {
    const limit = wanted.limit - page.items.length;
    const next = await client.vectors.list(name, { ...request, limit, cursor: page.nextCursor }, options);
    page = { ...next, items: [...page.items, ...next.items] };
    length += valueText(next.items.map(({ columns }) => columns)).length;
  } while (page.items.length < wanted.limit && page.nextCursor !== undefined && length < pageLengthMax);
  return { ...page, isFirst: wanted.cursor === undefined };
}

/** The pages of rows. They are not polled, because a filter may have to read the whole table. */
function Pages({ collection, filter }: { readonly collection: Collection; readonly filter: string }) {
  const { load, footer } = usePages(
    (page, options) => fullPage(collection.name, filter, page, options),
    [filter],
  );
  const empty = (isFirst: boolean) =>
    filter !== '' || !isFirst ? (
      <Empty icon={ListFilter} title={isFirst ? 'No row passes this filter' : 'No more rows'} />
    ) : (
      <Empty title="No rows yet">
        {may('importVectors', collection.name) &&
          'Drop documents, or a Parquet, CSV, NDJSON or .npy file here, or add a row.'}
      </Empty>
    );
  return (
    <>
      <Loaded of={load} lines={8}>
        {({ items, isFirst }) => (
          <Table
            label="Rows"
            columns={columnsOf(collection, items)}
            rows={items}
            keyOf={({ id }) => id}
            onOpen={({ id }) => setQuery({ row: id })}
            empty={empty(isFirst)}
          />
        )}
      </Loaded>
      {footer}
    </>
  );
}

/** A column for each of the most telling fields in this part of the rows. */
function fieldColumns(
  rows: readonly ListedVector[],
  part: 'metadata' | 'columns',
  max: number,
): Column<ListedVector>[] {
  const parts = rows.map((row) => row[part]);
  // Fields with long texts come first, because they describe a row best. Empty ones and secrets come last.
  const rankOf = (field: string): number => {
    const value = parts.map((fields) => fieldOf(fields, field)).find((found) => found != null);
    if (value === undefined || secretNames.test(field)) return -1;
    return typeof value === 'string' ? Math.min(2, Math.ceil(value.length / 16)) : 0;
  };
  return fieldNames(parts.map((metadata) => ({ metadata })))
    .slice(0, 4 * max)
    .toSorted((a, b) => rankOf(b) - rankOf(a))
    .slice(0, max)
    .map((field, at) => ({
      // Column titles must be unique. Trailing spaces keep a field apart from a column of the same name, such as Id.
      title: field + (part === 'metadata' ? ' ' : '  '),
      wide: at > 0,
      kind: parts.every((fields) => typeof (fieldOf(fields, field) ?? 0) === 'number') ? 'number' : undefined,
      cell: (row) => (
        <span class="truncate field-value">{valueText(fieldOf(row[part], field)).slice(0, 200)}</span>
      ),
    }));
}

function columnsOf(
  { name, definition }: Collection,
  rows: readonly ListedVector[],
): (Column<ListedVector> | false)[] {
  return [
    {
      title: 'Id',
      cell: ({ id }) => (
        <button type="button" class="row-id truncate" onClick={() => setQuery({ row: id })}>
          {id}
        </button>
      ),
    },
    ...fieldColumns(rows, 'columns', tableColumnsMax),
    ...fieldColumns(rows, 'metadata', fieldsMax),
    definition.attached?.embedding !== null && {
      title: 'Vector',
      wide: true,
      cell: ({ embedding }) => <Bars embedding={embedding ?? null} />,
    },
    definition.dimension > 0 && {
      title: 'Actions',
      kind: 'actions',
      cell: ({ id, embedding }) =>
        embedding != null && (
          <Button
            kind="ghost"
            small
            icon={ScanSearch}
            label={`Find rows like ${id}`}
            href={likeHref(name, id)}
          />
        ),
    },
  ];
}

/** A small bar chart of the first values of a vector. */
export function Bars({ embedding }: { readonly embedding: EmbeddingInput | null }) {
  if (embedding === null) return <span class="muted">none</span>;
  const all = typeof embedding === 'object' && 'indices' in embedding ? embedding.values : embedding;
  const values = Array.from<string | number, number>(all.slice(0, 32), Number);
  const most = Math.max(...values.map(Math.abs)) || 1;
  const path = values.map((value, at) => `M${at * 3 + 1} 10v${(-9 * value) / most || -0.5}`).join('');
  return (
    <svg
      class="vector-bars"
      width="96"
      height="20"
      role="img"
      aria-label={`begins with ${values.slice(0, 3).join(', ')}`}
    >
      <path d={path} />
    </svg>
  );
}
