/** The common layout of the Operations pages. It can show a job in a dialog. */
import './operations.css';
import type { ComponentProps } from 'preact';
import type { Collection, Job, StartedJob } from '#client/index.ts';
import { Button } from '../../parts/controls.tsx';
import { confirm, Dialog } from '../../parts/dialog.tsx';
import { Loaded } from '../../parts/feedback.tsx';
import { hasEnded, useJob } from '../../parts/job.tsx';
import { Page } from '../../parts/layout.tsx';
import { useLoad } from '../../state/load.ts';
import { setQuery, useRoute } from '../../state/route.ts';
import { client, may } from '../../state/session.ts';
import { JobReport, jobSubject, jobTitle } from './reports.tsx';

/** Shows the job in a dialog. The job id is stored in the URL, so the dialog survives a reload. */
export const showJob = ({ job }: StartedJob): void => setQuery({ job: job.id });

export function OperationsPage({ children, ...page }: ComponentProps<typeof Page>) {
  const id = useRoute().query['job'];
  return (
    <Page {...page}>
      {children}
      {id && <JobDialog key={id} id={id} onClose={() => setQuery({ job: undefined })} />}
    </Page>
  );
}

function JobDialog({ id, onClose }: { readonly id: string; readonly onClose: () => void }) {
  const load = useJob(id);
  const job = load.data;
  return (
    <Dialog
      wide
      title={job ? jobTitle(job) : 'Job'}
      description={job && jobSubject(job)}
      onClose={onClose}
      actions={job && mayCancel(job) && <CancelButton job={job} />}
    >
      <Loaded of={load}>{(shown) => <JobReport job={shown} />}</Loaded>
    </Dialog>
  );
}

export const mayCancel = (job: Job): boolean => !hasEnded(job) && !job.cancelRequested && may('cancelJob');

export function CancelButton({ job, small }: { readonly job: Job; readonly small?: boolean }) {
  const ask = (): void =>
    confirm({
      title: `Cancel the job “${jobTitle(job)}”?`,
      text: 'It ends within seconds. A job that moves shards or changes the nodes first undoes what is half done.',
      action: 'Cancel the job',
      danger: true,
      run: () => client.jobs.cancel(job.id),
    });
  return (
    <Button small={small} onClick={ask}>
      Cancel job
    </Button>
  );
}

export const useCollections = (): readonly Collection[] =>
  useLoad((options) => client.collections.list(options), [], { when: may('listCollections') }).data ?? [];

/** The choices of a field that names one collection or all. */
export const oneOrAll = (names: readonly string[]) => [{ value: '', label: 'All collections' }, ...names];
