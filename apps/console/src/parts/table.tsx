import { ArrowDown, ArrowUp } from 'lucide-preact';
import type { ComponentChildren } from 'preact';
import { useState } from 'preact/hooks';
import { classes, Scroll } from './layout.tsx';

export interface Column<Row> {
  readonly title: string;
  readonly cell: (row: Row) => ComponentChildren;
  /** Both kinds are right-aligned. The title of an `actions` column is shown only to screen readers. */
  readonly kind?: 'number' | 'actions';
  /** Hides the column on narrow screens. */
  readonly wide?: boolean;
  /** With this, the user can sort by the column. */
  readonly sortBy?: (row: Row) => string | number;
}

interface TableProps<Row> {
  /** The name for screen readers and tests. */
  readonly label: string;
  readonly columns: readonly (Column<Row> | false)[];
  readonly rows: readonly Row[];
  readonly keyOf: (row: Row) => string | number;
  /** Shown instead of the table if there are no rows. */
  readonly empty?: ComponentChildren;
  /**
   * Called on a click anywhere in a row. For keyboard users, the row must also have a link or button with the same
   * effect.
   */
  readonly onOpen?: (row: Row) => void;
  readonly isSelected?: (row: Row) => boolean;
}

interface Order {
  readonly title: string;
  readonly sign: 1 | -1;
}

const classOf = <Row,>({ kind, wide }: Column<Row>): string => classes(kind, wide && 'wide');

/** A click on a control, or one that selects text, does not open the row. */
const isOnRow = ({ target }: Event): boolean =>
  (target as Element).closest('a, button, input, select, label') === null && !getSelection()?.toString();

export function Table<Row>({ label, rows, keyOf, empty, onOpen, isSelected, ...props }: TableProps<Row>) {
  const [order, setOrder] = useState<Order>();
  const columns = props.columns.filter((column) => column !== false);
  if (rows.length === 0 && empty !== undefined) return <>{empty}</>;
  const by = columns.find(({ title }) => title === order?.title)?.sortBy;
  const sorted = by ? rows.toSorted((a, b) => order!.sign * (+(by(a) > by(b)) - +(by(a) < by(b)))) : rows;
  return (
    <Scroll label={label}>
      <table class="table" aria-label={label}>
        <thead>
          <tr>
            {columns.map((column) => (
              <Heading key={column.title} column={column} order={order} onOrder={setOrder} />
            ))}
          </tr>
        </thead>
        <tbody>
          {sorted.map((row) => (
            <tr
              key={keyOf(row)}
              class={classes(onOpen && 'opens', isSelected?.(row) && 'selected')}
              onClick={onOpen && ((event) => isOnRow(event) && onOpen(row))}
            >
              {columns.map((column) => (
                <td key={column.title} class={classOf(column)}>
                  {column.cell(row)}
                </td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </Scroll>
  );
}

function Heading<Row>(props: { column: Column<Row>; order?: Order; onOrder: (order: Order) => void }) {
  const { title, kind, sortBy } = props.column;
  const sign = props.order?.title === title ? props.order.sign : undefined;
  return (
    <th scope="col" class={classOf(props.column)} aria-sort={sign && (sign > 0 ? 'ascending' : 'descending')}>
      {sortBy ? (
        <button type="button" onClick={() => props.onOrder({ title, sign: sign === 1 ? -1 : 1 })}>
          {title}
          {sign && (sign > 0 ? <ArrowUp /> : <ArrowDown />)}
        </button>
      ) : (
        <span class={classes(kind === 'actions' && 'unseen')}>{title}</span>
      )}
    </th>
  );
}
