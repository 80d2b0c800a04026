/** The dialogs that attach and detach a table. The attach dialog shows a preview first. */
import { useState } from 'preact/hooks';
import { PgquorumError, type AttachPreview } from '#client/index.ts';
import { Checkbox, Field, Select } from '../../parts/controls.tsx';
import { Dialog } from '../../parts/dialog.tsx';
import { Notice } from '../../parts/feedback.tsx';
import { countText, plural } from '../../parts/format.ts';
import { Card } from '../../parts/layout.tsx';
import { Table } from '../../parts/table.tsx';
import { toast } from '../../parts/toast.tsx';
import { navigate } from '../../state/route.ts';
import { client } from '../../state/session.ts';
import { follow } from './activity.tsx';
import { useForm, type Form } from './form.ts';
import { nameFor } from './values.ts';

interface Refusal {
  /** Missing if the API key lacks topology:read. */
  readonly node?: string | null;
  readonly reason: string;
  readonly wayOut: string;
}

type Outcome = AttachPreview | { readonly refusals: readonly Refusal[] };

const blank = {
  table: '',
  name: '',
  embedding: '',
  metadata: '',
  updatedAt: '',
  tenant: '',
  triggers: '',
  uniqueConstraints: false,
  sequences: false,
};

/** A long deadline, because the gateway reads all rows to compare the nodes. */
const patiently = { deadlineMs: 600_000 };

function requestOf({
  table,
  embedding,
  metadata,
  updatedAt,
  tenant,
  triggers,
  uniqueConstraints,
  sequences,
}: typeof blank) {
  return {
    table: table.includes('.') ? table : `public.${table}`,
    embedding: embedding || undefined,
    metadata: metadata || undefined,
    updatedAtColumn: updatedAt || undefined,
    tenant: tenant === '' ? undefined : { column: tenant },
    allow: { uniqueConstraints, sequences, triggers: triggers.match(/[^\s,]+/g) ?? [] },
  };
}

/** Returns the reasons of a refusal, and throws other errors. */
function refused(cause: unknown): Outcome {
  if (!(cause instanceof PgquorumError) || !Array.isArray(cause.body['refusals'])) throw cause;
  return { refusals: cause.body['refusals'] as Refusal[] };
}

export function AttachDialog({ onClose }: { readonly onClose: () => void }) {
  const form = useForm(blank);
  const [last, setLast] = useState<{ readonly of: object; readonly outcome: Outcome }>();
  const [merge, setMerge] = useState('');
  // A preview is valid only until the user changes a field of the form.
  const outcome = last?.of === form.values ? last.outcome : undefined;
  const preview = outcome && !('refusals' in outcome) ? outcome : undefined;
  const name = form.values.name || nameFor(form.values.table.split('.').at(-1)!);
  const { differing = 0, nodes = [] } = preview?.rows ?? {};
  const needsMerge = differing > 0 || nodes.some(({ onlyHere }) => onlyHere > 0);
  const isOnly = needsMerge && merge.startsWith('only:');
  const run = async (): Promise<boolean> => {
    const request = requestOf(form.values);
    if (preview === undefined) {
      setMerge('');
      setLast({
        of: form.values,
        outcome: await client.collections.previewAttach(name, request, patiently).catch(refused),
      });
      return false;
    }
    const { job } = await client.collections.attach(
      name,
      { ...request, merge: needsMerge ? merge : undefined },
      patiently,
    );
    follow(name, job.id, 'Copying the rows to all nodes');
    navigate(['collections', name]);
    return true;
  };
  const label = preview === undefined ? 'Preview' : isOnly ? 'Attach and delete the other rows' : 'Attach';
  return (
    <Dialog
      wide
      title="Attach a table"
      description="The table gets no new column, and its applications go on unchanged."
      submit={{ label, run, danger: isOnly, disabled: needsMerge && merge === '' }}
      onClose={onClose}
    >
      <AttachFields form={form} name={name} />
      <div class="stack" role="status">
        {outcome &&
          'refusals' in outcome &&
          outcome.refusals.map(({ node, reason, wayOut }, at) => (
            <Notice key={at} tone="bad" title={node == null ? reason : `${node}: ${reason}`}>
              {wayOut}
            </Notice>
          ))}
        {preview && <Plan preview={preview} needsMerge={needsMerge} />}
      </div>
      {needsMerge && <Merge rows={preview!.rows!} merge={merge} onChange={setMerge} />}
    </Dialog>
  );
}

function AttachFields({ form: { field }, name }: { form: Form<typeof blank>; name: string }) {
  const unique = field('uniqueConstraints');
  const sequences = field('sequences');
  return (
    <>
      <div class="columns fields">
        <Field label="Table" mono required placeholder="public.papers" {...field('table')} />
        <Field label="Name of the collection" mono placeholder={name} {...field('name')} />
      </div>
      <details>
        <summary>Columns and exceptions</summary>
        <div class="stack">
          <div class="columns three">
            <Field label="Column of vectors" mono placeholder="the first one" {...field('embedding')} />
            <Field label="Column of metadata" mono placeholder="the jsonb column" {...field('metadata')} />
            <Field label="Column of the last change" mono placeholder="none" {...field('updatedAt')} />
            <Field label="Column of the tenant" mono placeholder="none" {...field('tenant')} />
          </div>
          <Checkbox
            label="Allow unique constraints"
            hint="If two nodes accept the same value, they differ until you resolve the clash."
            checked={unique.value}
            onChange={unique.onChange}
          />
          <Checkbox
            label="Allow sequences"
            hint="Two nodes may then give the same key to different rows."
            checked={sequences.value}
            onChange={sequences.onChange}
          />
          <Field
            label="Allowed triggers"
            mono
            hint="They run again for each replicated row."
            {...field('triggers')}
          />
        </div>
      </details>
    </>
  );
}

const Plan = ({
  preview: { created, warnings, rows },
  needsMerge,
}: {
  preview: AttachPreview;
  needsMerge: boolean;
}) => (
  <>
    <Notice
      tone={needsMerge ? 'warn' : 'good'}
      title={needsMerge ? 'The nodes have different rows' : 'The table can be attached'}
    >
      Nothing has been changed yet.{' '}
      {Array.isArray(created) && created.length > 0 && `The table will be created on ${created.join(', ')}. `}
      {rows &&
        `${plural(rows.shared, 'key is', 'keys are')} on several nodes, ` +
          `${countText(rows.differing)} of them with different rows. `}
      {rows?.samples.length
        ? `For example: ${rows.samples
            .slice(0, 5)
            .map(({ key }) => key)
            .join(', ')}`
        : ''}
    </Notice>
    {warnings.map((warning) => (
      <Notice key={warning} tone="warn">
        {warning}
      </Notice>
    ))}
  </>
);

function Merge({
  rows: { nodes },
  merge,
  onChange,
}: {
  rows: NonNullable<AttachPreview['rows']>;
  merge: string;
  onChange: (merge: string) => void;
}) {
  const lost = nodes.reduce((sum, { node, onlyHere }) => sum + (merge === `only:${node}` ? 0 : onlyHere), 0);
  const hint =
    {
      '': 'First check that the rows of one key belong together at all.',
      all: 'Where the rows of a key differ, one wins. The others are kept as conflicts.',
    }[merge] ??
    `The tables of the other nodes are emptied and filled again. That deletes ${plural(lost, 'row')} or more.`;
  const options = [
    { value: '', label: 'Choose' },
    { value: 'all', label: 'Keep the rows of all nodes' },
    ...nodes.map(({ node }) => ({ value: `only:${node}`, label: `Keep only the rows of ${node}` })),
  ];
  return (
    <>
      <Card flush>
        <Table
          label="Rows by node"
          rows={nodes}
          keyOf={({ node }) => node}
          columns={[
            { title: 'Node', cell: ({ node }) => <strong>{node}</strong> },
            { title: 'Rows', kind: 'number', cell: ({ rows }) => countText(rows) },
            { title: 'Only here', kind: 'number', cell: ({ onlyHere }) => countText(onlyHere) },
            { title: 'Would win', kind: 'number', cell: ({ wins }) => countText(wins) },
          ]}
        />
      </Card>
      <Select label="Which rows stay" hint={hint} options={options} value={merge} onChange={onChange} />
    </>
  );
}

export function DetachDialog({
  name,
  losesIndex,
  onClose,
}: {
  readonly name: string;
  readonly losesIndex: boolean;
  readonly onClose: () => void;
}) {
  const [losers, setLosers] = useState('');
  const run = async (): Promise<void> => {
    await client.collections.detach(name, { losers: losers || undefined, ...patiently });
    toast(`Detached ${name}.`);
    navigate(['collections']);
  };
  return (
    <Dialog title={`Detach ${name}?`} submit={{ label: 'Detach table', run, danger: true }} onClose={onClose}>
      <p>
        This waits until all nodes have the same rows. Then each node keeps its table, and later writes are no
        longer replicated.
      </p>
      {losesIndex && (
        <Notice tone="warn">
          The asynchronous vector index is removed. To have an index afterwards, first create one of pgvector
          on the table.
        </Notice>
      )}
      <Field
        label="Table for losers"
        mono
        placeholder={`public.${name}_losers`}
        hint="Only needed if conflicts are open. It is created on each node, and gets their losing rows."
        value={losers}
        onChange={setLosers}
      />
    </Dialog>
  );
}
