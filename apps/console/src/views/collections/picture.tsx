/**
 * A scatter plot of the matches of a search. For the keyboard and for screen readers it behaves as a list, ordered by
 * rank.
 */
import { useId, useMemo, useState } from 'preact/hooks';
import type { Embedding, Match } from '#client/index.ts';
import { Select } from '../../parts/controls.tsx';
import { Card, classes } from '../../parts/layout.tsx';
import { project } from './projection.ts';
import { captionOf, fieldNames, fieldOf, valueText } from './values.ts';

interface PictureProps {
  readonly matches: readonly Match[];
  /** The vector of the search, or the id of the row that it started from. */
  readonly origin: { readonly embedding?: Embedding | undefined; readonly id?: string | undefined };
  readonly byAngle: boolean;
  readonly onOpen: (id: string) => void;
}

interface Place {
  readonly x: number;
  readonly y: number;
}

/** The plot's width divided by its height. It must match collections.css. */
const aspect = 2;
const groupsMax = 6;

/** Computes the position of each match, in percent. The last position is that of the query vector, if there is one. */
function layOut({ matches, origin, byAngle }: PictureProps): { places: Place[]; shown: number } {
  const embeddings = [
    ...matches.map(({ embedding }) => embedding!),
    ...(origin.embedding ? [origin.embedding] : []),
  ];
  const { points, shown } = project(embeddings, { byAngle });
  const [x, y] = [0, 1].map((axis) => {
    const values = points.map((point) => point[axis]!);
    const least = Math.min(...values);
    const most = Math.max(...values);
    return { middle: (least + most) / 2, span: most - least };
  });
  const scale = 88 / (Math.max(x!.span, y!.span * aspect) || 1);
  const places = points.map((point) => ({
    x: 50 + (point[0] - x!.middle) * scale,
    y: 50 + (point[1] - y!.middle) * scale * aspect,
  }));
  return { places, shown };
}

/** Groups the matches by the value of a field. Many distinct numbers become ranges; rare values share one group. */
function groupsOf(matches: readonly Match[], field: string): { labels: string[]; of: number[] } {
  const values = matches.map(({ metadata }) => fieldOf(metadata, field));
  if (values.every((value) => typeof value === 'number') && new Set(values).size > groupsMax) {
    const sorted = values.toSorted((a, b) => a - b);
    const starts = [...new Set([0, 1, 2, 3].map((part) => sorted[Math.floor((part * sorted.length) / 4)]!))];
    const of = values.map((value) => starts.findLastIndex((start) => start <= value));
    return { labels: starts.map((start) => `from ${start}`), of };
  }
  const texts = values.map((value) => (value == null ? 'no value' : valueText(value)));
  const found = [...Map.groupBy(texts, (text) => text)].toSorted(([, a], [, b]) => b.length - a.length);
  const named = found.slice(0, found.length > groupsMax ? groupsMax - 1 : undefined).map(([text]) => text);
  const of = texts.map((text) => (named.includes(text) ? named.indexOf(text) : groupsMax - 1));
  return { labels: found.length > groupsMax ? [...named, 'others'] : named, of };
}

export function Picture(props: PictureProps) {
  const { matches } = props;
  const { places, shown } = useMemo(() => layOut(props), [matches]);
  const [chosen, choose] = useState<string>();
  const fields = fieldNames(matches);
  const kinds = (name: string): number =>
    new Set(matches.map(({ metadata }) => valueText(fieldOf(metadata, name)))).size;
  const telling = fields.filter((name) => kinds(name) > 1 && kinds(name) <= 2 * groupsMax);
  const guess =
    telling.find((name) => typeof fieldOf(matches[0]!.metadata, name) === 'string') ?? telling[0] ?? '';
  const field = chosen === '' || (chosen !== undefined && fields.includes(chosen)) ? chosen : guess;
  const groups = field === '' ? undefined : groupsOf(matches, field);
  const options = [
    { value: '', label: 'One colour' },
    ...fields.map((value) => ({ value, label: `Colour by ${value}` })),
  ];
  return (
    <Card
      class="picture"
      title="Neighbourhood"
      description={`This plane shows ${Math.round(100 * shown)} % of the variance (PCA).`}
      actions={
        fields.length > 0 && (
          <Select label="Colour by" hideLabel value={field} options={options} onChange={choose} />
        )
      }
    >
      <Plane {...props} places={places} groups={groups} />
      <ul class="plane-legend" aria-label="Legend">
        {groups?.labels.map((label, at) => (
          <li key={at}>
            <span class={`mark group-${at}`} />
            <span class="truncate">{label}</span>
          </li>
        ))}
      </ul>
    </Card>
  );
}

const at = ({ x, y }: Place) => ({ left: `${x}%`, top: `${y}%` });

function Plane(
  props: PictureProps & { places: readonly Place[]; groups: ReturnType<typeof groupsOf> | undefined },
) {
  const { matches, origin, places, groups, onOpen } = props;
  const [activeId, setActive] = useState<string>();
  const id = useId();
  const active = matches.findIndex((match) => match.id === activeId);
  const start = origin.embedding
    ? places.at(-1)
    : places[matches.findIndex((match) => match.id === origin.id)];
  const onKeyDown = (event: KeyboardEvent): void => {
    const next = (active + 1) % matches.length;
    const previous = Math.max(0, active) - 1;
    const to = {
      ArrowRight: next,
      ArrowDown: next,
      ArrowLeft: previous,
      ArrowUp: previous,
      Home: 0,
      End: -1,
    }[event.key];
    if (to !== undefined) setActive(matches.at(to)!.id);
    else if (event.key === 'Enter' && active >= 0) onOpen(matches[active]!.id);
    else return;
    event.preventDefault();
  };
  return (
    <div class="plane">
      <svg viewBox="0 0 100 100" preserveAspectRatio="none" aria-hidden="true">
        {start &&
          places
            .slice(0, 9)
            .map(({ x, y }, rank) => <line key={rank} x1={start.x} y1={start.y} x2={x} y2={y} />)}
      </svg>
      {start && <span class="origin" style={at(start)} />}
      <div
        role="listbox"
        aria-label="Neighbours, nearest first"
        tabIndex={0}
        aria-activedescendant={active < 0 ? undefined : `${id}-${active}`}
        onKeyDown={onKeyDown}
      >
        {matches.map((match, rank) => (
          <span
            key={match.id}
            id={`${id}-${rank}`}
            role="option"
            aria-selected={rank === active}
            aria-label={[match.id, groups?.labels[groups.of[rank]!]].filter(Boolean).join(', ')}
            style={at(places[rank]!)}
            onPointerEnter={() => setActive(match.id)}
            onPointerLeave={() => setActive(undefined)}
            onClick={() => onOpen(match.id)}
          >
            <span class={`mark group-${groups?.of[rank] ?? 0}`} />
          </span>
        ))}
      </div>
      {active >= 0 && <Tip match={matches[active]!} rank={active} place={places[active]!} />}
    </div>
  );
}

const Tip = ({ match, rank, place }: { match: Match; rank: number; place: Place }) => (
  <div
    class={classes('plane-tip', place.x > 50 && 'left', place.y > 50 && 'above')}
    style={at(place)}
    role="tooltip"
  >
    <strong class="truncate">
      {rank + 1}. {match.id}
    </strong>
    <span class="truncate muted">{captionOf(match.metadata)}</span>
  </div>
);
