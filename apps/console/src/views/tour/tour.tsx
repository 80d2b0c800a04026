/**
 * The panel of the tour. The console shows it beside every view, and keeps it when the view changes. Outside the tour,
 * the panel lists the embedded nodes that are stopped, so that the user can always start them.
 */
import './tour.css';
import { Check, GitCompareArrows, Play, RotateCcw, CircleStop, X } from 'lucide-preact';
import type { ComponentChildren } from 'preact';
import { useEffect, useRef, useState } from 'preact/hooks';
import type { Conflict, EmbeddedNode } from '#client/index.ts';
import { Button } from '../../parts/controls.tsx';
import { Loaded, Notice } from '../../parts/feedback.tsx';
import { countText, dash, plural } from '../../parts/format.ts';
import { Meter } from '../../parts/job.tsx';
import { Badge, classes, Facts, Stat, Stats } from '../../parts/layout.tsx';
import { useLoad } from '../../state/load.ts';
import { href } from '../../state/route.ts';
import { client } from '../../state/session.ts';
import { useStore } from '../../state/store.ts';
import {
  advance,
  beginTour,
  editedId,
  editedTitles,
  leaveTour,
  makeConflict,
  mayTour,
  steps,
  tour,
  useEmbedded,
  useWrites,
  writesMax,
  writesName,
  type Tour,
} from './progress.ts';
import { sampleName } from './sample.ts';

export function TourPanel() {
  const now = useStore(tour);
  const [isEmbedded, setEmbedded] = useState(true);
  const nodes = useEmbedded(isEmbedded ? 3000 : undefined).data;
  useEffect(() => setEmbedded(nodes?.length !== 0), [nodes?.length]);
  if (nodes === undefined) return null;
  if (now !== null && mayTour(nodes)) return <Steps now={now} nodes={nodes} />;
  const stopped = nodes.filter(({ state }) => state === 'stopped');
  if (stopped.length === 0) return null;
  return (
    <aside class="stopped-nodes stack tight" aria-label="Stopped nodes">
      {stopped.map(({ name }) => (
        <Notice
          key={name}
          tone="warn"
          title={`Node ${name} was stopped`}
          actions={<StartButton name={name} />}
        />
      ))}
    </aside>
  );
}

const StartButton = ({ name, primary }: { readonly name: string; readonly primary?: boolean }) => (
  <Button
    kind={primary ? 'primary' : 'default'}
    small={!primary}
    icon={Play}
    onClick={() => client.embedded.start(name)}
  >
    Start {name}
  </Button>
);

const titles = { outage: 'Stop a node', return: 'Start it again', conflict: 'Make a conflict' };

function Steps({ now, nodes }: { readonly now: Tour; readonly nodes: readonly EmbeddedNode[] }) {
  const stopped = nodes.find(({ state }) => state === 'stopped')?.name;
  const node = stopped ?? now.node ?? nodes.at(-1)!.name;
  useEffect(() => {
    if (stopped !== undefined) advance({ node: stopped });
  }, [stopped]);
  useWrites(now.step === 'outage' || (now.step === 'return' && stopped !== undefined), stopped !== undefined);
  const heading = useRef<HTMLHeadingElement>(null);
  // The button that led to this step was removed, and the focus was lost with it. Move the focus to the heading.
  useEffect(() => {
    if (document.activeElement === document.body) heading.current?.focus();
  }, [now.step, stopped, now.editedAt]);
  const props = { now, node, isStopped: stopped !== undefined };
  const bodies = {
    outage: <Outage {...props} />,
    return: <Return {...props} />,
    conflict: <Conflicting {...props} />,
  };
  const reached = steps.indexOf(now.step);
  return (
    <aside class="tour card" aria-label="Tour">
      <div class="row">
        <h2 class="grow" ref={heading} tabIndex={-1}>
          Tour <span class="muted">· step {reached + 1} of 3</span>
        </h2>
        <Button kind="ghost" small icon={RotateCcw} label="Begin the tour again" onClick={beginTour} />
        <Button kind="ghost" small icon={X} label="Leave the tour" onClick={leaveTour} />
      </div>
      <ol>
        {steps.map((step, at) => (
          <li
            key={step}
            class={classes(at < reached && 'past')}
            aria-current={at === reached ? 'step' : undefined}
          >
            <span class="tour-mark">{at < reached ? <Check /> : at + 1}</span>
            <h3>{titles[step]}</h3>
            {at === reached && <div class="tour-step stack">{bodies[step]}</div>}
          </li>
        ))}
      </ol>
    </aside>
  );
}

interface StepProps {
  readonly now: Tour;
  readonly node: string;
  readonly isStopped: boolean;
}

function Writes({ now: { writes }, node }: StepProps) {
  return (
    <div class="stack tight">
      <Stats>
        <Stat label="Confirmed" value={countText(writes.confirmed)} />
        <Stat label={`Without ${node}`} value={countText(writes.missed)} />
        <Stat label="Failed" value={countText(writes.failed)} tone={writes.failed > 0 ? 'bad' : undefined} />
      </Stats>
      <p class="muted tour-note">
        {writes.confirmed + writes.failed >= writesMax
          ? 'The tour has stopped writing. Begin it again for more.'
          : `The last write was confirmed by ${writes.acks.toSorted().join(' and ') || dash}.`}
      </p>
    </div>
  );
}

const Next = ({ step, children }: { readonly step: Tour['step']; readonly children: ComponentChildren }) => (
  <Button kind="primary" onClick={() => advance({ step })}>
    {children}
  </Button>
);

function Outage(props: StepProps) {
  const { node, isStopped } = props;
  return (
    <>
      <p role="status">
        {isStopped ? (
          <>
            The Postgres of {node} is stopped, and the writes go on: two of three nodes are a majority. The
            Overview shows what the cluster has noticed.
          </>
        ) : (
          <>
            This page now writes rows into <code>{writesName}</code> at QUORUM: two of the three nodes confirm
            each one. See what happens when one of them goes away.
          </>
        )}
      </p>
      <Writes {...props} />
      {isStopped ? (
        <div class="row">
          <Next step="return">Next</Next>
        </div>
      ) : (
        <div class="row">
          <Button kind="primary" icon={CircleStop} onClick={() => client.embedded.stop(node)}>
            Stop {node}
          </Button>
        </div>
      )}
    </>
  );
}

function Return(props: StepProps) {
  const { node, isStopped } = props;
  if (!isStopped) return <CatchingUp {...props} />;
  return (
    <>
      <p>The other nodes keep the changes that {node} misses. When it is back, it reads them by itself.</p>
      <Writes {...props} />
      <div class="row">
        <StartButton name={node} primary />
      </div>
    </>
  );
}

/** Shows how the restarted node catches up. The tour does not write meanwhile, so the backlog reaches zero. */
function CatchingUp({ now, node }: StepProps) {
  const lag = useLoad((options) => client.replication.lag(options), [], { everyMs: 500 });
  return (
    <Loaded of={lag}>
      {({ edges }) => {
        const into = edges.filter(({ to }) => to === node);
        const hasAll = into.every(({ state, changes }) => state === 'active' && changes === 0);
        const missing = into.map(({ from, changes, state }) => [
          `From ${from}`,
          changes === null || state === 'down' ? 'connecting' : `${plural(changes, 'change')} missing`,
        ]);
        return (
          <>
            <p role="status">
              {hasAll
                ? `${node} has caught up. It has the ${plural(now.writes.missed, 'write')} that it missed.`
                : `${node} runs again, and reads what it missed.`}
            </p>
            <Meter label={`${node} catches up`} share={hasAll ? 1 : null} tone={hasAll ? 'good' : 'accent'} />
            <Facts of={Object.fromEntries(missing)} />
            <div class="row">{hasAll && <Next step="conflict">Next</Next>}</div>
          </>
        );
      }}
    </Loaded>
  );
}

function Conflicting({ now: { editedAt }, node, isStopped }: StepProps) {
  const query = { collection: sampleName, key: editedId, kind: 'update-update', limit: 10 } as const;
  const polling = { everyMs: 1000, when: editedAt !== undefined };
  const records = useLoad((options) => client.conflicts.list(query, options), [editedAt], polling);
  const record = records.data?.items.find(({ loser }) => JSON.stringify(loser.row).includes(editedAt!));
  const isOpen = record?.state === 'open';
  return (
    <>
      <p role="status">{conflictText(editedAt === undefined ? null : record)}</p>
      {record && <Writers record={record} />}
      <div class="row">
        {isOpen && (
          <Button kind="primary" href={href(['conflicts', record.id])}>
            Show the conflict
          </Button>
        )}
        {record?.state === 'restored' && (
          <Button kind="primary" onClick={leaveTour}>
            Finish the tour
          </Button>
        )}
        {!isOpen && (
          <Button kind={editedAt ? 'default' : 'primary'} icon={GitCompareArrows} onClick={makeConflict}>
            {editedAt ? 'Make another' : 'Write on two nodes'}
          </Button>
        )}
        {isStopped && <StartButton name={node} />}
      </div>
    </>
  );
}

/** `record` is null if nothing was written yet, and undefined while the conflict has not been recorded yet. */
function conflictText(record: Conflict | null | undefined): string {
  if (record === null)
    return 'Every node takes writes. Let two of them give one document a new title, before either hears of the other.';
  if (record === undefined) return 'Both writes are committed. The nodes now exchange them.';
  if (record.state === 'open')
    return 'All nodes chose the same winner, and kept the loser. Open the conflict, and restore the loser.';
  return record.state === 'restored'
    ? 'The loser is the row again, on every node. No write was lost on this tour.'
    : `The conflict was ${record.state} instead. You can make another.`;
}

function Writers({ record: { loser, winner, state } }: { readonly record: Conflict }) {
  const { first, second } = editedTitles;
  const [lost, won] = JSON.stringify(loser.row).includes(first) ? [first, second] : [second, first];
  const isRestored = state === 'restored';
  return (
    <ul class="tour-writers">
      <li>
        <Badge tone={isRestored ? 'neutral' : 'good'}>{isRestored ? 'Replaced' : 'Won'}</Badge>
        <span>
          {winner.origin} wrote “{won}”
        </span>
      </li>
      <li>
        <Badge tone={isRestored ? 'good' : 'warn'}>{isRestored ? 'Restored' : 'Lost'}</Badge>
        <span>
          {loser.version.origin} wrote “{lost}”
        </span>
      </li>
    </ul>
  );
}
