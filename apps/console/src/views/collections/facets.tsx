/** Counts the rows that pass the filter, grouped by the values of a field. Each value links to its rows. */
import { useState } from 'preact/hooks';
import type { FacetValue } from '#client/index.ts';
import { Select } from '../../parts/controls.tsx';
import { Dialog } from '../../parts/dialog.tsx';
import { Empty, Loaded } from '../../parts/feedback.tsx';
import { countText } from '../../parts/format.ts';
import { Table, type Column } from '../../parts/table.tsx';
import { useLoad } from '../../state/load.ts';
import { href } from '../../state/route.ts';
import { client } from '../../state/session.ts';
import { fieldNames, fieldOf, readFilter, valueText } from './values.ts';

const valuesMax = 50;

interface Props {
  readonly collection: string;
  readonly filter: string;
  readonly onClose: () => void;
}

/**
 * Loads the metadata field names of the first 100 rows. Fields with few distinct values come first, because they are
 * most likely categories.
 */
function useFields({ collection, filter }: Props) {
  return useLoad(async (options) => {
    const { items } = await client.vectors.list(
      collection,
      { filter: readFilter(filter), limit: 100 },
      options,
    );
    const valuesIn = (name: string): number =>
      new Set(items.map(({ metadata }) => valueText(fieldOf(metadata, name)))).size;
    return fieldNames(items).toSorted((a, b) => valuesIn(a) - valuesIn(b));
  }, []);
}

function Values({ collection, filter: text, field, onClose }: Props & { readonly field: string }) {
  const filter = readFilter(text);
  const counted = useLoad(
    (options) => client.vectors.facets(collection, { fields: [field], filter, limit: valuesMax }, options),
    [field],
  );
  const narrowed = (value: unknown): string =>
    JSON.stringify(
      filter && field in filter ? { $and: [filter, { [field]: value }] } : { ...filter, [field]: value },
    );
  const columns: Column<FacetValue>[] = [
    {
      title: 'Value',
      cell: ({ value }) => (
        <a
          class="truncate field-value"
          href={href(['collections', collection], { filter: narrowed(value) })}
          onClick={onClose}
        >
          {value === '' ? '""' : valueText(value)}
        </a>
      ),
    },
    { title: 'Rows', kind: 'number', cell: ({ count }) => countText(count) },
  ];
  return (
    <Loaded of={counted}>
      {({ facets: [facet] }) => (
        <>
          <Table
            label="Values"
            columns={columns}
            rows={facet!.values}
            keyOf={({ value }) => JSON.stringify(value)}
            empty={<Empty title="This field has no text, number or boolean" />}
          />
          {facet!.hasMore && <p class="muted">These are the {valuesMax} most frequent values.</p>}
          {!facet!.exact && <p class="muted">The field has so many values that the counts may be too low.</p>}
        </>
      )}
    </Loaded>
  );
}

export function FacetsDialog(props: Props) {
  const [chosen, choose] = useState<string>();
  return (
    <Dialog title="Count by value" onClose={props.onClose}>
      <Loaded of={useFields(props)}>
        {(fields) =>
          fields.length === 0 ? (
            <Empty title="The first rows have no metadata" />
          ) : (
            <>
              <Select label="Field" options={fields} value={chosen ?? fields[0]!} onChange={choose} />
              <Values {...props} field={chosen ?? fields[0]!} />
            </>
          )
        }
      </Loaded>
    </Dialog>
  );
}
