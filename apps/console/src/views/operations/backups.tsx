/** The backups in the backup target, their schedule, and the time span that the archive of changes covers. */
import { Archive, History } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { Backup, BackupSchedule, BackupScheduleStatus } from '#client/index.ts';
import { Button, Checkbox, Field, Select } from '../../parts/controls.tsx';
import { confirm, Dialog } from '../../parts/dialog.tsx';
import { Empty, Loaded, Notice } from '../../parts/feedback.tsx';
import { bytesText, countText, dash, durationText, plural, timeText } from '../../parts/format.ts';
import { Ago, Badge, Card, Facts } from '../../parts/layout.tsx';
import { usePages } from '../../parts/pages.tsx';
import { Table } from '../../parts/table.tsx';
import { useLoad } from '../../state/load.ts';
import { href } from '../../state/route.ts';
import { client, may } from '../../state/session.ts';
import { oneOrAll, OperationsPage, showJob, useCollections } from './common.tsx';
import { Restore } from './restore.tsx';

type Asked = { readonly kind: 'make' } | { readonly kind: 'verify' | 'restore'; readonly backup?: Backup };

export function BackupsView() {
  const status = useLoad((options) => client.backups.schedule(options), [], {
    everyMs: 5000,
    when: may('getBackupSchedule'),
  });
  // If the schedule has a backup target of its own, list the backups of that target.
  const target = status.data?.schedule?.target;
  const { load, footer } = usePages(
    (page, options) => client.backups.list({ target, ...page }, options),
    [target],
    15_000,
  );
  const [asked, ask] = useState<Asked>();
  const shared = { target, onClose: () => ask(undefined) };
  const backups = load.data?.items ?? [];
  const damaged = load.data?.damaged.join(', ');
  const actions = (
    <>
      {may('restoreBackup') && (
        <Button icon={History} disabled={backups.length === 0} onClick={() => ask({ kind: 'restore' })}>
          Restore to a moment
        </Button>
      )}
      {may('createBackup') && (
        <Button kind="primary" icon={Archive} onClick={() => ask({ kind: 'make' })}>
          Back up now
        </Button>
      )}
    </>
  );
  return (
    <OperationsPage title="Backups" description="Made while everybody goes on writing." actions={actions}>
      {may('getBackupSchedule') && (
        <div class="columns">
          <Card title="Schedule" actions={status.data && <ScheduleButtons schedule={status.data.schedule} />}>
            <Loaded of={status}>{(now) => <Schedule status={now} />}</Loaded>
          </Card>
          <ArchiveReach isScheduled={target !== undefined} />
        </div>
      )}
      <Card
        flush
        title="Stored backups"
        description={load.data && <code class="job-cell">{load.data.target}</code>}
      >
        <Loaded of={load}>{({ items }) => <Backups backups={items} onAsk={ask} />}</Loaded>
        {damaged && <Notice tone="bad">These backups cannot be read: {damaged}</Notice>}
        {footer}
      </Card>
      {asked?.kind === 'make' && <Make {...shared} />}
      {asked?.kind === 'verify' && <Verify {...shared} backup={asked.backup!} />}
      {asked?.kind === 'restore' && <Restore {...shared} backup={asked.backup} backups={backups} />}
    </OperationsPage>
  );
}

function Backups({ backups, onAsk }: { backups: readonly Backup[]; onAsk: (asked: Asked) => void }) {
  const actions = (backup: Backup) => (
    <div class="row">
      {may('verifyBackup') && (
        <Button small label={`Verify ${backup.id}`} onClick={() => onAsk({ kind: 'verify', backup })}>
          Verify
        </Button>
      )}
      {may('restoreBackup') && (
        <Button small label={`Restore ${backup.id}`} onClick={() => onAsk({ kind: 'restore', backup })}>
          Restore
        </Button>
      )}
    </div>
  );
  const kind = ({ scheduled, archive, base, warnings }: Backup) => (
    <div class="row">
      <Badge>{scheduled ? 'Scheduled' : 'By hand'}</Badge>
      {base !== undefined && <Badge>Incremental</Badge>}
      {archive && <Badge tone="accent">With archive</Badge>}
      {warnings.map((warning) => (
        <span key={warning} class="warn">
          {warning}
        </span>
      ))}
    </div>
  );
  const names = ({ collections }: Backup): string =>
    collections.length > 3
      ? plural(collections.length, 'collection')
      : collections.map(({ name }) => name).join(', ');
  const rows = ({ collections }: Backup): string =>
    countText(collections.reduce((sum, collection) => sum + collection.rows, 0));
  return (
    <Table
      label="Backups"
      rows={backups}
      keyOf={({ id }) => id}
      empty={
        <Empty icon={Archive} title="No backups yet">
          Replication copies mistakes too. Only a backup brings back what was deleted.
        </Empty>
      }
      columns={[
        { title: 'Snapshot', cell: ({ at }) => <strong>{timeText(at)}</strong> },
        { title: 'Collections', wide: true, cell: names },
        { title: 'Kind', wide: true, cell: kind },
        { title: 'Rows', kind: 'number', wide: true, cell: rows },
        { title: 'Size', kind: 'number', wide: true, cell: ({ bytes }) => bytesText(bytes) },
        { title: 'Actions', kind: 'actions', cell: actions },
      ]}
    />
  );
}

const checks = { off: 'Not verified', files: 'The files are checked', restore: 'Restored on trial' };

function Schedule({
  status: { schedule, nextAt, running, last, failure },
}: {
  status: BackupScheduleStatus;
}) {
  if (schedule === undefined)
    return <p class="muted">No schedule is set, so backups are made only by hand.</p>;
  const { count, ageMs } = schedule.keep;
  const kept = [
    count && `the last ${plural(count, 'backup')}`,
    ageMs && `every moment of ${durationText(ageMs)}`,
  ];
  return (
    <>
      {failure && (
        <Notice tone="bad" title={`The last ${failure.step === 'verify' ? 'verification' : 'backup'} failed`}>
          {failure.detail}
        </Notice>
      )}
      <Facts
        of={{
          Every: durationText(schedule.everyMs),
          Keeps: kept.filter(Boolean).join(', and '),
          'Each backup': checks[schedule.verify],
          Last: <Ago time={last?.finishedAt} />,
          Next: running ? (
            <a href={href(['backups'], { job: running.jobId })}>Running now</a>
          ) : (
            <Ago time={nextAt} />
          ),
        }}
      />
    </>
  );
}

function ArchiveReach({ isScheduled }: { readonly isScheduled: boolean }) {
  const load = useLoad((options) => client.cluster.health(options), [], { everyMs: 5000 });
  const without = isScheduled
    ? 'The archive begins with the first scheduled backup.'
    : 'A schedule also archives every change, so that you can restore to any moment. Without one, you can restore ' +
      'only to the snapshot of a backup.';
  return (
    <Card title="Archive of changes">
      <Loaded of={load}>
        {({ archive }) =>
          archive === undefined ? (
            <p class="muted">{without}</p>
          ) : (
            <Facts
              of={{
                'Restores up to': <strong>{timeText(archive.reachedAt)}</strong>,
                'Complete up to':
                  archive.completeAt === undefined ? 'not known' : timeText(archive.completeAt),
                'Behind by': durationText(archive.completeLagMs ?? archive.lagMs),
                'Follows the backup': <code>{archive.backup || dash}</code>,
              }}
            />
          )
        }
      </Loaded>
    </Card>
  );
}

function ScheduleButtons({ schedule }: { readonly schedule: BackupSchedule | undefined }) {
  const [isOpen, setOpen] = useState(false);
  if (!may('setBackupSchedule')) return null;
  const end = (): void =>
    confirm({
      title: 'End the schedule?',
      text: 'The archive ends too, so later moments cannot be restored. The stored backups stay.',
      action: 'End the schedule',
      danger: true,
      run: () => client.backups.deleteSchedule(),
    });
  return (
    <>
      {schedule && (
        <Button small kind="ghost" onClick={end}>
          End schedule
        </Button>
      )}
      <Button small onClick={() => setOpen(true)}>
        {schedule ? 'Change schedule' : 'Set a schedule'}
      </Button>
      {isOpen && <ScheduleForm schedule={schedule} onClose={() => setOpen(false)} />}
    </>
  );
}

const hourMs = 3_600_000;
const dayMs = 24 * hourMs;

function ScheduleForm({ schedule, onClose }: { schedule: BackupSchedule | undefined; onClose: () => void }) {
  const { everyMs = dayMs, keep = { count: 7 } } = schedule ?? {};
  const [hours, setHours] = useState(String(everyMs / hourMs));
  const [count, setCount] = useState(String(keep.count ?? ''));
  const [days, setDays] = useState(keep.ageMs === undefined ? '' : String(keep.ageMs / dayMs));
  const [verify, setVerify] = useState(schedule?.verify ?? 'files');
  const [target, setTarget] = useState(schedule?.target ?? '');
  const times = (text: string, unit: number) => (text === '' ? undefined : Math.round(Number(text) * unit));
  const run = () =>
    client.backups.setSchedule({
      everyMs: times(hours, hourMs)!,
      keep: { count: times(count, 1), ageMs: times(days, dayMs) },
      verify,
      target: target || undefined,
    });
  const options = (['off', 'files', 'restore'] as const).map((value) => ({ value, label: checks[value] }));
  return (
    <Dialog
      title="Schedule of backups"
      description="Scheduled backups that neither limit keeps are deleted."
      onClose={onClose}
      submit={{ label: 'Save', run }}
    >
      <Field type="number" label="Hours between backups" required value={hours} onChange={setHours} />
      <div class="columns fields">
        <Field type="number" label="Backups to keep" value={count} onChange={setCount} />
        <Field type="number" label="Days to keep" value={days} onChange={setDays} />
      </div>
      <Select label="Each backup" value={verify} options={options} onChange={setVerify} />
      <Field label="Target" mono placeholder="PGQUORUM_BACKUP_TARGET" value={target} onChange={setTarget} />
    </Dialog>
  );
}

interface InTarget {
  readonly target: string | undefined;
  readonly onClose: () => void;
}

function Make({ target, onClose }: InTarget) {
  const names = useCollections().map(({ name }) => name);
  const [name, setName] = useState('');
  const run = () => client.backups.create({ target, collections: name ? [name] : undefined }).then(showJob);
  return (
    <Dialog title="Make a backup" onClose={onClose} submit={{ label: 'Back up', run }}>
      <Select label="Collection" value={name} options={oneOrAll(names)} onChange={setName} />
    </Dialog>
  );
}

function Verify({ target, backup, onClose }: InTarget & { readonly backup: Backup }) {
  const [restore, setRestore] = useState(false);
  const run = () => client.backups.verify(backup.id, { target, restore }).then(showJob);
  return (
    <Dialog
      title={`Verify the backup of ${timeText(backup.at)}`}
      description="Reads every file of the backup and of its archive, and compares the checksums."
      onClose={onClose}
      submit={{ label: 'Verify the backup', run }}
    >
      <Checkbox
        label="Also restore it on trial"
        hint="Into a throw-away Postgres. The cluster is not touched."
        checked={restore}
        onChange={setRestore}
      />
    </Dialog>
  );
}
