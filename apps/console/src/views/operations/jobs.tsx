/** The jobs of all nodes. */
import { ListChecks } from 'lucide-preact';
import type { ComponentChildren } from 'preact';
import type { Job, JobQuery, JobState } from '#client/index.ts';
import { Select } from '../../parts/controls.tsx';
import { Empty, Loaded } from '../../parts/feedback.tsx';
import { durationText, labelText } from '../../parts/format.ts';
import { hasEnded, JobBadge, JobProgress } from '../../parts/job.tsx';
import { Ago, Card } from '../../parts/layout.tsx';
import { usePages } from '../../parts/pages.tsx';
import { Table } from '../../parts/table.tsx';
import { href, setQuery, useRoute } from '../../state/route.ts';
import { client } from '../../state/session.ts';
import { CancelButton, mayCancel, OperationsPage, showJob } from './common.tsx';
import { jobSubject, jobTitle } from './reports.tsx';

const states: readonly JobState[] = ['running', 'waiting', 'done', 'failed', 'cancelled'];

export function JobsView() {
  const asked = useRoute().query['state'];
  const state = states.find((candidate) => candidate === asked);
  const { load, footer } = useJobs({ state });
  return (
    <OperationsPage title="Jobs" description="Long work. It runs in the replicators, and survives a restart.">
      <Card flush>
        <div class="bar">
          <Select
            label="State"
            hideLabel
            value={state ?? ''}
            options={[
              { value: '', label: 'All states' },
              ...states.map((value) => ({ value, label: labelText(value) })),
            ]}
            onChange={(chosen) => setQuery({ state: chosen })}
          />
        </div>
        <Loaded of={load}>
          {({ items }) => (
            <JobTable
              label="Jobs"
              jobs={items}
              empty={
                <Empty icon={ListChecks} title={state ? `No job is in the state ${state}` : 'No jobs yet'}>
                  Backups, verifications and changes of nodes or shards appear here, and stay for a week.
                </Empty>
              }
            />
          )}
        </Loaded>
        {footer}
      </Card>
    </OperationsPage>
  );
}

export const useJobs = ({ state, kind }: Pick<JobQuery, 'state' | 'kind'>) =>
  usePages((page, options) => client.jobs.list({ state, kind, ...page }, options), [state, kind], 2000);

export function JobTable({
  label,
  jobs,
  empty,
}: {
  label: string;
  jobs: readonly Job[];
  empty?: ComponentChildren;
}) {
  const { path, query } = useRoute();
  return (
    <Table
      label={label}
      rows={jobs}
      keyOf={({ id }) => id}
      empty={empty}
      onOpen={(job) => showJob({ job })}
      columns={[
        {
          title: 'Job',
          cell: (job) => (
            <>
              <a href={href(path, { ...query, job: job.id })}>{jobTitle(job)}</a>
              <span class="muted job-cell">{jobSubject(job)}</span>
            </>
          ),
        },
        { title: 'State', wide: true, cell: ({ state }) => <JobBadge state={state} /> },
        { title: 'Progress', cell: (job) => <Progress job={job} /> },
        { title: 'Began', wide: true, cell: ({ createdAt }) => <Ago time={createdAt} /> },
        {
          title: 'Actions',
          kind: 'actions',
          wide: true,
          cell: (job) => mayCancel(job) && <CancelButton small job={job} />,
        },
      ]}
    />
  );
}

function Progress({ job }: { readonly job: Job }) {
  const tookMs = Date.parse(job.updatedAt) - Date.parse(job.createdAt);
  if (job.error) return <span class="muted job-cell">{job.error.detail}</span>;
  if (hasEnded(job))
    return (
      <span class="muted">
        {labelText(job.state)} after {durationText(tookMs)}
      </span>
    );
  return <JobProgress label={jobTitle(job)} state={job.state} progress={job.progress} />;
}
