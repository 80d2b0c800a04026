/** Shows the losing and the winning row of a conflict side by side. */
import type { Collection, Conflict, Version } from '#client/index.ts';
import { countText, plural, timeText } from '../../parts/format.ts';
import { Badge, Card, classes } from '../../parts/layout.tsx';
import {
  changedPart,
  distanceOf,
  pairsOf,
  type FieldPair,
  type Row,
} from '#core/conflicts/records/differences.ts';

type Side = 'loser' | 'winner';

export interface Compared {
  readonly conflict: Conflict;
  /** Undefined if the collection has been dropped. */
  readonly collection: Collection | undefined;
}

/**
 * Whether the winner is still the current row. If not, a later write has overwritten the winning row, and only the
 * current row can be shown.
 */
export const winnerStands = ({ current, winner }: Conflict): boolean => current?.version.text === winner.text;

export const rowsOf = ({ loser, current }: Conflict): Record<Side, Row | null> => ({
  loser: loser.row as Row | null,
  winner: (current?.row ?? null) as Row | null,
});

/** The name of the embedding or metadata column. An attached table may use other names, or lack the column (null). */
export const columnOf = (
  collection: Collection | undefined,
  role: 'embedding' | 'metadata',
): string | null =>
  collection?.definition.attached === undefined ? role : collection.definition.attached[role];

export function Comparison({ conflict, collection }: Compared) {
  const { loser, current } = conflict;
  const rows = rowsOf(conflict);
  const pairs = pairsOf(rows.loser, rows.winner);
  const isHidden = current !== null && current.row === undefined && !current.deleted;
  const differing = isHidden ? [] : pairs.filter((pair) => pair.loser !== pair.winner);
  const others = pairs.filter((pair) => !differing.includes(pair));
  const absent = {
    loser: rows.loser ? undefined : 'deleted',
    winner: rows.winner ? undefined : isHidden ? 'your key may not read it' : 'deleted',
  };
  const line = (pair: FieldPair) => (
    <Line
      key={pair.name}
      pair={pair}
      differs={differing.includes(pair)}
      absent={absent}
      collection={collection}
    />
  );
  const verb = differing.length === 1 ? 'differs' : 'differ';
  const summary = `${countText(differing.length)} of ${plural(pairs.length, 'field')} ${verb}`;
  return (
    <Card flush title="The two rows" description={isHidden || pairs.length === 0 ? undefined : summary}>
      <table class="comparison" aria-label="Loser and winner">
        <thead>
          <tr>
            <th scope="col">
              <span class="unseen">Field</span>
            </th>
            <Author title="Loser" {...loser} />
            <Author title={winnerStands(conflict) ? 'Winner' : 'Current row'} {...current} />
          </tr>
        </thead>
        <tbody>{[...differing, ...others].map(line)}</tbody>
      </table>
    </Card>
  );
}

/** The upper bits of a hybrid logical clock are the time in milliseconds. */
function writtenText(hlc: string | null): string {
  const ms = Number(BigInt(hlc ?? 0) >> 16n);
  return ms === 0 ? 'at an unknown time' : `at ${timeText(ms)}.${String(ms % 1000).padStart(3, '0')}`;
}

const Author = ({ title, version, deleted }: { title: string; version?: Version; deleted?: boolean }) => (
  <th scope="col">
    <div class="row">
      <strong>{title}</strong>
      {version && <Badge>version {version.text}</Badge>}
      {deleted && <Badge tone="bad">Deleted</Badge>}
    </div>
    {version && (
      <p class="muted">
        {deleted ? 'Deleted' : 'Written'}{' '}
        {version.origin && (
          <>
            on <strong>{version.origin}</strong>{' '}
          </>
        )}
        <span class="nowrap">{writtenText(version.hlc)}</span>
      </p>
    )}
  </th>
);

interface LineProps {
  readonly pair: FieldPair;
  readonly differs: boolean;
  /** Why a side has no row. */
  readonly absent: Readonly<Record<Side, string | undefined>>;
  readonly collection: Collection | undefined;
}

function Line({ pair, differs, absent, collection }: LineProps) {
  const isEmbedding = pair.name === columnOf(collection, 'embedding');
  const metric = collection?.definition.metric ?? 'cosine';
  const distance =
    isEmbedding && differs ? distanceOf(metric, pair.loser ?? 'NULL', pair.winner ?? 'NULL') : NaN;
  const cell = (side: Side, other: string | undefined) => {
    const text = pair[side];
    if (text === undefined) return <td class="muted">{absent[side] ?? 'not set'}</td>;
    if (isEmbedding || !differs || other === undefined)
      return <td class={classes('mono', differs && side)}>{isEmbedding ? shortened(text) : text}</td>;
    const [before, changed, after] = changedPart(text, other);
    return (
      <td class={`mono ${side}`}>
        {before}
        {changed && <mark>{changed}</mark>}
        {after}
      </td>
    );
  };
  return (
    <tr class={classes(differs && 'differs')}>
      <th scope="row">
        <code>{pair.name}</code>
        {differs && <span class="unseen"> differs</span>}
        {!Number.isNaN(distance) && (
          <p class="muted">
            {metric} distance {Number(distance.toPrecision(3))}
          </p>
        )}
      </th>
      {cell('loser', pair.winner)}
      {cell('winner', pair.loser)}
    </tr>
  );
}

/** The first elements of an embedding, rounded. */
function shortened(text: string): string {
  const elements = text.split(',');
  if (elements.length <= 4) return text.length > 64 ? `${text.slice(0, 64)}…` : text;
  const first = elements.slice(0, 4).map((element) => element.replace(/(\.\d{4})\d+/, '$1'));
  return `${first.join(', ')}, … ${countText(elements.length - 4)} more${text[0] === '[' ? ']' : '}'}`;
}
