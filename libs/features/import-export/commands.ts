import type { Stats } from 'node:fs';
import { command, type Catalog } from '#host/cli/command.ts';
import { CommandError, exitCodes, usageError } from '#host/cli/exit.ts';
import type { Cli } from '#host/cli/cli.ts';
import { choice, flag, names, text, waitOptions, waitsOf, type Given } from '#host/cli/options.ts';
import { counted, countText, oneLine } from '#host/cli/text.ts';
import { filter, patient } from '#host/cli/shared-options.ts';
import type { Collection } from '../../client/index.ts';
import type { FileProgress } from '../../files/import.ts';
import type { Source } from '../../files/source.ts';
import type { DataFile } from '../../files/table.ts';

const options = {
  create: flag('For tables: create the collection if it does not exist'),
  metric: choice('For a new collection: the distance', [
    'cosine',
    'l2',
    'inner-product',
    'l1',
    'hamming',
    'jaccard',
  ]),
  endpoint: text('name', 'For a new collection: the embedder (default: the only one)'),
  language: text('name', 'How documents are stemmed, such as german (default: detected)'),
  csv: flag('Read CSV from a pipe, or from a file with another ending'),
  id: text('column', 'The column of the ids (default: id, _id or uuid, else row numbers)'),
  rowNumbers: flag('Use row numbers as ids, from 0 and through all files'),
  idPrefix: text('text', 'Put this before each id, or before the source of each document'),
  embedding: text(
    'column',
    `The column of the embeddings, or 'dim_*' for a column per dimension (default: guessed)`,
  ),
  text: text('column', 'Instead: the column of the texts to embed (default: guessed)'),
  metadata: names('Only these columns become metadata (default: all others)'),
  with: text('file', 'For a .npy file: a file with the ids and further columns'),
  dryRun: flag('Show what would be imported, and write nothing'),
  ...waitOptions,
};

type ImportOptions = Given<typeof options> & {
  readonly collection: string;
  readonly file: readonly string[];
};

const importFiles = command({
  use: 'import <collection> <file...>',
  about: 'Import a folder of documents, or files with documents or tables',
  details:
    'Documents are Markdown, text, HTML or PDF. A repeat embeds what has changed, and removes what is gone from the ' +
    'folder. Tables are NDJSON, CSV, Parquet or .npy, also with gzip, and - is standard input. Rows replace those ' +
    'with the same id. What fails is listed, the rest is written, and the exit code is 1.',
  options,
  destroys: true,
  examples: [
    'pgquorum import docs ./folder',
    'pgquorum import docs train-*.parquet --create',
    'pgquorum import docs embeddings.npy --with titles.csv --create',
    'pgquorum import docs docs.csv --id sku --embedding title_vector --dry-run',
  ],
  run: async (args, cli) => {
    if (args.rowNumbers && args.id !== undefined)
      throw usageError('--id and --row-numbers exclude each other');
    if (args.text !== undefined && args.embedding !== undefined)
      throw usageError('--embedding and --text exclude each other');
    if (args.with !== undefined && args.file.length > 1) throw usageError('--with belongs to a single file');
    const { ColumnError, FileError } = await import('../../files/table.ts');
    try {
      if (await areDocuments(args)) return await (await import('./cli/documents.ts')).importPaths(args, cli);
      if (args.language !== undefined) throw usageError('--language is for documents, not for tables');
      for (const name of ['metric', 'endpoint'] as const)
        if (args[name] !== undefined && !args.create) throw usageError(`--${name} needs --create`);
      const files = await Promise.all(args.file.map((path) => fileAt(path, args.csv)));
      return await (args.dryRun ? preview(args, files, cli) : write(args, files, cli));
    } catch (cause) {
      if (!(cause instanceof FileError)) throw cause;
      const more =
        cause instanceof ColumnError ? ' The options are --embedding, --text, --id and --metadata.' : '';
      throw new CommandError('invalid_file', cause.message, { hint: cause.hint + more });
    }
  },
});

async function statOf(path: string): Promise<Stats> {
  const { stat } = await import('node:fs/promises');
  return stat(path).catch((cause: NodeJS.ErrnoException) => {
    throw usageError(`${path} cannot be read (${cause.code})`, 'Check the name of the file.');
  });
}

/** Looks at all paths, so that a misspelled one is noticed before anything is written. */
async function areDocuments(args: ImportOptions): Promise<boolean> {
  const { documentKindOf } = await import('../../files/document.ts');
  const isDocument = async (path: string): Promise<boolean> =>
    path !== '-' && ((await statOf(path)).isDirectory() || (!args.csv && documentKindOf(path) !== undefined));
  const kinds = await Promise.all(args.file.map(isDocument));
  if (!kinds.includes(true)) return false;
  const document = args.file[kinds.indexOf(true)]!;
  if (kinds.includes(false))
    throw usageError(
      `${document} is read as documents, but ${args.file[kinds.indexOf(false)]} is not`,
      'Import documents and tables separately. In a folder, other files are skipped.',
    );
  const { id, embedding, metadata, csv, rowNumbers } = args;
  const forTables = {
    id,
    embedding,
    text: args.text,
    metadata,
    with: args.with,
    csv,
    'row-numbers': rowNumbers,
  };
  const [name] = Object.entries(forTables).find(([, value]) => value !== undefined && value !== false) ?? [];
  if (name !== undefined)
    throw usageError(
      `--${name} is for tables, but ${document} is read as documents`,
      'Name the files of the tables. If one is CSV with another ending, add --csv.',
    );
  return true;
}

async function fileAt(path: string, isCsv: boolean): Promise<DataFile> {
  const { createReadStream } = await import('node:fs');
  const { buffer } = await import('node:stream/consumers');
  if (path === '-')
    return { name: 'standard input', isCsv, size: null, stream: () => webStream(process.stdin) };
  const found = await statOf(path);
  const stream = () => webStream(createReadStream(path));
  if (!found.isFile()) return { name: path, isCsv, size: null, stream };
  const slice = async (start: number, end: number): Promise<ArrayBuffer> =>
    new Uint8Array(
      end > start
        ? await buffer(createReadStream(path, { start, end: end - 1, highWaterMark: end - start }))
        : [],
    ).buffer;
  return { name: path, isCsv, size: found.size, stream, slice };
}

const webStream = (chunks: AsyncIterable<Uint8Array>): ReadableStream<Uint8Array> =>
  ReadableStream.from(chunks);

async function open(args: ImportOptions, file: DataFile, into?: Collection): Promise<Source> {
  const { openSource } = await import('../../files/source.ts');
  const { embedding, metadata, idPrefix } = args;
  const side = args.with === undefined ? undefined : await fileAt(args.with, args.csv);
  const texts = { text: args.text, field: into?.definition.embedder?.field };
  return openSource(file, {
    id: args.rowNumbers ? null : args.id,
    embedding,
    metadata,
    idPrefix,
    side,
    ...texts,
  });
}

const described = ({ name, format, id, embedding, text: texts, shape }: Source): string =>
  oneLine(
    `${name}: ${format}, ids from ${id ?? 'row numbers'}, ` +
      (texts === null ? `embeddings from ${embedding}` : `texts from ${texts.column}`) +
      (shape?.dimension === undefined ? '' : ` (${counted(shape.dimension, 'dimension')})`),
  );

async function preview(args: ImportOptions, files: readonly DataFile[], cli: Cli): Promise<void> {
  for (const file of files) {
    const source = await open(args, file);
    await source.close();
    const { name, format, total, columns, id, embedding, shape } = source;
    const rows = source.sample.slice(0, 5).map((row) => {
      const { place, problem } = row;
      return problem === undefined ? { id: row.item.id, metadata: row.item.metadata } : { place, problem };
    });
    const table = cli.table(rows, { ID: (row) => row.id, METADATA: (row) => row.metadata ?? row.problem });
    cli.print(
      { name, format, total, columns, id, embedding, text: source.text?.column, ...shape, rows },
      `${described(source)}\n${table}`,
    );
  }
}

async function created(
  { collection: name, create, metric, endpoint }: ImportOptions,
  source: Source,
  cli: Cli,
): Promise<Collection> {
  const { checkFits, definitionFor } = await import('../../files/import.ts');
  if (!create)
    throw new CommandError('collection_not_found', `collection ${name} does not exist`, {
      hint: 'Add --create to create it with the dimension of the file. pgquorum collections lists all.',
    });
  const definition = { ...definitionFor(source, { endpoint }), metric };
  checkFits(source, definition);
  const made = await cli.client.collections.put(name, definition);
  const { vectorType, dimension, metric: used, embedder } = made.definition;
  cli.note(
    `created the collection ${name}: ${vectorType}(${dimension}), ${used}${embedder ? `, by ${embedder.model}` : ''}`,
  );
  return made;
}

/** Rows without an id get their row number as id. Asks first if that would overwrite rows of an earlier import. */
async function confirmNumbers({ collection, idPrefix = '' }: ImportOptions, cli: Cli): Promise<void> {
  if (cli.options.yes === true) return;
  const { isTaken } = await import('../../files/import.ts');
  if (await isTaken(cli.client, collection, `${idPrefix}0`))
    await cli.confirm(
      `The ids are row numbers, and ${collection} already has a row ${idPrefix}0. Rows with the same ids will be ` +
        'replaced. --id-prefix keeps them apart.',
    );
}

async function write(args: ImportOptions, files: readonly DataFile[], cli: Cli): Promise<number> {
  const { importSource } = await import('../../files/import.ts');
  let collection = (await cli.client.collections.list()).find(({ name }) => name === args.collection);
  let last: FileProgress | undefined;
  for (const [at, file] of files.entries()) {
    const source = await open(args, file, collection);
    try {
      cli.note(described(source));
      collection ??= await created(args, source, cli);
      if (source.id === null && at === 0) await confirmNumbers(args, cli);
      using bar = cli.progress(files.length === 1 ? 'import' : `file ${at + 1} of ${files.length}`);
      bar.update({ done: 0, total: source.total, unit: 'rows' });
      const onProgress = (rows: Pick<FileProgress, 'done' | 'total'>) =>
        bar.update({ ...rows, unit: 'rows' });
      const sent = { before: last, ...waitsOf(args), onProgress };
      for await (const progress of importSource(cli.client, collection, source, sent)) {
        const { failures } = progress;
        for (const failure of cli.options.json ? [] : failures.slice(last?.failures.length))
          cli.warn(oneLine(`${failure.place}: ${failure.problem}`));
        last = progress;
      }
    } catch (cause) {
      if (last !== undefined)
        cli.note(`The rows that were written stay: at least ${countText(last.written)}.`);
      throw cause;
    } finally {
      await source.close();
    }
  }
  const { written, failed, truncated, failures } = last!;
  if (truncated > 0)
    cli.warn(
      `the model has read only the beginning of ${counted(truncated, 'text')}; import long texts as documents, ` +
        'which are split into passages',
    );
  const summary = `imported ${counted(written, 'row')} into ${args.collection}`;
  cli.print(
    { written, failed, ...(truncated > 0 && { truncated }), failures },
    failed === 0 ? summary : `${summary}; ${countText(failed)} failed`,
  );
  return failed === 0 ? exitCodes.done : exitCodes.failed;
}

const exportRows = command({
  use: 'export <collection>',
  about: 'Print the rows as lines of JSON, which import reads',
  details: 'If a connection breaks, the export goes on. It is complete only if the exit code is 0.',
  options: {
    filter,
    versions: flag('Also print the version of each row'),
    columns: flag('Also print all other columns of the table'),
  },
  examples: [
    'pgquorum export docs > docs.ndjson',
    `pgquorum export docs --filter '{"lang": "en"}' | gzip > en.ndjson.gz`,
  ],
  run: async ({ collection, versions, columns, ...args }, cli) => {
    const { vectors } = cli.client;
    const chosen = { filter: args.filter };
    // Checks first that the gateway answers, because the export would retry for a long time.
    await cli.client.alive();
    const hasBar = process.stderr.isTTY && !process.stdout.isTTY;
    const total = hasBar ? (await vectors.count(collection, chosen, patient)).count : null;
    using bar = cli.progress('export');
    const include = [
      'crdt',
      ...(versions ? (['version'] as const) : []),
      ...(columns ? (['columns'] as const) : []),
    ] as const;
    let done = 0;
    for await (const line of vectors.exportLines(collection, { ...chosen, include, signal: cli.signal })) {
      await cli.streamJson(line);
      if (!process.stdout.isTTY) bar.update({ done: ++done, total, unit: 'rows' });
    }
  },
});

export const commands: Catalog = {
  Data: [importFiles, exportRows],
};
