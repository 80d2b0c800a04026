/** Greets the visitor of an empty cluster, with sample data and the tour. The Overview shows it at its top. */
import './tour.css';
import { Check, Compass, Database, Play, Sparkles, X } from 'lucide-preact';
import { useState } from 'preact/hooks';
import { Button } from '../../parts/controls.tsx';
import { Card } from '../../parts/layout.tsx';
import { useLoad } from '../../state/load.ts';
import { href } from '../../state/route.ts';
import { client } from '../../state/session.ts';
import { useStore } from '../../state/store.ts';
import {
  beginTour,
  loadSample,
  mayLoadSample,
  mayTour,
  tour,
  useEmbedded,
  writesName,
  embedSample,
  mayEmbedSample,
  passagesName,
} from './progress.ts';
import { sampleName } from './sample.ts';
import { Command } from '../../parts/code.tsx';

const dismissedItem = 'pgquorum.welcomed';
const ownNames = [sampleName, writesName, passagesName];

export function FirstVisit() {
  const [wasDismissed, setDismissed] = useState(localStorage.getItem(dismissedItem) !== null);
  const isTouring = useStore(tour) !== null;
  const names = useLoad((options) => client.collections.list(options), [], {
    when: mayLoadSample(),
  }).data?.map(({ name }) => name);
  const embedded = useEmbedded().data;
  if (names === undefined || isTouring || names.some((name) => !ownNames.includes(name))) return null;
  const hasSample = names.includes(sampleName);
  // Without the sample, show the welcome even if the user has dismissed it before. The browser remembers the dismissal
  // by URL, and a new cluster may have this URL by now.
  if (hasSample && wasDismissed) return null;
  const dismiss = (): void => {
    localStorage.setItem(dismissedItem, 'yes');
    setDismissed(true);
  };
  return (
    <Card
      class="welcome"
      title="Welcome to pgquorum"
      description={hasSample ? 'The sample is ready to be searched.' : 'The cluster has no data yet.'}
      actions={hasSample && <Button kind="ghost" small icon={X} label="Hide the welcome" onClick={dismiss} />}
    >
      <div class="columns">
        <SampleOffer hasSample={hasSample} onLoaded={() => setDismissed(false)} />
        {mayEmbedSample() && <MeaningOffer />}
        {mayTour(embedded) && <TourOffer isNext={hasSample} />}
      </div>
    </Card>
  );
}

const SampleOffer = ({ hasSample, onLoaded }: { hasSample: boolean; onLoaded: () => void }) => (
  <div class="offer">
    <span class="empty-icon">{hasSample ? <Check /> : <Database />}</span>
    <h3>Sample data</h3>
    <p class="muted">
      320 short documents on eight topics, to browse, filter and search. No model made their embeddings: they
      are computed from the words, so texts that share words are near each other.
    </p>
    <div class="row">
      <Button
        {...(hasSample
          ? { href: href(['collections', sampleName]) }
          : { kind: 'primary', onClick: () => loadSample().then(onLoaded) })}
      >
        {hasSample ? 'Open the sample' : 'Load sample data'}
      </Button>
      {!hasSample && (
        <Button kind="ghost" href={href(['collections'])}>
          Use my own data
        </Button>
      )}
    </div>
  </div>
);

function MeaningOffer() {
  const endpoints = useLoad((options) => client.collections.embedders(options), []).data;
  const withModel = endpoints?.filter(({ model }) => model !== undefined);
  const endpoint = withModel?.find(({ name }) => name === 'local') ?? withModel?.[0];
  return (
    <div class="offer">
      <span class="empty-icon">
        <Sparkles />
      </span>
      <h3>Ask in your own words</h3>
      <p class="muted">
        pgquorum can embed texts itself, and finds them by their meaning.{' '}
        {endpoint
          ? `Let ${endpoint.model} embed the sample, and ask it a question.`
          : 'To try that, start it with a small model of its own, which it downloads once.'}
      </p>
      <div class="row">
        {endpoint && <Button onClick={() => embedSample(endpoint.name)}>Embed the sample</Button>}
        {endpoints && !endpoint && <Command text="npm start -- --local-model" />}
      </div>
    </div>
  );
}

const TourOffer = ({ isNext }: { readonly isNext: boolean }) => (
  <div class="offer">
    <span class="empty-icon">
      <Compass />
    </span>
    <h3>A tour of two minutes</h3>
    <p class="muted">
      Stop a node and see writes go on. Start it and see it catch up. Make a conflict, and restore the write
      that lost. It all really happens, on the embedded nodes.
    </p>
    <div class="row">
      <Button kind={isNext ? 'primary' : 'default'} icon={Play} onClick={beginTour}>
        Take the tour
      </Button>
    </div>
  </div>
);
