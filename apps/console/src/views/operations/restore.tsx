/** The dialog of a restore. It offers the real restore only after a dry run of the very same request. */
import { useState } from 'preact/hooks';
import type { Backup, Job, RestoreRequest } from '#client/index.ts';
import type { RestoreResult } from '#features/backup/restore/restore-job.ts';
import { Field, Select } from '../../parts/controls.tsx';
import { confirm, Dialog } from '../../parts/dialog.tsx';
import { Loaded } from '../../parts/feedback.tsx';
import { timeText } from '../../parts/format.ts';
import { hasEnded, useJob } from '../../parts/job.tsx';
import { client } from '../../state/session.ts';
import { CancelButton, mayCancel, oneOrAll, showJob } from './common.tsx';
import { JobReport } from './reports.tsx';

interface RestoreProps {
  readonly target: string | undefined;
  /** The backup to restore. If undefined, the backup closest to the chosen point in time is used. */
  readonly backup: Backup | undefined;
  readonly backups: readonly Backup[];
  readonly onClose: () => void;
}

const moments = [
  { value: 'time', label: 'A moment' },
  { value: 'snapshot', label: 'The snapshot of the backup' },
  { value: 'newest', label: 'The newest state' },
] as const;

export function Restore({ target, backup, backups, onClose }: RestoreProps) {
  const [moment, setMoment] = useState<(typeof moments)[number]['value']>(backup ? 'snapshot' : 'time');
  const [time, setTime] = useState('');
  const [collection, setCollection] = useState('');
  const [as, setAs] = useState('');
  const request: RestoreRequest = {
    target,
    backup: backup?.id,
    to: { time: { time: withZone(time) }, snapshot: { snapshot: true }, newest: undefined }[moment],
    collections: collection ? [collection] : undefined,
    as: (collection && as) || undefined,
  };
  const [tried, setTried] = useState<{ readonly id: string; readonly request: string }>();
  const id = tried?.request === JSON.stringify(request) ? tried.id : undefined;
  const load = useJob(id);
  const job = load.data;
  const tryIt = async (): Promise<false> => {
    const started = await client.backups.restore({ ...request, dryRun: true });
    setTried({ id: started.job.id, request: JSON.stringify(request) });
    return false;
  };
  const submit =
    job?.state === 'done'
      ? { label: 'Restore', run: () => askToRestore(request, job, onClose) }
      : { label: 'Dry run', run: tryIt, disabled: id !== undefined && !(job && hasEnded(job)) };
  const names = new Set(
    (backup ? [backup] : backups).flatMap((source) => source.collections.map(({ name }) => name)),
  );
  return (
    <Dialog
      wide
      title={backup ? `Restore the backup of ${timeText(backup.at)}` : 'Restore to a moment'}
      description="A dry run first shows what would change."
      onClose={onClose}
      actions={job && mayCancel(job) && <CancelButton job={job} />}
      submit={submit}
    >
      <div class="columns">
        <Select label="Restore to" value={moment} options={moments} onChange={setMoment} />
        <Field
          label="Moment"
          {...timeHelp}
          required
          disabled={moment !== 'time'}
          value={time}
          onChange={setTime}
        />
        <Select
          label="Collection"
          value={collection}
          options={oneOrAll([...names])}
          onChange={setCollection}
        />
        <Field label="Under another name" hint={asHint} disabled={!collection} value={as} onChange={setAs} />
      </div>
      {id !== undefined && <Loaded of={load}>{(shown) => <JobReport job={shown} />}</Loaded>}
    </Dialog>
  );
}

const timeHelp = {
  placeholder: '10 minutes ago',
  hint: 'Or a time such as 2026-12-20 14:05, in your time zone.',
};
const asHint = 'For one collection. The existing one then stays as it is.';

/** The console shows times in the zone of the browser, so a time without a zone is meant in that zone. */
function withZone(text: string): string {
  const local = new Date(text.trim().replace(' ', 'T'));
  const isLocal =
    /^\d{4}-\d\d-\d\d[ T]\d\d:\d\d(:\d\d)?$/.test(text.trim()) && !Number.isNaN(local.getTime());
  return isLocal ? local.toISOString() : text.trim();
}

function askToRestore(request: RestoreRequest, dryRun: Job, onStarted: () => void): false {
  const { backup, reached, complete, collections, warnings } = dryRun.result as RestoreResult;
  const overwritten = collections.filter(({ how }) => how === 'overwritten').map(({ name }) => name);
  // Use the absolute time of the dry run. A relative time such as "10 minutes ago" would mean a later moment by now.
  const to = request.to?.time === undefined ? request.to : { time: (dryRun.arguments as { to: string }).to };
  confirm({
    title: `Restore to ${timeText(reached)}?`,
    text:
      overwritten.length === 0
        ? `This creates ${collections.map(({ name }) => name).join(', ')}. No existing row changes.`
        : `This undoes all writes to ${overwritten.join(', ')} since that moment, on every node.` +
          (complete ? '' : ` It may also undo earlier writes: ${warnings.join('; ')}.`),
    action: complete ? 'Restore now' : 'Restore anyway',
    typed: overwritten.length > 1 ? 'restore' : overwritten[0],
    run: async () => {
      showJob(await client.backups.restore({ ...request, backup, to, allowIncomplete: !complete }));
      onStarted();
    },
  });
  return false;
}
