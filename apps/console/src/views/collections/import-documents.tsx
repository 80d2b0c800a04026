/** The dialog that imports documents, or a folder of them. */
import { useMemo, useState } from 'preact/hooks';
import type { Collection } from '#client/index.ts';
import { documentKindOf } from '../../../../../libs/files/document.ts';
import {
  checkTakesDocuments,
  definitionForDocuments,
  importDocuments,
  isIgnored,
  languageOfFiles,
  passagesText,
  planFor,
  skippedText,
  type DocumentFile,
  type Plan,
  type Root,
} from '../../../../../libs/files/import-documents.ts';
import { languages } from '../../../../../libs/files/language.ts';
import { FileError, fileOfBlob } from '../../../../../libs/files/table.ts';
import { Checkbox, Field, Select } from '../../parts/controls.tsx';
import { Dialog } from '../../parts/dialog.tsx';
import { ErrorNotice, Notice } from '../../parts/feedback.tsx';
import { bytesText, plural } from '../../parts/format.ts';
import { Card } from '../../parts/layout.tsx';
import { Table } from '../../parts/table.tsx';
import { useLoad } from '../../state/load.ts';
import { navigate } from '../../state/route.ts';
import { client } from '../../state/session.ts';
import { runImport } from './activity.tsx';
import { Endpoints } from './embedder.tsx';
import { nameFor } from './values.ts';

/** A file of a folder has its path as its name. */
const withPath = (file: File, path: string): File => (path.includes('/') ? new File([file], path) : file);

export const filesOfInput = ({ files }: HTMLInputElement): File[] =>
  [...files!].map((file) => withPath(file, file.webkitRelativePath));

/** Must be called while the event is handled: afterwards the browser hides the dropped items. */
export async function filesOfDrop({ items, files }: DataTransfer): Promise<File[]> {
  const entries = [...items].flatMap((item) => item.webkitGetAsEntry() ?? []);
  if (!entries.some(({ isDirectory }) => isDirectory)) return [...files];
  return (await Promise.all(entries.map(filesOfEntry))).flat();
}

async function filesOfEntry(entry: FileSystemEntry): Promise<File[]> {
  if (entry.isFile) {
    const file = await new Promise<File>((resolve, reject) =>
      (entry as FileSystemFileEntry).file(resolve, reject),
    );
    return [withPath(file, entry.fullPath.slice(1))];
  }
  const reader = (entry as FileSystemDirectoryEntry).createReader();
  const found: File[][] = [];
  for (;;) {
    // Each call returns only some of the entries.
    const some = await new Promise<FileSystemEntry[]>((resolve, reject) =>
      reader.readEntries(resolve, reject),
    );
    if (some.length === 0) return found.flat();
    found.push(...(await Promise.all(some.filter(({ name }) => !isIgnored(name)).map(filesOfEntry))));
  }
}

/** A .txt file beside a table has the ids of that table. */
export const areDocuments = (files: readonly File[]): boolean =>
  files.some(({ name }) => name.includes('/') || (documentKindOf(name) ?? 'text') !== 'text') ||
  files.every(({ name }) => documentKindOf(name) === 'text');

/** A browser does not tell where a folder is, so the console knows a folder only by its name. */
function selectionOf(all: readonly File[]): { files: DocumentFile[]; skipped: string[] } {
  const visible = all.filter(({ name }) => !name.split('/').slice(1).some(isIgnored));
  const byFolder = Map.groupBy(
    visible.filter(({ name }) => documentKindOf(name) !== undefined),
    ({ name }) => /^[^/]*\//.exec(name)?.[0].normalize(),
  );
  const files = [...byFolder].flatMap(([prefix, inFolder]) => {
    const root: Root = { from: 'console', prefix };
    return inFolder.map((file) => ({ ...fileOfBlob(file.name, file), source: file.name.normalize(), root }));
  });
  return {
    files: files.toSorted((a, b) => (a.source < b.source ? -1 : 1)),
    skipped: visible.map(({ name }) => name).filter((name) => documentKindOf(name) === undefined),
  };
}

function start(collection: Collection, files: readonly DocumentFile[], gone: readonly string[]): void {
  const folders = new Set(files.map(({ source }) => source.split('/')[0]!));
  const label = folders.size === 1 ? [...folders][0]! : plural(files.length, 'file');
  void runImport(collection.name, label, async ({ onOutcome, ...options }) => {
    await importDocuments(
      client,
      collection,
      { files, unlisted: [], gone },
      {
        ...options,
        onReport: (report) =>
          onOutcome({
            written: plural(report.documents, 'document'),
            detail: passagesText(report),
            failed: report.failures.length,
            failures: report.failures.slice(0, 100),
            unit: 'file',
          }),
      },
    );
  });
}

interface DocumentProps {
  readonly files: readonly File[];
  readonly into?: string;
  readonly known: readonly Collection[];
  readonly onClose: () => void;
}

export function DocumentDialog({ files: all, into, known, onClose }: DocumentProps) {
  const { files, skipped } = useMemo(() => selectionOf(all), []);
  const [name, setName] = useState(into ?? nameFor(all[0]!.name.split(/[./]/)[0]!));
  const [endpoint, setEndpoint] = useState<string>();
  const [language, setLanguage] = useState<string>();
  const [answers, setAnswers] = useState<Answers>({});
  const existing = known.find((collection) => collection.name === name);
  const { data: plan, error } = useLoad(async () => {
    if (files.length === 0)
      throw new FileError(
        'There is no Markdown, text, HTML or PDF file',
        'To import tables, choose their files.',
      );
    if (existing !== undefined) checkTakesDocuments(existing);
    return planFor(client, existing?.name, { files, unlisted: [] });
  }, [existing?.name]);
  const detected = useLoad(({ signal }) => languageOfFiles(files, signal), [], {
    when: existing === undefined,
  });
  const chosen = language ?? detected.data;
  const run = async (): Promise<void> => {
    const collection =
      existing ?? (await client.collections.put(name, definitionForDocuments(chosen!, endpoint)));
    start(collection, files, (answers.removes ?? !plan!.isMostGone) ? plan!.gone : []);
    if (into === undefined) navigate(['collections', name]);
  };
  const isReady = plan !== undefined && (existing ? plan.foreign.length === 0 || answers.replaces : chosen);
  const bytes = files.reduce((sum, { size }) => sum + size!, 0);
  const facts = [
    plural(files.length, 'document'),
    bytesText(bytes),
    skipped.length > 0 && skippedText(skipped),
  ];
  return (
    <Dialog
      wide
      title={into === undefined ? 'Import documents' : `Import into ${into}`}
      description={facts.filter(Boolean).join(' · ')}
      submit={{ label: existing ? 'Import' : 'Create and import', run, disabled: !isReady }}
      onClose={onClose}
    >
      {into === undefined && (
        <div class="columns fields">
          <Field
            label="Collection"
            mono
            required
            value={name}
            onChange={(next) => (setName(next), setAnswers({}))}
          />
          {!existing && <Languages value={chosen} onChange={setLanguage} />}
        </div>
      )}
      {!existing && <Endpoints value={endpoint} onChange={setEndpoint} />}
      <ErrorNotice error={error ?? detected.error} />
      {files.length > 0 && <FirstFiles files={files} />}
      {plan && <Questions plan={plan} answers={answers} onChange={setAnswers} />}
    </Dialog>
  );
}

const Languages = ({ value, onChange }: { value: string | undefined; onChange: (value: string) => void }) => (
  <Select
    label="Language, for stemming"
    value={value ?? ''}
    options={[
      ...(value === undefined ? [{ value: '', label: 'Detecting…' }] : []),
      ...languages,
      { value: 'simple', label: 'None' },
    ]}
    onChange={onChange}
  />
);

const FirstFiles = ({ files }: { files: readonly DocumentFile[] }) => (
  <Card flush title={files.length > 5 ? 'The first documents' : 'Documents'}>
    <Table
      label="Documents"
      rows={files.slice(0, 5)}
      keyOf={({ source }) => source}
      columns={[
        { title: 'Source', cell: ({ source }) => <code class="truncate field-value">{source}</code> },
        { title: 'Format', cell: ({ name }) => documentKindOf(name) },
        { title: 'Size', cell: ({ size }) => bytesText(size!) },
      ]}
    />
  </Card>
);

interface Answers {
  readonly replaces?: boolean;
  readonly removes?: boolean;
}

const someOf = (sources: readonly string[]): string =>
  [...sources.slice(0, 3), ...(sources.length > 3 ? ['…'] : [])].join(', ');

const Questions = ({
  plan: { gone, isMostGone, foreign },
  answers,
  onChange,
}: {
  plan: Plan;
  answers: Answers;
  onChange: (answers: Answers) => void;
}) => (
  <>
    {foreign.length > 0 && (
      <Notice tone="warn" title="The collection has documents of the same names that came from elsewhere">
        <Checkbox
          label={`Replace ${plural(foreign.length, 'document')}`}
          hint={someOf(foreign.map(({ source }) => source))}
          checked={answers.replaces ?? false}
          onChange={(replaces) => onChange({ ...answers, replaces })}
        />
      </Notice>
    )}
    {gone.length > 0 && (
      <Checkbox
        label={`Remove ${plural(gone.length, 'document')} that the folder no longer has`}
        hint={someOf(gone)}
        checked={answers.removes ?? !isMostGone}
        onChange={(removes) => onChange({ ...answers, removes })}
      />
    )}
  </>
);
