/** The events of the cluster, while they happen. */
import { Activity, Pause, Play } from 'lucide-preact';
import { useEffect, useState } from 'preact/hooks';
import type { ClusterEvent, EventType } from '#client/index.ts';
import { Button, Field, Select } from '../../parts/controls.tsx';
import { Empty, ErrorNotice } from '../../parts/feedback.tsx';
import { labelText, plural, timeText } from '../../parts/format.ts';
import { Badge, Card, type Tone } from '../../parts/layout.tsx';
import { Table } from '../../parts/table.tsx';
import { toError } from '../../state/load.ts';
import { href } from '../../state/route.ts';
import { client } from '../../state/session.ts';
import { OperationsPage } from './common.tsx';

const keptMax = 300;
/** New events are rendered at most this often, so that a burst causes only one render. */
const showEveryMs = 200;

const tones: Readonly<Record<EventType, Tone>> = {
  backup: 'neutral',
  conflict: 'accent',
  'dead-letter': 'bad',
  difference: 'bad',
  index: 'neutral',
  'lag-exceeded': 'warn',
  leader: 'accent',
  lease: 'neutral',
  pause: 'warn',
  rebalance: 'neutral',
  'replica-status': 'neutral',
  resync: 'warn',
  'shard-moved': 'neutral',
  synced: 'good',
  throttled: 'neutral',
  transaction: 'warn',
};
const types = [
  { value: '', label: 'All types' },
  ...Object.keys(tones).map((value) => ({ value, label: labelText(value) })),
];

/** The events that are shown, newest first. `number` is the event's sequence number, in order of arrival. */
type Kept = readonly { readonly number: number; readonly event: ClusterEvent }[];

/**
 * Streams the events. The gateway filters by type, so that frequent events do not push the wanted ones off the list.
 */
function useEvents(type: string) {
  const [kept, setKept] = useState<Kept>([]);
  const [error, setError] = useState<Error>();
  const [tries, setTries] = useState(0);
  useEffect(() => {
    const stop = new AbortController();
    let newest = kept.filter(({ event }) => type === '' || event.type === type);
    setKept(newest);
    setError(undefined);
    const timer = setInterval(() => setKept(newest), showEveryMs);
    const follow = async (): Promise<void> => {
      for await (const event of client.events({
        signal: stop.signal,
        types: type ? [type as EventType] : undefined,
      }))
        newest = [{ number: (newest[0]?.number ?? 0) + 1, event }, ...newest.slice(0, keptMax - 1)];
    };
    follow().catch((cause: unknown) => setError(toError(cause)));
    return () => {
      stop.abort();
      clearInterval(timer);
    };
  }, [type, tries]);
  return { kept, error, retry: () => setTries(tries + 1) };
}

export function EventsView() {
  const [type, setType] = useState('');
  const [words, setWords] = useState('');
  const { kept, error, retry } = useEvents(type);
  const [frozen, freeze] = useState<Kept>();
  const shown = (frozen ?? kept).filter(
    ({ event }) =>
      (type === '' || event.type === type) &&
      JSON.stringify(event).toLowerCase().includes(words.toLowerCase()),
  );
  const fresh = Math.max(0, (kept[0]?.number ?? 0) - (frozen?.[0]?.number ?? 0));
  return (
    <OperationsPage
      title="Events"
      description={`What happens while this page is open. It keeps the last ${keptMax}.`}
    >
      <Card flush>
        <div class="bar">
          <Select label="Type" hideLabel value={type} options={types} onChange={setType} />
          <Field
            type="search"
            label="Words"
            hideLabel
            placeholder="Node, key…"
            value={words}
            onChange={setWords}
          />
          <span class="grow" />
          <Badge dot tone={error ? 'bad' : frozen ? 'neutral' : 'good'}>
            {error ? 'Ended' : frozen ? `Paused, ${plural(fresh, 'new event')}` : 'Live'}
          </Badge>
          <Button icon={frozen ? Play : Pause} onClick={() => freeze(frozen ? undefined : kept)}>
            {frozen ? 'Resume' : 'Pause'}
          </Button>
        </div>
        <ErrorNotice error={error} onRetry={retry} />
        <Events shown={shown} isFiltered={type + words !== ''} />
      </Card>
    </OperationsPage>
  );
}

const Events = ({ shown, isFiltered }: { readonly shown: Kept; readonly isFiltered: boolean }) => (
  <Table
    label="Events"
    rows={shown}
    keyOf={({ number }) => number}
    empty={
      <Empty icon={Activity} title={isFiltered ? 'No event matches yet' : 'Waiting for events'}>
        Conflicts, elections, resyncs and changes of nodes appear here at once.
      </Empty>
    }
    columns={[
      { title: 'Time', cell: ({ event: { at } }) => <time dateTime={at}>{timeText(at).slice(11)}</time> },
      { title: 'Type', cell: ({ event: { type } }) => <Badge tone={tones[type]}>{labelText(type)}</Badge> },
      { title: 'Node', wide: true, cell: ({ event }) => event.node },
      { title: 'Details', cell: ({ event }) => <Details event={event} /> },
    ]}
  />
);

function Details({ event }: { readonly event: ClusterEvent }) {
  const { id: _id, type: _type, at: _at, node: _node, happened, conflictId, ...fields } = event;
  return (
    <div class="event-fields">
      {typeof happened === 'string' && <strong>{labelText(happened)}</strong>}
      {Object.entries(fields)
        .filter(([, value]) => value !== null)
        .map(([name, value]) => (
          <span key={name}>
            <span class="muted">{name}</span> {typeof value === 'string' ? value : JSON.stringify(value)}
          </span>
        ))}
      {typeof conflictId === 'string' && <a href={href(['conflicts', conflictId])}>Show the conflict</a>}
    </div>
  );
}
