/** The part of `pgquorum import` for documents: finds them on the disk, asks what needs asking, and prints. */
import { createReadStream, type Dirent } from 'node:fs';
import { readdir, realpath, stat } from 'node:fs/promises';
import { basename, join } from 'node:path';
import type { Collection, CollectionRequest } from '../../../client/index.ts';
import { documentKindOf } from '../../../files/document.ts';
import {
  changeOfLanguage,
  checkTakesDocuments,
  definitionForDocuments,
  failedFile,
  importDocuments,
  isIgnored,
  languageOfFiles,
  noDocuments,
  passagesText,
  planFor,
  skippedText,
  tryToRead,
  type DocumentFile,
  type DocumentOptions,
  type DocumentReport,
  type Plan,
  type Root,
  type Selection,
} from '../../../files/import-documents.ts';
import { FileError } from '../../../files/table.ts';
import type { Cli } from '#host/cli/cli.ts';
import { CommandError, exitCodes } from '#host/cli/exit.ts';
import { failureOf } from '#host/cli/failure.ts';
import { counted, oneLine } from '#host/cli/text.ts';

export interface DocumentArguments
  extends Pick<DocumentOptions, 'consistency' | 'copies' | 'zones'>, Pick<CollectionRequest, 'metric'> {
  readonly collection: string;
  readonly file: readonly string[];
  readonly endpoint?: string;
  readonly language?: string;
  readonly idPrefix?: string;
  readonly dryRun: boolean;
}

interface Found extends Selection {
  readonly files: DocumentFile[];
  readonly unlisted: Selection['unlisted'][number][];
  readonly skipped: string[];
}

export async function importPaths(args: DocumentArguments, cli: Cli): Promise<number> {
  const found: Found = { files: [], unlisted: [], skipped: [] };
  for (const path of args.file) await addPath(found, path, args.idPrefix ?? '');
  if (found.skipped.length > 0) cli.note(oneLine(skippedText(found.skipped)));
  const existing = await cli.client.collections.get(args.collection).catch((cause: unknown) => {
    if (failureOf(cause).code === 'collection_not_found') return undefined;
    throw cause;
  });
  if (existing !== undefined) checkTakesDocuments(existing);
  const plan = await planFor(cli.client, existing?.name, found);
  if (plan.ofNamesakes.length > 0)
    cli.note(
      oneLine(
        `Another folder of this name has brought ${counted(plan.ofNamesakes.length, 'document')} that this one ` +
          `lacks, such as ${plan.ofNamesakes[0]}. If the folder has moved, use pgquorum documents delete.`,
      ),
    );
  if (args.dryRun) return preview(args, { ...found, ...plan }, existing, cli);
  for (const question of questionsOf(plan)) await cli.confirm(question);
  const collection = existing ?? (await created(args, found, cli));
  if (existing !== undefined) await setLanguage(existing, args.language, cli);
  const report = await write(args, { ...found, ...plan }, collection, cli);
  const { documents, failures } = report;
  cli.print(
    { ...report, skipped: found.skipped.length, gone: plan.gone },
    `imported ${counted(documents, 'document')} into ${args.collection}: ${passagesText(report)}` +
      (failures.length === 0 ? '' : `; ${counted(failures.length, 'file')} failed`),
  );
  return failures.length === 0 ? exitCodes.done : exitCodes.failed;
}

/** Sources follow from the real path, so they do not depend on the working directory or on how the path is written. */
async function addPath(found: Found, path: string, idPrefix: string): Promise<void> {
  const from = await realpath(path);
  const name = idPrefix + basename(from);
  if (!(await stat(from)).isDirectory()) return addFile(found, path, { source: name, root: { from } });
  const before = found.files.length;
  await addFolder(found, path, `${name}/`, { from, prefix: `${name}/` });
  if (found.files.length > before) return;
  const unlisted = found.unlisted.at(-1);
  throw unlisted?.place === path
    ? new FileError(`${path}: ${unlisted.problem}`, 'Check its permissions.')
    : new FileError(
        `${path} has no Markdown, text, HTML or PDF file`,
        `Nothing was changed. To import tables, name their files, such as ${join(path, '*.parquet')}.`,
      );
}

/** Links to folders are not followed: they may form a loop, or lead anywhere. */
async function addFolder(found: Found, folder: string, prefix: string, root: Root): Promise<void> {
  const entries = await readdir(folder, { withFileTypes: true }).catch(({ code }: NodeJS.ErrnoException) => {
    found.unlisted.push({ place: folder, problem: `cannot be listed (${code})`, prefix });
    return [] as Dirent[];
  });
  for (const entry of entries.toSorted((a, b) => (a.name < b.name ? -1 : 1))) {
    if (isIgnored(entry.name)) continue;
    const path = join(folder, entry.name);
    const source = prefix + entry.name.normalize();
    if (entry.isDirectory()) await addFolder(found, path, `${source}/`, root);
    else if (documentKindOf(entry.name) === undefined) found.skipped.push(entry.name);
    else await addFile(found, path, { source, root });
  }
}

async function addFile(
  found: Found,
  name: string,
  place: Pick<DocumentFile, 'source' | 'root'>,
): Promise<void> {
  // A link whose target is missing is named when it is read, and keeps its passages.
  const stats = await stat(name).catch(() => undefined);
  // Reading a named pipe in a folder would never end.
  if (stats?.isFile() === false && place.root.prefix !== undefined) return void found.skipped.push(name);
  const stream = () => ReadableStream.from<Uint8Array>(createReadStream(name));
  found.files.push({ ...place, name, size: stats?.size ?? null, stream });
}

function questionsOf({ gone, isMostGone, foreign }: Plan): string[] {
  const [first] = foreign;
  const questions = [
    first !== undefined &&
      `This replaces ${counted(foreign.length, 'document')} that came from elsewhere, such as ${first.source}` +
        `${first.from === undefined ? '' : ` from ${first.from}`}. --id-prefix keeps them apart.`,
    isMostGone &&
      `Most files of the last import are gone. This removes ${counted(gone.length, 'document')}, such as ${gone[0]}.`,
  ];
  return questions.filter((question) => question !== false).map((question) => oneLine(question));
}

async function created(args: DocumentArguments, { files }: Selection, cli: Cli): Promise<Collection> {
  if ((await cli.client.collections.embedders()).length === 0)
    throw new CommandError('no_embedder', 'no model is set up that embeds texts', {
      hint: 'Start pgquorum with --local-model, or name an endpoint in PGQUORUM_EMBEDDERS.',
    });
  const language = args.language ?? (await languageOfFiles(files, cli.signal));
  const definition = { ...definitionForDocuments(language, args.endpoint), metric: args.metric };
  const made = await cli.client.collections.put(args.collection, definition);
  cli.note(
    `created the collection ${made.name}: meaning by ${made.definition.embedder!.model}, ${wordsText(language)}`,
  );
  if (args.language === undefined && language === 'simple')
    cli.note('The language of the texts is not clear. --language sets it, also in a later import.');
  if (made.definition.embedder!.endpoint === 'local' && !['english', 'simple'].includes(language))
    cli.warn('the local models know only English; see docs/guides/embedding.md#embedding-texts for others');
  return made;
}

const wordsText = (language: string): string =>
  language === 'simple' ? 'words without stemming' : `words in ${language}`;

async function setLanguage(collection: Collection, language: string | undefined, cli: Cli): Promise<void> {
  if (language === undefined) {
    if (collection.definition.textSearch === undefined)
      cli.note(`${collection.name} has no search by words. --language adds it.`);
    return;
  }
  const change = changeOfLanguage(collection, language);
  if (change === undefined) return;
  const { job } = await cli.client.collections.change(collection.name, change);
  if (job !== undefined) await cli.watch(job.id);
  cli.note(`changed the collection ${collection.name}: ${wordsText(language)}`);
}

async function write(
  { consistency, copies, zones }: DocumentArguments,
  work: Selection & Plan,
  collection: Collection,
  cli: Cli,
): Promise<DocumentReport> {
  const interrupted = new AbortController();
  using _ = cli.onInterrupt(() =>
    interrupted.abort(new CommandError('interrupted', 'the import was interrupted')),
  );
  using bar = cli.progress('import');
  let last = noDocuments;
  try {
    return await importDocuments(cli.client, collection, work, {
      consistency,
      copies,
      zones,
      signal: AbortSignal.any([cli.signal, interrupted.signal]),
      onProgress: (progress) => bar.update(progress),
      onReport: (report) => {
        for (const { place, problem } of cli.options.json ? [] : report.failures.slice(last.failures.length))
          cli.warn(oneLine(`${place}: ${problem}`));
        last = report;
      },
    });
  } catch (cause) {
    cli.note(
      `What was written stays: ${counted(last.documents, 'document')}. The same command continues from there.`,
    );
    throw cause;
  }
}

async function preview(
  args: DocumentArguments,
  work: Found & Plan,
  existing: Collection | undefined,
  cli: Cli,
): Promise<number> {
  const documents: { source: string; title?: string; characters: number }[] = [];
  const failures = work.unlisted.map(({ place, problem }) => ({ place, problem }));
  using bar = cli.progress('read');
  for (const [done, file] of work.files.entries()) {
    bar.update({ done, total: work.files.length, unit: 'documents' });
    const read = await tryToRead(file, cli.signal);
    if (read instanceof FileError) failures.push(failedFile(file, read));
    else documents.push({ source: file.source, title: read.title, characters: read.text.length });
  }
  const language =
    args.language ??
    (existing === undefined
      ? await languageOfFiles(work.files, cli.signal)
      : existing.definition.textSearch?.language);
  if (!cli.options.json) {
    for (const { place, problem } of failures) cli.warn(oneLine(`${place}: ${problem}`));
    for (const question of questionsOf(work)) cli.warn(question);
  }
  const { gone, foreign, skipped } = work;
  const lines = [
    cli.table(documents, { SOURCE: (row) => row.source, CHARACTERS: (row) => row.characters }, 'no document'),
    ...(existing === undefined
      ? [`would create the collection ${args.collection}: ${wordsText(language!)}`]
      : []),
    ...gone.map((source) => oneLine(`would remove ${source}`)),
  ];
  cli.print({ documents, language, gone, foreign, skipped: skipped.length, failures }, lines.join('\n'));
  return failures.length === 0 ? exitCodes.done : exitCodes.failed;
}
