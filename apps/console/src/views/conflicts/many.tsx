/** Restores or resolves all conflicts that match the filters. */
import { X } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { ConflictQuery } from '#client/index.ts';
import { Button, Select } from '../../parts/controls.tsx';
import { Dialog } from '../../parts/dialog.tsx';
import { Loaded, Notice } from '../../parts/feedback.tsx';
import { countText, plural } from '../../parts/format.ts';
import { Card } from '../../parts/layout.tsx';
import { FollowJob } from '../../parts/job.tsx';
import { toast } from '../../parts/toast.tsx';
import { useLoad } from '../../state/load.ts';
import { href, setQuery } from '../../state/route.ts';
import { client, may } from '../../state/session.ts';

export type Decision = 'Restore' | 'Resolve';

const effects: Readonly<Record<Decision, string>> = {
  Restore:
    'Each row gets its latest loser back, which may be a delete. The rows that are replaced become conflict records.',
  Resolve: 'The rows stay as they are, and all their open conflicts are closed.',
};

/**
 * The dialog that restores or resolves many conflicts. It starts a job, which handles one collection and one conflict
 * state.
 */
export function DecideMany(props: { decision: Decision; filter: ConflictQuery; onClose: () => void }) {
  const { decision, onClose } = props;
  const [filter] = useState({ ...props.filter, state: props.filter.state ?? 'open' });
  const counts = useLoad((options) => client.conflicts.count(filter, options), []);
  const allowed = (counts.data?.items ?? []).filter((item) => may('restoreConflicts', item.collection));
  const totals = [...Map.groupBy(allowed, (item) => item.collection)].map(([collection, items]) => ({
    collection,
    count: items.reduce((sum, { count }) => sum + count, 0),
  }));
  const [name, setName] = useState<string>();
  const chosen = totals.find(({ collection }) => collection === name) ?? totals[0];
  const run = async (): Promise<void> => {
    const selection = { ...filter, collection: chosen!.collection };
    const { job } = await client.conflicts[decision === 'Restore' ? 'restoreMany' : 'resolveMany'](selection);
    if (may('getJob')) setQuery({ job: job.id });
    else toast('The job has started.');
  };
  const label = chosen ? `${decision} ${plural(chosen.count, 'conflict')}` : decision;
  const options = totals.map(({ collection: value, count }) => ({
    value,
    label: `${value} (${countText(count)})`,
  }));
  return (
    <Dialog
      title={`${decision} all that match?`}
      onClose={onClose}
      submit={{ label, run, danger: decision === 'Restore', disabled: chosen === undefined }}
    >
      <Loaded of={counts}>
        {() =>
          chosen === undefined ? (
            <p>No {filter.state} conflict that you may change matches the filters.</p>
          ) : (
            <>
              {totals.length > 1 && (
                <Select label="Collection" value={chosen.collection} options={options} onChange={setName} />
              )}
              <p>
                The filters match <strong>{plural(chosen.count, `${filter.state} conflict`)}</strong> in{' '}
                <strong>{chosen.collection}</strong>. {effects[decision]}
              </p>
              <p class="muted">The job also takes matching conflicts that are found while it runs.</p>
            </>
          )
        }
      </Loaded>
    </Dialog>
  );
}

interface Result {
  readonly refused: number;
  readonly listed: readonly { readonly id: string; readonly reason: string }[];
}

export function DecisionJob({ id }: { readonly id: string }) {
  const [result, setResult] = useState<Result>();
  const hide = (
    <Button kind="ghost" small icon={X} label="Hide the job" onClick={() => setQuery({ job: undefined })} />
  );
  return (
    <Card title="Job" actions={hide}>
      <FollowJob
        id={id}
        label="Deciding conflicts"
        onEnd={(job) => setResult(job.result as Result | undefined)}
      />
      {result !== undefined && result.refused > 0 && (
        <Notice tone="warn" title={`The job could not change ${plural(result.refused, 'row')}`}>
          {result.listed.slice(0, 5).map((refusal) => (
            <p key={refusal.id}>
              <a href={href(['conflicts', refusal.id])}>{refusal.reason}</a>
            </p>
          ))}
        </Notice>
      )}
    </Card>
  );
}
