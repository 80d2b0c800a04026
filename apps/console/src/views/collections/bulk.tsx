/** Deletes, patches and exports the rows that pass a filter. */
import { useEffect, useMemo, useState } from 'preact/hooks';
import type { ChangedRows, StartedJob } from '#client/index.ts';
import { shellWord } from '#core/platform/errors/actions.ts';
import type { Values } from '../../../../../libs/files/table.ts';
import { Command, JsonText } from '../../parts/code.tsx';
import { Field } from '../../parts/controls.tsx';
import { confirm, Dialog } from '../../parts/dialog.tsx';
import { plural } from '../../parts/format.ts';
import { JobProgress } from '../../parts/job.tsx';
import { toast } from '../../parts/toast.tsx';
import { client } from '../../state/session.ts';
import { follow } from './activity.tsx';
import { readObject } from './values.ts';

interface Chosen {
  readonly collection: string;
  readonly filter: Values | undefined;
  readonly count: number;
}

const isAll = ({ filter }: Chosen): boolean => filter === undefined;
const requestOf = (chosen: Chosen) => (isAll(chosen) ? { all: true } : { filter: chosen.filter });

const Which = ({ chosen }: { readonly chosen: Chosen }) =>
  isAll(chosen) ? (
    <>all rows of {chosen.collection}</>
  ) : (
    <>
      the rows that pass <JsonText value={chosen.filter} />
    </>
  );

function report({ collection }: Chosen, answer: ChangedRows | StartedJob, doing: string, done: string): void {
  if ('job' in answer) follow(collection, answer.job.id, `${doing} rows`);
  else toast(`${done} ${plural(answer.count, 'row')}.`);
}

export const confirmDelete = (chosen: Chosen): void =>
  confirm({
    title: `Delete ${plural(chosen.count, 'row')}?`,
    text: (
      <p>
        This deletes <Which chosen={chosen} /> on all nodes. Only a backup can bring them back.
      </p>
    ),
    action: 'Delete rows',
    danger: true,
    typed: isAll(chosen) ? chosen.collection : undefined,
    run: async () =>
      report(
        chosen,
        await client.vectors.deleteWhere(chosen.collection, requestOf(chosen)),
        'Deleting',
        'Deleted',
      ),
  });

export function PatchDialog({ chosen, onClose }: { chosen: Chosen; onClose: () => void }) {
  const [text, setText] = useState('');
  const run = async (): Promise<void> => {
    const request = { ...requestOf(chosen), metadata: readObject('The patch', text) };
    report(chosen, await client.vectors.patchWhere(chosen.collection, request), 'Patching', 'Patched');
  };
  return (
    <Dialog
      title={`Patch ${plural(chosen.count, 'row')}`}
      description={
        <>
          This changes the metadata of <Which chosen={chosen} />.
        </>
      }
      submit={{ label: 'Patch rows', run, danger: true }}
      onClose={onClose}
    >
      <Field
        label="Patch"
        mono
        required
        lines={5}
        placeholder={'{"reviewed": true, "draft": null}'}
        hint="These fields replace those of each row. Null removes a field."
        value={text}
        onChange={setText}
      />
    </Dialog>
  );
}

/**
 * Downloads the rows as a file. The rows are collected in `Blob` objects, because browsers move large blobs from memory
 * to disk.
 */
async function download({ collection, filter }: Chosen, signal: AbortSignal, onRows: (rows: number) => void) {
  const parts: Blob[] = [];
  const lines: string[] = [];
  let rows = 0;
  for await (const row of client.vectors.export(collection, { filter, include: ['crdt'], signal })) {
    lines.push(`${JSON.stringify(row)}\n`);
    if (++rows % 500 > 0) continue;
    parts.push(new Blob(lines.splice(0)));
    onRows(rows);
  }
  const href = URL.createObjectURL(new Blob([...parts, ...lines], { type: 'application/x-ndjson' }));
  Object.assign(document.createElement('a'), { href, download: `${collection}.ndjson` }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
  toast(`Exported ${plural(rows, 'row')}.`);
}

export function ExportDialog({ chosen, onClose }: { chosen: Chosen; onClose: () => void }) {
  const [done, setDone] = useState<number>();
  const stop = useMemo(() => new AbortController(), []);
  useEffect(() => () => stop.abort(), []);
  const filter = isAll(chosen) ? '' : ` --filter ${shellWord(JSON.stringify(chosen.filter))}`;
  return (
    <Dialog
      title={`Export ${plural(chosen.count, 'row')}`}
      description={
        <>
          The file has <Which chosen={chosen} />, as NDJSON that can be imported again.
        </>
      }
      submit={{
        label: 'Download',
        run: () => download(chosen, stop.signal, setDone).finally(() => setDone(undefined)),
      }}
      onClose={onClose}
    >
      <p>For gigabytes, use the command line:</p>
      <Command text={`pgquorum export ${chosen.collection}${filter} > ${chosen.collection}.ndjson`} />
      {done !== undefined && (
        <JobProgress label="Export" state="running" progress={{ done, total: chosen.count, unit: 'rows' }} />
      )}
    </Dialog>
  );
}
