/** Describes jobs to the user: the title, subject, progress and result of each job. */
import type { ComponentChildren } from 'preact';
import type { Backup, Job } from '#client/index.ts';
import { idsText } from '#features/backup/format/ids-text.ts';
import type { BackupVerified } from '#features/backup/verify/verify-job.ts';
import type { RestoreResult } from '#features/backup/restore/restore-job.ts';
import type { PreflightReport } from '#core/membership/index.ts';
import type { Difference, Report, ReportedView } from '#core/replication/index.ts';
import { Command, Json } from '../../parts/code.tsx';
import { Notice } from '../../parts/feedback.tsx';
import { bytesText, countText, labelText, plural, timeText } from '../../parts/format.ts';
import { hasEnded, JobBadge, JobProgress } from '../../parts/job.tsx';
import { Ago, Badge, Facts, Scroll, Stat, Stats } from '../../parts/layout.tsx';
import { Table } from '../../parts/table.tsx';

const titles: Readonly<Record<string, string>> = {
  'add-replica': 'Add a node',
  'remove-replica': 'Remove a node',
  promote: 'Promote a learner',
  resize: 'Add or remove nodes',
  'change-factor': 'Change the replicas',
  sync: 'Sync a node',
  preflight: 'Check the databases',
  verify: 'Verification',
  'move-shard': 'Move a shard',
  'verify-backup': 'Verify a backup',
  index: 'Build indexes',
  reembed: 'Move to another model',
};

const argumentsOf = (job: Job) => (job.arguments ?? {}) as Readonly<Record<string, unknown>>;

const kindText = (job: Job): string =>
  argumentsOf(job)['staysAs'] === 'learner' ? 'Demote a node' : (titles[job.kind] ?? labelText(job.kind));

export const jobTitle = (job: Job): string =>
  `${kindText(job)}${argumentsOf(job)['dryRun'] === true ? ' (dry run)' : ''}`;

/** What a job works on, such as its node or collection, taken from its arguments. */
export function jobSubject(job: Job): string {
  const { node, name, collection, collections, backup, shard, from, to, as, deep, repair } = argumentsOf(job);
  const parts = [
    node ?? name ?? collection ?? (Array.isArray(collections) ? collections.join(', ') : backup),
    job.kind === 'verify' && collection == null && 'all collections',
    typeof shard === 'number' && `shard ${shard} from ${String(from)} to ${String(to)}`,
    typeof as === 'string' && `as ${as}`,
    deep === true && 'deep',
    typeof repair === 'string' && repair !== 'none' && `repair: ${repair}`,
  ];
  return parts.filter((part) => typeof part === 'string').join(' · ');
}

export function JobReport({ job }: { readonly job: Job }) {
  const { state, progress, error, result, cancelRequested } = job;
  const Result = results[job.kind] ?? Plain;
  return (
    <div class="stack">
      <div class="stack tight">
        <div class="row spread">
          <span role="status">
            <JobBadge state={state} /> {cancelRequested && !hasEnded(job) && 'Cancelling'}
          </span>
          <span class="muted">
            Began <Ago time={job.createdAt} />
          </span>
        </div>
        {!hasEnded(job) && <JobProgress label={jobTitle(job)} state={state} progress={progress} />}
      </div>
      {error && <JobError error={error} hasFailed={state === 'failed'} />}
      {result != null && <Result of={result as never} />}
    </div>
  );
}

function JobError({ error, hasFailed }: { error: NonNullable<Job['error']>; hasFailed: boolean }) {
  if (error.code !== 'preflight_failed')
    return (
      <Notice tone={hasFailed ? 'bad' : 'warn'} title={hasFailed ? labelText(error.code) : 'The job waits'}>
        {error.detail}
      </Notice>
    );
  return (
    <Notice tone="bad" role="alert" title="The database is not ready to join. Nothing was changed.">
      <ul class="entries" aria-label="Findings">
        {error.detail.split('; and ').map((finding) => (
          <li key={finding}>{finding}</li>
        ))}
      </ul>
    </Notice>
  );
}

const Warnings = ({ of }: { readonly of: readonly string[] }) => (
  <>
    {of.map((text) => (
      <Notice key={text} tone="warn">
        {text}
      </Notice>
    ))}
  </>
);

const severities = { error: 'bad', warning: 'warn', advice: 'neutral' } as const;
const remedies = {
  superuser: 'Run this as a superuser',
  administrator: 'Run this as the administrator of the server',
  owner: 'Run this as the owner of the database',
  role: 'Run this as the role of pgquorum',
  manager: 'Set this in the configuration of Patroni or CloudNativePG',
};

const Findings = ({ of: { ok, nodes, findings } }: { readonly of: PreflightReport }) => (
  <>
    <Notice
      tone={ok ? 'good' : 'bad'}
      title={
        ok ? 'The databases have what replication needs.' : 'Some databases lack what replication needs.'
      }
    >
      {plural(nodes.length, 'database')}, {plural(findings.length, 'finding')}.
    </Notice>
    <ul class="entries" aria-label="Findings">
      {findings.map(({ node, severity, seen, why, fix }, at) => (
        <li key={at}>
          <div class="stack tight grow">
            <p>
              <Badge tone={severities[severity]}>{labelText(severity)}</Badge> <strong>{node}</strong>: {seen}
            </p>
            <p class="muted">
              {why}.{fix && ` ${remedies[fix.as]}${fix.restart ? ', then restart the server' : ''}:`}
            </p>
            {fix && <Command plain text={fix.statements.map((statement) => `${statement};`).join('\n')} />}
          </div>
        </li>
      ))}
      {nodes.map(
        ({ name, manager }) =>
          manager?.configuration && (
            <li key={name}>
              <div class="stack tight grow">
                <p>
                  {manager.name} manages <strong>{name}</strong>. {manager.apply}:
                </p>
                <Command plain text={manager.configuration} />
              </div>
            </li>
          ),
      )}
    </ul>
  </>
);

const kinds: Readonly<Record<Difference['kind'], string>> = {
  missing: 'Some nodes do not know the row',
  version: 'The versions differ',
  conflicts: 'The open conflicts differ',
  'unversioned-row': 'Written with triggers disabled',
  row: 'Same version, different values',
  'missing-row': 'Removed with triggers disabled',
  'unexpected-row': 'Added with triggers disabled',
};
const outcomes = {
  found: ['warn', 'Not repaired'],
  repaired: ['good', 'Repaired'],
  refused: ['bad', 'Refused'],
  left: ['warn', 'Needs a preferred node'],
} as const;

const viewText = ({ version, deleted, row, rowDigest }: ReportedView): string =>
  [version ?? 'no version', deleted ? 'deleted' : !row && 'no row', rowDigest && `#${rowDigest.slice(0, 6)}`]
    .filter(Boolean)
    .join(', ');

function verdictOf({ differences, byOutcome, inFlight, unreachable }: Report) {
  const left = differences - byOutcome.repaired;
  if (left > 0) return { tone: 'warn', title: `The nodes differ in ${plural(left, 'row')}.` } as const;
  if (differences > 0) return { tone: 'good', title: 'All differences were repaired.' } as const;
  return inFlight + unreachable.length > 0
    ? ({ tone: 'neutral', title: 'No difference was found, but not everything could be compared.' } as const)
    : ({ tone: 'good', title: 'The nodes agree.' } as const);
}

const Verified = ({ of }: { readonly of: Report }) => (
  <>
    <Notice {...verdictOf(of)} />
    <Stats>
      <Stat label="Keys compared" value={countText(of.keys)} hint={`in ${plural(of.shards, 'shard')}`} />
      <Stat label="Differences" value={countText(of.differences)} />
      <Stat label="Repaired" value={countText(of.byOutcome.repaired)} />
      <Stat label="Undecided" value={countText(of.inFlight)} hint="written during the comparison" />
    </Stats>
    <Warnings
      of={[
        ...of.unreachable.map((node) => `Node ${node} could not be asked.`),
        ...of.behind.map((edge) => `The changes of ${edge} did not arrive in time.`),
        ...(of.truncated ? [`Only the first ${plural(of.listed.length, 'difference')} are listed.`] : []),
      ]}
    />
    {of.listed.length > 0 && <Differences listed={of.listed} />}
  </>
);

const Differences = ({ listed }: { readonly listed: readonly Difference[] }) => (
  <Scroll label="Listed differences" class="card bounded">
    <Table
      label="Differences"
      rows={listed}
      keyOf={({ collection, key }) => `${collection} ${key}`}
      columns={[
        { title: 'Collection', cell: ({ collection }) => collection },
        { title: 'Key', cell: ({ key }) => <code>{key}</code> },
        { title: 'Difference', cell: ({ kind }) => kinds[kind] },
        {
          title: 'On each node',
          wide: true,
          cell: ({ nodes }) =>
            Object.entries(nodes).map(([node, view]) => (
              <div key={node} class="mono">{`${node}: ${viewText(view)}`}</div>
            )),
        },
        {
          title: 'Outcome',
          cell: ({ outcome, reason }) => (
            <>
              <Badge tone={outcomes[outcome][0]}>{outcomes[outcome][1]}</Badge>
              {reason && <p class="muted">{reason}</p>}
            </>
          ),
        },
      ]}
    />
  </Scroll>
);

const Completed = ({ ids }: { readonly ids: readonly string[] }) =>
  ids.length === 0 ? null : (
    <Notice
      tone="accent"
      title={`The restore completes ${plural(ids.length, 'transaction')} of that moment.`}
    >
      <code>{idsText(ids)}</code>
    </Notice>
  );

const Restored = ({
  of: { dryRun, reached, complete, backup, collections, completedTransactions, warnings },
}: {
  of: RestoreResult;
}) => (
  <>
    <Notice
      tone={complete ? (dryRun ? 'accent' : 'good') : 'warn'}
      title={`${dryRun ? 'Nothing was changed. A restore would reach' : 'Restored to'} ${timeText(reached)}.`}
    >
      From the backup <code>{backup}</code>
      {!complete && '. Earlier writes may be missing, as the warnings say.'}
    </Notice>
    <div class="card">
      <Table
        label="Restored collections"
        rows={collections}
        keyOf={({ name }) => name}
        columns={[
          { title: 'Collection', cell: ({ name }) => <strong>{name}</strong> },
          {
            title: 'How',
            cell: ({ how }) => <Badge tone={how === 'created' ? 'neutral' : 'warn'}>{how}</Badge>,
          },
          ...(['rows', 'inserted', 'updated', 'deleted'] as const).map((count) => ({
            title: labelText(count),
            kind: 'number' as const,
            cell: (collection: RestoreResult['collections'][number]) => countText(collection[count]),
          })),
        ]}
      />
    </div>
    <Completed ids={completedTransactions} />
    <Warnings of={warnings} />
  </>
);

const rowsText = (collections: Backup['collections']): string =>
  collections.map(({ name, rows }) => `${name} (${plural(rows, 'row')})`).join(', ');

const BackedUp = ({ of }: { readonly of: Backup }) => (
  <>
    <Facts
      of={{
        Backup: <code>{of.id}</code>,
        Snapshot: timeText(of.at),
        Size: bytesText(of.bytes),
        Collections: rowsText(of.collections),
      }}
    />
    <Warnings of={of.warnings} />
  </>
);

const BackupChecked = ({
  of: { files, bytes, archivedUntil, restored, completedTransactions, warnings },
}: {
  readonly of: BackupVerified;
}) => (
  <>
    <Notice tone="good" title="The backup is whole." />
    <Facts
      of={{
        Checked: `${plural(files, 'file')}, ${bytesText(bytes)}`,
        'Archive reaches': archivedUntil === null ? undefined : timeText(archivedUntil),
        'Restored on trial': restored === null ? undefined : rowsText(restored),
      }}
    />
    <Completed ids={completedTransactions} />
    <Warnings of={warnings} />
  </>
);

const Rebalanced = ({ of }: { readonly of: Record<'moved' | 'bytes' | 'preferred' | 'skipped', number> }) => (
  <Stats>
    <Stat label="Shards moved" value={countText(of.moved)} hint={bytesText(of.bytes)} />
    <Stat label="New primaries" value={countText(of.preferred)} />
    <Stat label="Steps skipped" value={countText(of.skipped)} />
  </Stats>
);

const Plain = ({ of }: { readonly of: unknown }) => <Json label="Result" value={of} />;

/** The component that shows a job's result, by the kind of the job. Other kinds are shown as JSON. */
const results: Readonly<Record<string, (props: { readonly of: never }) => ComponentChildren>> = {
  preflight: Findings,
  verify: Verified,
  restore: Restored,
  backup: BackedUp,
  'verify-backup': BackupChecked,
  rebalance: Rebalanced,
};
