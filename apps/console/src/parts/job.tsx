/** Progress bars for jobs and other long work. */
import { useEffect, useState } from 'preact/hooks';
import type { Job, JobProgress as Progress, JobState } from '#client/index.ts';
import { reloadAll, useLoad, type Load } from '../state/load.ts';
import { client } from '../state/session.ts';
import { Loaded, Notice } from './feedback.tsx';
import { bytesText, countText, durationText, labelText } from './format.ts';
import { Badge, classes, type Tone } from './layout.tsx';

const tones: Readonly<Record<JobState, Tone>> = {
  waiting: 'neutral',
  running: 'accent',
  done: 'good',
  failed: 'bad',
  cancelled: 'neutral',
};

export const hasEnded = ({ state }: Pick<Job, 'state'>): boolean =>
  state !== 'waiting' && state !== 'running';

export const JobBadge = ({ state }: Pick<Job, 'state'>) => (
  <Badge dot tone={tones[state]}>
    {labelText(state)}
  </Badge>
);

/** A progress bar. `share` is from 0 to 1, or null if the progress is unknown. */
export const Meter = ({ label, share, tone }: { label: string; share: number | null; tone?: Tone }) => (
  <div
    class={classes('meter', tone, share === null && 'unknown')}
    role="progressbar"
    aria-label={label}
    aria-valuenow={share === null ? undefined : Math.round(100 * Math.min(1, share))}
  >
    <span style={{ width: `${100 * Math.min(1, share ?? 0.3)}%` }} />
  </div>
);

/** A bar with the amount done, the rate and the time left. Also used for work that the browser does itself. */
export function JobProgress({
  label,
  state,
  progress,
}: {
  label: string;
  state: JobState;
  progress: Progress;
}) {
  const { done, total, unit, perSecond, secondsLeft } = progress;
  const number = unit === 'bytes' ? bytesText : countText;
  const unitText = unit === 'bytes' ? '' : ` ${unit}`;
  const isRunning = state === 'running';
  const share = state === 'done' ? 1 : total ? done / total : isRunning ? null : 0;
  return (
    <div class="progress">
      <Meter label={label} share={share} tone={tones[state]} />
      <span>
        {number(done)}
        {total !== null && ` of ${number(total)}`}
        {unitText}
        {isRunning && perSecond !== undefined && ` · ${number(perSecond)}/s`}
      </span>
      {isRunning && secondsLeft !== undefined && (
        <span>{durationText(Math.max(1, secondsLeft) * 1000)} left</span>
      )}
    </div>
  );
}

/** Polls a job until it ends. Then calls `onEnd`, and reloads all data that is shown. */
export function useJob(id: string | undefined, onEnd?: (job: Job) => void): Load<Job> {
  const [endedId, setEndedId] = useState<string>();
  const polling = { everyMs: endedId === id ? undefined : 700, when: id !== undefined };
  const job = useLoad((options) => client.jobs.get(id!, options), [id], polling);
  const ended = job.data && hasEnded(job.data) ? job.data : undefined;
  useEffect(() => {
    if (ended === undefined) return;
    setEndedId(ended.id);
    onEnd?.(ended);
    reloadAll();
  }, [ended?.id]);
  return job;
}

/** Shows the progress of a job that an action has started. */
export function FollowJob({ id, label, onEnd }: { id: string; label: string; onEnd?: (job: Job) => void }) {
  return (
    <Loaded of={useJob(id, onEnd)} lines={2}>
      {({ state, progress, error }) => (
        <div class="stack tight">
          <div class="row spread" role="status">
            <strong>{label}</strong>
            <JobBadge state={state} />
          </div>
          <JobProgress label={label} state={state} progress={progress} />
          {error && <Notice tone={state === 'failed' ? 'bad' : 'warn'}>{error.detail}</Notice>}
        </div>
      )}
    </Loaded>
  );
}
