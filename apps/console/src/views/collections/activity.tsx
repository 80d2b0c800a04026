/** The imports and jobs that this browser tab has started. They continue while the user is on other pages. */
import { X } from 'lucide-preact';
import type { JobProgress as Progress, JobState } from '#client/index.ts';
import { TimeLeft } from '#core/platform/time-left.ts';
import type { FailedRow, FileProgress } from '../../../../../libs/files/import.ts';
import { Button } from '../../parts/controls.tsx';
import { ErrorNotice, Notice } from '../../parts/feedback.tsx';
import { countText, plural } from '../../parts/format.ts';
import { FollowJob, JobBadge, JobProgress } from '../../parts/job.tsx';
import { Card, Scroll } from '../../parts/layout.tsx';
import { toast } from '../../parts/toast.tsx';
import { reloadAll, toError } from '../../state/load.ts';
import { may, session } from '../../state/session.ts';
import { Store, useStore } from '../../state/store.ts';

/** What an import has done so far. */
interface Outcome extends Pick<FileProgress, 'failed' | 'failures'> {
  /** Such as `3 rows`. */
  readonly written: string;
  readonly detail?: string;
  /** What `failed` counts. */
  readonly unit: 'row' | 'file';
}

interface ImportHooks {
  readonly signal: AbortSignal;
  readonly onProgress: (progress: Pick<Progress, 'done' | 'total' | 'unit'>) => void;
  readonly onOutcome: (outcome: Outcome) => void;
}

interface Import {
  readonly state: JobState;
  readonly progress: Progress;
  readonly last?: Outcome;
  readonly error?: Error;
  readonly stop: () => void;
}

interface Work {
  readonly id: string;
  readonly collection: string;
  readonly label: string;
  /** Set for an import that runs in the browser. Otherwise the work is a job, and `id` is the job's id. */
  readonly import?: Import;
}

const works = new Store<readonly Work[]>([]);
let imports = 0;

const dismiss = (id: string): void => works.set(works.value.filter((work) => work.id !== id));

session.subscribe(() => {
  if (session.value.kind === 'signed-in') return;
  for (const work of works.value) work.import?.stop();
  works.set([]);
});

export function follow(collection: string, id: string, label: string): void {
  if (!may('getJob') && !may('getJob', collection)) toast(`${label}: the job ${id} has started.`);
  else works.set([...works.value.filter((work) => work.id !== id), { id, collection, label }]);
}

export async function runImport(
  collection: string,
  label: string,
  start: (hooks: ImportHooks) => Promise<void>,
): Promise<void> {
  const id = `import ${++imports}`;
  const stopped = new AbortController();
  const timeLeft = new TimeLeft();
  let now: Import = {
    state: 'running',
    progress: { done: 0, total: null, unit: 'rows' },
    stop: () => stopped.abort(),
  };
  const update = (change: Partial<Import>): void => {
    now = { ...now, ...change };
    works.set(works.value.map((work) => (work.id === id ? { ...work, import: now } : work)));
  };
  const warn = (event: Event): void => event.preventDefault();
  addEventListener('beforeunload', warn);
  works.set([...works.value, { id, collection, label, import: now }]);
  timeLeft.seconds(0, 1, performance.now());
  const onProgress: ImportHooks['onProgress'] = ({ done, total, unit }) => {
    const secondsLeft = timeLeft.seconds(done, total ?? done, performance.now()) ?? undefined;
    update({
      progress: { done, total, unit, secondsLeft, perSecond: timeLeft.perSecond ?? undefined },
    });
  };
  try {
    await start({ signal: stopped.signal, onProgress, onOutcome: (last) => update({ last }) });
    update({ state: 'done' });
  } catch (cause) {
    update(stopped.signal.aborted ? { state: 'cancelled' } : { state: 'failed', error: toError(cause) });
  }
  removeEventListener('beforeunload', warn);
  reloadAll();
}

export const Activity = ({ collection }: { readonly collection: string }) => (
  <>
    {useStore(works)
      .filter((work) => work.collection === collection)
      .map(({ id, label, import: running }) => (
        <Card key={id} class="activity">
          {running ? <ImportState label={label} of={running} /> : <FollowJob id={id} label={label} />}
          {running?.state === 'running' ? (
            <Button small onClick={running.stop}>
              Stop
            </Button>
          ) : (
            <Button kind="ghost" small icon={X} label={`Hide: ${label}`} onClick={() => dismiss(id)} />
          )}
        </Card>
      ))}
  </>
);

const ImportState = ({ label, of: { state, progress, last, error } }: { label: string; of: Import }) => (
  <div class="stack tight">
    <div class="row spread" role="status">
      <strong>{state === 'done' ? `Imported ${last!.written} from ${label}` : `Importing ${label}`}</strong>
      <JobBadge state={state} />
    </div>
    <JobProgress label="Import" state={state} progress={progress} />
    {last?.detail && <p class="muted">{last.detail}</p>}
    {(state === 'cancelled' || state === 'failed') && <p class="muted">The rows that were written stay.</p>}
    <ErrorNotice error={error} />
    {last && (
      <Failures
        count={last.failed}
        first={last.failures}
        title={`${plural(last.failed, last.unit)} failed`}
      />
    )}
  </div>
);

export const Failures = ({
  title,
  count,
  first,
}: {
  title: string;
  count: number;
  first: readonly FailedRow[];
}) =>
  count === 0 ? null : (
    <Notice tone="warn" title={title}>
      <Scroll label="Failures" class="failures">
        <ul>
          {first.map(({ place, problem }) => (
            <li key={place}>
              {place}: {problem}
            </li>
          ))}
          {count > first.length && <li>and {countText(count - first.length)} more</li>}
        </ul>
      </Scroll>
    </Notice>
  );
