/** What the pages of Operations share: their frame, which can show a job, and lists that come in pages. */
import './operations.css';
import type { ComponentProps } from 'preact';
import { useMemo, useState } from 'preact/hooks';
import type { CallOptions, Collection, Job, StartedJob } from '#client/index.ts';
import { Button } from '../../parts/controls.tsx';
import { confirm, Dialog } from '../../parts/dialog.tsx';
import { Loaded, Notice } from '../../parts/feedback.tsx';
import { hasEnded, useJob } from '../../parts/job.tsx';
import { Page } from '../../parts/layout.tsx';
import { useLoad } from '../../state/load.ts';
import { setQuery, useRoute } from '../../state/route.ts';
import { client, may } from '../../state/session.ts';
import { JobReport, jobSubject, jobTitle } from './reports.tsx';

/** Shows the job in a dialog. Its id is in the address, so the dialog survives a reload. */
export const showJob = ({ job }: StartedJob): void => setQuery({ job: job.id });

export function OperationsPage({ children, ...page }: ComponentProps<typeof Page>) {
  const id = useRoute().query['job'];
  return (
    <Page {...page}>
      {children}
      {id && <JobDialog key={id} id={id} />}
    </Page>
  );
}

function JobDialog({ id }: { readonly id: string }) {
  const load = useJob(id);
  const job = load.data;
  return (
    <Dialog
      wide
      title={job ? jobTitle(job) : 'Job'}
      description={job && jobSubject(job)}
      onClose={() => setQuery({ job: undefined })}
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

interface ListPage {
  readonly nextCursor?: string;
  readonly unreachable?: readonly string[];
}

/** Polls one page of a list. `footer` has the buttons that turn pages. Other inputs lead to the first page. */
export function usePages<T extends ListPage>(
  list: (page: { limit: number; cursor: string | undefined }, options: CallOptions) => Promise<T>,
  inputs: readonly unknown[],
  everyMs: number,
) {
  const subject = useMemo(() => ({}), [...inputs]);
  const [turned, setTurned] = useState({ subject, cursors: [] as readonly string[] });
  const cursors = turned.subject === subject ? turned.cursors : [];
  const cursor = cursors.at(-1);
  const load = useLoad((options) => list({ limit: 25, cursor }, options), [subject, cursor], { everyMs });
  const { nextCursor, unreachable = [] } = load.data ?? {};
  const turnTo = (others: readonly string[]) => () => setTurned({ subject, cursors: others });
  const footer = (
    <>
      {unreachable.length > 0 && (
        <Notice tone="warn">This list lacks the entries of {unreachable.join(', ')}: no answer.</Notice>
      )}
      {(cursor ?? nextCursor) !== undefined && (
        <div class="bar">
          <span class="grow muted">Page {cursors.length + 1}</span>
          <Button small disabled={cursor === undefined} onClick={turnTo(cursors.slice(0, -1))}>
            Previous
          </Button>
          <Button small disabled={nextCursor === undefined} onClick={turnTo([...cursors, nextCursor!])}>
            Next
          </Button>
        </div>
      )}
    </>
  );
  return { load, footer };
}
