/** The table topic of a collection: its lag, its comparisons, and the buttons that switch it on and off. */
import type { TableTopic as Topic } from '#client/index.ts';
import { Button } from '../../parts/controls.tsx';
import { confirm } from '../../parts/dialog.tsx';
import { Loaded, Notice } from '../../parts/feedback.tsx';
import { countText, durationText, plural } from '../../parts/format.ts';
import { Ago, Badge, Card, Facts } from '../../parts/layout.tsx';
import { useLoad } from '../../state/load.ts';
import { client, may } from '../../state/session.ts';

const states = {
  starting: ['Starting', 'neutral'],
  comparing: ['Comparing', 'accent'],
  following: ['Following', 'good'],
  waiting: ['Waiting', 'warn'],
  broken: ['Broken', 'bad'],
  no_collection: ['No collection', 'neutral'],
} as const;

export function TableTopic({ name }: { readonly name: string }) {
  const load = useLoad((options) => client.tableTopics.list(options), [], { everyMs: 2000 });
  const topic = load.data?.find(({ collection }) => collection === name);
  const switchOn = (): void =>
    confirm({
      title: topic ? 'Compare the topic now?' : `Publish ${name} to Kafka?`,
      text: topic
        ? 'The whole topic and the whole table are read, and the rows that differ are sent.'
        : 'Whoever may read the topic gets all rows. The replicators need brokers for this.',
      action: topic ? 'Compare' : 'Publish',
      run: async () => void (await client.tableTopics.set(name, {})),
    });
  const switchOff = (): void =>
    confirm({
      title: `Stop publishing ${name}?`,
      text: 'The topic stays in Kafka, but gets no more changes.',
      action: 'Stop publishing',
      run: () => client.tableTopics.delete(name),
    });
  const actions = may('setTableTopic') && load.data && (
    <>
      {topic && (
        <Button small kind="ghost" onClick={switchOff}>
          Switch off
        </Button>
      )}
      <Button small onClick={switchOn}>
        {topic ? 'Compare now' : 'Switch on'}
      </Button>
    </>
  );
  return (
    <Card title="Table topic" actions={actions}>
      <Loaded of={load}>
        {() =>
          topic ? <State topic={topic} /> : <p class="muted">No Kafka topic has a copy of the rows.</p>
        }
      </Loaded>
    </Card>
  );
}

function State({ topic }: { readonly topic: Topic }) {
  const { state, problem, lagMs, waitingRows = 0, comparison, lastComparison: last } = topic;
  const [label, tone] = states[state];
  return (
    <div class="stack">
      {problem && <Notice tone={state === 'broken' ? 'bad' : 'warn'}>{problem}</Notice>}
      <Facts
        of={{
          State: <Badge tone={tone}>{label}</Badge>,
          Topic: `${topic.topic}, in ${plural(topic.partitions, 'partition')}`,
          Format: topic.format,
          'Read from': topic.sources.join(', ') || undefined,
          Lag:
            lagMs === undefined
              ? undefined
              : `${durationText(lagMs)}, with ${countText(waitingRows)} waiting`,
          'Due comparison':
            comparison && `For ${durationText(comparison.dueForMs)}, because ${comparison.cause}`,
          'Last comparison': last && (
            <>
              <Ago time={last.endedAt} />: {plural(last.differences, 'difference')} in{' '}
              {durationText(last.tookMs)}
            </>
          ),
        }}
      />
    </div>
  );
}
