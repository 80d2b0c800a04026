/** Imports files that the user drops or chooses. The code that parses files is loaded only when it is needed. */
import { FolderOpen, Upload } from 'lucide-preact';
import { useEffect, useMemo, useState } from 'preact/hooks';
import type { Collection } from '#client/index.ts';
import {
  checkFits,
  definitionFor,
  importSource,
  isTaken,
  type FileProgress,
} from '../../../../../libs/files/import.ts';
import type { Choice, Source } from '../../../../../libs/files/source.ts';
import { ColumnError, fileOfBlob } from '../../../../../libs/files/table.ts';
import { JsonText } from '../../parts/code.tsx';
import { Checkbox, Field, Select } from '../../parts/controls.tsx';
import { Dialog } from '../../parts/dialog.tsx';
import { ErrorNotice, Notice, Skeleton } from '../../parts/feedback.tsx';
import { bytesText, plural } from '../../parts/format.ts';
import { Card } from '../../parts/layout.tsx';
import { Table } from '../../parts/table.tsx';
import { toast } from '../../parts/toast.tsx';
import { toError, useLoad } from '../../state/load.ts';
import { navigate } from '../../state/route.ts';
import { client } from '../../state/session.ts';
import { Failures, runImport } from './activity.tsx';
import { Bars } from './rows.tsx';
import { nameFor } from './values.ts';
import { Endpoints } from './embedder.tsx';
import { areDocuments, DocumentDialog, filesOfDrop, filesOfInput } from './import-documents.tsx';

/** Takes files that are dropped anywhere on the page. */
export function DropArea({ onFiles }: { readonly onFiles: (files: readonly File[]) => void }) {
  const [isOver, setOver] = useState(false);
  useEffect(() => {
    const listening = new AbortController();
    const listen = (type: 'dragover' | 'dragleave' | 'drop', handle: (event: DragEvent) => void): void =>
      addEventListener(
        type,
        (event) => event.dataTransfer?.types.includes('Files') && (event.preventDefault(), handle(event)),
        { signal: listening.signal },
      );
    listen('dragover', () => setOver(true));
    listen('dragleave', ({ relatedTarget }) => setOver(relatedTarget !== null));
    listen('drop', ({ dataTransfer }) => {
      setOver(false);
      filesOfDrop(dataTransfer!).then(onFiles, (cause: unknown) => toast(toError(cause)));
    });
    return () => listening.abort();
  }, []);
  return isOver ? (
    <div class="drop-area">
      <Upload /> Drop to import
    </div>
  ) : null;
}

interface ImportProps {
  readonly files: readonly File[];
  /** The collection to import into. Without it, the dialog asks for a name. */
  readonly into?: string;
  readonly known: readonly Collection[];
  readonly onFiles: (files: readonly File[]) => void;
  readonly onClose: () => void;
}

export function ImportDialog(props: ImportProps) {
  const { files, into, onFiles, onClose } = props;
  if (files.length > 0)
    return areDocuments(files) ? (
      <DocumentDialog key={files} {...props} />
    ) : (
      <Preview key={files} {...props} />
    );
  return (
    <Dialog title={into === undefined ? 'Import files' : `Import into ${into}`} onClose={onClose}>
      <label class="file-choice">
        <Upload />
        <strong>Choose files, or drop them here</strong>
        <span class="muted">
          Documents in Markdown, text, HTML or PDF. Or tables in Parquet, CSV, NDJSON or .npy, with vectors or
          texts. A .npy file may come with a second file that has its ids and metadata.
        </span>
        <input type="file" multiple onChange={({ currentTarget }) => onFiles(filesOfInput(currentTarget))} />
      </label>
      <label class="file-choice">
        <FolderOpen />
        <strong>Choose a folder of documents, or drop it here</strong>
        <span class="muted">A second import embeds only what has changed.</span>
        <input
          type="file"
          ref={(input) => input?.setAttribute('webkitdirectory', '')}
          onChange={({ currentTarget }) => onFiles(filesOfInput(currentTarget))}
        />
      </label>
    </Dialog>
  );
}

/**
 * If the files are one .npy matrix and one other file, they are read together, row by row. Otherwise the files are
 * imported one after the other.
 */
function arranged(files: readonly File[]): { main: readonly File[]; side?: File } {
  const matrices = files.filter(
    ({ name }) => /\.npy(\.gz)?$/.test(name) && !/(^|[^a-z])ids?\.npy/i.test(name),
  );
  if (files.length !== 2 || matrices.length !== 1)
    return { main: files.toSorted((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true })) };
  return { main: matrices, side: files.find((file) => file !== matrices[0]) };
}

async function open(file: File, side: File | undefined, choice: Choice): Promise<Source> {
  const { openSource } = await import('../../../../../libs/files/source.ts');
  return openSource(fileOfBlob(file.name, file), { ...choice, side: side && fileOfBlob(side.name, side) });
}

const truncatedText = ({ truncated }: FileProgress): string | undefined =>
  truncated === 0 ? undefined : `The model has read only the beginning of ${plural(truncated, 'text')}.`;

function start(collection: Collection, files: readonly File[], choice: Choice): void {
  const { main, side } = arranged(files);
  const label = main.length === 1 ? main[0]!.name : plural(main.length, 'file');
  void runImport(collection.name, label, async ({ signal, onProgress, onOutcome }) => {
    const options = {
      signal,
      onProgress: (rows: Pick<FileProgress, 'done' | 'total'>) => onProgress({ ...rows, unit: 'rows' }),
    };
    let before: FileProgress | undefined;
    for (const file of main) {
      const source = await open(file, side, { ...choice, field: collection.definition.embedder?.field });
      for await (before of importSource(client, collection, source, { ...options, before }))
        onOutcome({
          ...before,
          written: plural(before.written, 'row'),
          detail: truncatedText(before),
          unit: 'row',
        });
    }
  });
}

function filesText(files: readonly File[]): string {
  const names = files.map(({ name }) => name).join(', ');
  return `${names.slice(0, 200)} · ${bytesText(files.reduce((sum, { size }) => sum + size, 0))}`;
}

const Replacing = (props: { checked: boolean; onChange: (checked: boolean) => void }) => (
  <Notice
    tone="warn"
    role="alert"
    title="The ids are row numbers, and the collection has rows with these ids"
  >
    <Checkbox label="Replace them" hint="Or give the ids a prefix." {...props} />
  </Notice>
);

function Preview({ files, into, known, onClose }: ImportProps) {
  const { main, side } = useMemo(() => arranged(files), []);
  const [name, setName] = useState(into ?? nameFor(main[0]!.name.split('.')[0]!));
  const [choice, setChoice] = useState<Choice>({});
  const [endpoint, setEndpoint] = useState<string>();
  const [mayReplace, setMayReplace] = useState<boolean>();
  const existing = known.find((collection) => collection.name === name);
  const field = existing?.definition.embedder?.field;
  const inspection = useLoad(async () => {
    const opened = await open(main[0]!, side, { ...choice, field });
    await opened.close();
    return opened;
  }, [choice.id, choice.embedding, choice.text, field]);
  const source = inspection.data;
  const run = async (): Promise<boolean> => {
    checkFits(source!, existing?.definition ?? definitionFor(source!));
    const collection = existing ?? (await client.collections.put(name, definitionFor(source!, { endpoint })));
    if (source!.id === null && !mayReplace && (await isTaken(client, name, `${choice.idPrefix ?? ''}0`))) {
      setMayReplace(false);
      return false;
    }
    start(collection, files, choice);
    if (into === undefined) navigate(['collections', name]);
    return true;
  };
  return (
    <Dialog
      wide
      title={into === undefined ? 'Import' : `Import into ${into}`}
      description={filesText(files)}
      submit={{ label: existing ? 'Import' : 'Create and import', run, disabled: source === undefined }}
      onClose={onClose}
    >
      <div class="columns fields">
        {into === undefined && <Field label="Collection" mono required value={name} onChange={setName} />}
        <Columns source={source} error={inspection.error} choice={choice} onChange={setChoice} />
      </div>
      {source?.text && !existing && <Endpoints value={endpoint} onChange={setEndpoint} />}
      {source ? (
        <Sample source={source} prefix={choice.idPrefix ?? ''} />
      ) : inspection.error ? (
        <ErrorNotice error={inspection.error} />
      ) : (
        <Skeleton lines={6} />
      )}
      {existing && <p class="muted">Rows of {name} that have the same id are replaced.</p>}
      {mayReplace !== undefined && <Replacing checked={mayReplace} onChange={setMayReplace} />}
    </Dialog>
  );
}

/**
 * The list "Vectors from" offers each column twice: as vectors, and as texts to embed. The choices for texts have this
 * prefix.
 */
const ofTexts = 'texts in: ';

function Columns({
  source,
  error,
  choice,
  onChange,
}: {
  source: Source | undefined;
  error: Error | undefined;
  choice: Choice;
  onChange: (choice: Choice) => void;
}) {
  // Keeps the last known columns while the file is read again, so that the focused field does not disappear.
  const seen = useMemo(() => ({ columns: [] as readonly string[] }), []);
  const columns = (seen.columns =
    source?.columns ?? (error instanceof ColumnError ? error.columns : seen.columns));
  if (columns.length === 0) return null;
  const text = choice.text ?? source?.text?.column;
  const chosen = choice.embedding ?? (text === undefined ? (source?.embedding ?? '') : ofTexts + text);
  const sources = [
    ...columns.map((value) => ({ value, label: value })),
    ...columns.map((column) => ({ value: ofTexts + column, label: `The texts in ${column}` })),
  ];
  const choose = (value: string): Choice =>
    value.startsWith(ofTexts)
      ? { text: value.slice(ofTexts.length), embedding: undefined }
      : { embedding: value, text: undefined };
  const id = (choice.id === undefined ? source?.id : choice.id) ?? '';
  return (
    <>
      <Select
        label="Vectors from"
        value={chosen}
        options={
          sources.some(({ value }) => value === chosen)
            ? sources
            : [{ value: chosen, label: chosen || 'Choose a column' }, ...sources]
        }
        onChange={(value) => onChange({ ...choice, ...choose(value) })}
      />
      <Select
        label="Ids from"
        value={id}
        options={[{ value: '', label: 'Row numbers' }, ...columns]}
        onChange={(column) => onChange({ ...choice, id: column || null })}
      />
      <Field
        label="Prefix of ids"
        mono
        placeholder="none"
        value={choice.idPrefix ?? ''}
        onChange={(idPrefix) => onChange({ ...choice, idPrefix })}
      />
    </>
  );
}

function Sample({
  source: { format, total, shape, sample, text },
  prefix,
}: {
  source: Source;
  prefix: string;
}) {
  const items = sample.flatMap((row) => (row.problem === undefined ? [row.item] : [])).slice(0, 5);
  const failing = sample.filter((row) => row.problem !== undefined);
  const facts = [
    format,
    total !== null && plural(total, 'row'),
    shape?.dimension && plural(shape.dimension, 'dimension'),
  ];
  return (
    <>
      <Card flush title="The first rows" description={facts.filter(Boolean).join(' · ')}>
        <Table
          label="The first rows"
          rows={items}
          keyOf={(item) => items.indexOf(item)}
          columns={[
            { title: 'Id', cell: ({ id }) => <code class="truncate field-value">{prefix + id}</code> },
            text === null && {
              title: 'Vector',
              wide: true,
              cell: ({ embedding }) => <Bars embedding={embedding ?? null} />,
            },
            {
              title: 'Metadata',
              cell: ({ metadata }) => (
                <span class="truncate sample-json">
                  <JsonText value={metadata ?? {}} />
                </span>
              ),
            },
          ]}
        />
      </Card>
      <Failures
        title={`${failing.length} of the first ${sample.length} rows cannot be imported`}
        count={failing.length}
        first={failing}
      />
    </>
  );
}
