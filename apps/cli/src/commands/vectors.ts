/** The commands that write, read, search and watch single rows. */
import type {
  Embedding,
  EmbeddingInput,
  FailedItem,
  Match,
  Metadata,
  SearchRequest,
  StoredVector,
  VectorPatch,
  WrittenItem,
} from '../../../../libs/client/index.ts';
import type { Cli } from '#host/cli/cli.ts';
import { command } from '#host/cli/command.ts';
import { CommandError, exitCodes, usageError } from '#host/cli/exit.ts';
import { exitCodeOf, sentenceOf } from '#host/cli/failure.ts';
import { consistency, decimal, flag, integer, json, names, text, withDefault } from '#host/cli/options.ts';
import { widthOfStream } from '#host/cli/terminal.ts';
import { bold, dim, fieldsText, folded, oneLine } from '#host/cli/text.ts';

export const embedding = json<EmbeddingInput>('The vector, or @file');
export const metadata = json<Metadata>('An object, or @file');
export const fields = names('Only these fields of the metadata, or $columns.<name>');

/** The metadata of a row, with the columns that --fields names. */
export const contentText = (row: Pick<Match, 'metadata' | 'columns'>): string =>
  JSON.stringify(row.columns === undefined ? row.metadata : Object.assign({}, row.metadata, row.columns));

function embeddingText(vector: Embedding | null): string {
  if (!Array.isArray(vector)) return JSON.stringify(vector);
  return vector.length <= 8
    ? `[${vector.join(', ')}]`
    : `[${vector.slice(0, 6).join(', ')}, … ${vector.length} values]`;
}

/** Describes a written row. `acks` is missing if the API key lacks topology:read, which hides the names of nodes. */
const writtenText = (
  verb: string,
  { id, version, acks, truncated }: Pick<WrittenItem, 'id' | 'version'> & Partial<WrittenItem>,
): string =>
  `${oneLine(id)} is ${verb}: version ${version.text}${acks === undefined ? '' : `, on ${acks.join(', ')}`}` +
  (truncated ? '\nThe text is longer than the model reads. Its end is stored, but not embedded.' : '');

/** Prints a warning for each failed item. Returns the successful items and the exit code. */
function sorted<Item extends object>(items: readonly (Item | FailedItem)[], cli: Cli): [Item[], number] {
  const failed = items.filter((item): item is FailedItem => 'error' in item);
  for (const { id, error } of failed)
    cli.warn(oneLine(error.code === 'vector_not_found' ? sentenceOf(error) : `${id}: ${error.detail}`));
  const good = items.filter((item): item is Item => !('error' in item));
  return [good, failed[0] === undefined ? exitCodes.done : exitCodeOf(failed[0].error.code)];
}

export const put = command({
  use: 'put <collection> <id>',
  about: 'Write a row, or replace it',
  details: 'A collection with an embedder needs no --embedding. It embeds the text in the metadata.',
  options: { embedding, metadata, consistency },
  examples: [
    `pgquorum put docs a --embedding '[1, 0, 0]' --metadata '{"title": "Apples"}'`,
    `pgquorum put articles a --metadata '{"body": "Apples ripen in autumn."}'`,
  ],
  run: async (args, cli) => {
    if (args.embedding === undefined && args.metadata === undefined)
      throw usageError('--embedding is missing', 'With an embedder, give the text in --metadata instead.');
    const item = { id: args.id, embedding: args.embedding, metadata: args.metadata };
    const answer = await cli.client.vectors.upsert(args.collection, [item], {
      consistency: args.consistency,
    });
    cli.print(answer, writtenText('written', answer.results[0] as WrittenItem));
  },
});

export const patch = command({
  use: 'patch <collection> <id>',
  about: 'Change a part of a row',
  options: {
    metadata: { ...metadata, about: 'The fields to set; null removes one' },
    embedding,
    crdt: json<VectorPatch['crdt']>('Operations on CRDT fields'),
    ifMatch: text('version', 'Only if this is the current version'),
    consistency,
  },
  examples: [
    `pgquorum patch docs a --metadata '{"year": 2024}'`,
    `pgquorum patch shop a --crdt '{"views": {"increment": 1}}'`,
  ],
  run: async (args, cli) => {
    const { collection, id, crdt, ifMatch } = args;
    const request = { crdt, metadata: args.metadata, embedding: args.embedding };
    const written = await cli.client.vectors.patch(collection, id, request, {
      ifMatch,
      consistency: args.consistency,
    });
    cli.print(written, writtenText('changed', written));
  },
});

const rowText = (row: StoredVector): string =>
  fieldsText({
    id: row.id,
    embedding: embeddingText(row.embedding),
    metadata: JSON.stringify(row.metadata),
    crdt: JSON.stringify(row.crdt),
    version: row.version?.text,
    ...Object.fromEntries(
      (row.siblings ?? []).map((sibling) => [
        `conflict ${sibling.conflictId}`,
        sibling.deleted === true ? 'deleted' : JSON.stringify(sibling.metadata),
      ]),
    ),
  });

export const get = command({
  use: 'get <collection> <ids...>',
  about: 'Read rows by their ids',
  details: 'The exit code is 1 if a row does not exist. Only --json shows a long vector in full.',
  options: { consistency, siblings: flag('Also show the losing rows of open conflicts') },
  examples: ['pgquorum get docs a b', 'pgquorum get docs a --consistency quorum --json'],
  run: async ({ collection, ids, siblings, consistency: level }, cli) => {
    const include = siblings ? 'siblings' : undefined;
    const items = await cli.client.vectors.getAll(collection, ids, { consistency: level, include });
    if (items.length === 1 && 'error' in items[0]!) {
      const { error } = items[0];
      throw new CommandError(error.code, sentenceOf(error), { exitCode: exitCodeOf(error.code) });
    }
    const [rows, exitCode] = sorted<StoredVector>(items, cli);
    cli.print({ items }, rows.map(rowText).join('\n\n'));
    return exitCode;
  },
});

export const deleteRows = command({
  use: 'delete <collection> <ids...>',
  about: 'Delete rows by their ids',
  options: { consistency },
  examples: ['pgquorum delete docs a b'],
  run: async ({ collection, ids, consistency: level }, cli) => {
    const answer = await cli.client.vectors.deleteAll(collection, ids, { consistency: level });
    const [deleted, exitCode] = sorted<WrittenItem>(answer.results, cli);
    cli.print(answer, deleted.map((row) => writtenText('deleted', row)).join('\n'));
    return exitCode;
  },
});

/** Shows the passages of documents in full, because a table would cut them off. Undefined for other rows. */
async function passagesText(matches: readonly Match[]): Promise<string | undefined> {
  const { placeOf } = await import('../../../../libs/files/document.ts');
  const width = Math.min(widthOfStream(process.stdout), 120) - 2;
  const blocks = matches.map(({ metadata: fieldsOfRow, score }) => {
    const place = placeOf(fieldsOfRow);
    const { text: passage } = (fieldsOfRow ?? {}) as Record<string, unknown>;
    if (place === undefined || typeof passage !== 'string') return undefined;
    const lines = passage
      .replaceAll('\t', '  ')
      .split(/\n+/)
      .flatMap((part) => (part.length <= width ? [part] : folded(part, width)));
    const head = `${bold(oneLine(place.label))}  ${dim(`score ${score.toFixed(3)}`)}`;
    return [head, ...lines.map((part) => `  ${oneLine(part)}`)].join('\n');
  });
  return blocks.length === 0 || blocks.includes(undefined) ? undefined : blocks.join('\n\n');
}

export const search = command({
  use: 'search <collection>',
  about: 'Find the rows nearest to a text, a vector or another row',
  options: {
    embedding,
    like: text('id', 'Search near the vector of this row'),
    text: text('words', 'By meaning with an embedder, by words with a text search, or by both'),
    allWords: flag('Rows need all words of --text, which may then have quotes, "or" and "-"'),
    textWeight: decimal('How much the text counts beside the vector, from 0 to 1'),
    rerank: flag('Let a model sort the best rows again, by how well they answer --text'),
    reranker: text('name', 'The same, with this name in PGQUORUM_RERANKERS'),
    rerankCandidates: integer('How many rows the reranker gets. Default: 30', 1),
    limit: { ...withDefault(integer('How many rows, or groups', 1), '10'), short: 'k' },
    offset: integer('Leave out this many of the best', 0),
    groupBy: text('field', 'Show the best rows of the best groups by this field'),
    groupSize: integer('How many rows of each group', 1),
    filter: json<Metadata>('Only rows whose metadata passes this filter'),
    fields,
    maxDistance: decimal('Only rows that are at most this far away'),
    recall: decimal('The share of the nearest rows to find, from 0.5 to 1. Default: 0.99'),
    efSearch: integer('How many candidates an HNSW index keeps', 1),
    candidates: integer('How many rows of a quantized HNSW index are ranked by their whole vectors', 1),
    exact: flag('Compare all rows instead of using the index'),
    allowPartial: flag('Leave out the shards that no available node holds'),
    explain: flag('Also show how each node has searched'),
  },
  examples: [
    "pgquorum search docs --text 'When do apples ripen?' -k 3",
    `pgquorum search docs --like a --filter '{"year": {"$gte": 2020}}'`,
  ],
  run: async (args, cli) => {
    const { like: id, limit: k, filter, maxDistance, efSearch, exact, allowPartial, explain } = args;
    if (args.embedding !== undefined && id !== undefined)
      throw usageError('--embedding and --like exclude each other');
    if ((args.embedding ?? id ?? args.text) === undefined)
      throw usageError('give --embedding, --like or --text');
    if (args.groupSize !== undefined && args.groupBy === undefined)
      throw usageError('--group-size needs --group-by');
    const rerank = { endpoint: args.reranker, candidates: args.rerankCandidates };
    const isReranked = args.rerank || (rerank.endpoint ?? rerank.candidates) !== undefined;
    const near = { embedding: args.embedding, id, text: args.text };
    const request = {
      ...near,
      textMatch: args.allWords ? 'all' : undefined,
      textWeight: args.textWeight,
      rerank: isReranked ? rerank : undefined,
      k,
      offset: args.offset,
      groupBy: args.groupBy === undefined ? undefined : { field: args.groupBy, size: args.groupSize },
      filter,
      fields: args.fields,
      maxDistance,
      recall: args.recall,
      efSearch,
      candidates: args.candidates,
      exact,
      allowPartial,
      explain,
      include: ['metadata'],
    };
    const answer = await cli.client.vectors.search(args.collection, request as SearchRequest);
    if (answer.partial)
      cli.warn(`only ${answer.shardsSearched} of ${answer.shardsTotal} shards were searched`);
    const passages = args.groupBy === undefined ? await passagesText(answer.matches) : undefined;
    const matches =
      passages ??
      cli.table(
        answer.matches,
        {
          ...(args.groupBy === undefined ? {} : { GROUP: (match: Match) => JSON.stringify(match.group) }),
          ID: (match) => match.id,
          SCORE: (match) => match.score,
          DISTANCE: (match) => match.distance,
          METADATA: contentText,
        },
        'no row matches',
      );
    const ways = (answer.explain ?? []).map(({ node, way, quantization, codes, candidates, ms }) => {
      const ranked = codes === undefined ? '' : `, ${candidates} candidates from the codes in the ${codes}`;
      return dim(`${node}: ${way}${quantization ? ` (${quantization})` : ''}${ranked}, ${ms.toFixed(1)} ms`);
    });
    cli.print(answer, [matches, ...ways].join('\n'));
  },
});

export const tail = command({
  use: 'tail <collection>',
  about: 'Print the changes of a collection as they are committed, until Ctrl-C',
  options: {
    from: text('position', 'Continue after this position of an earlier --json output'),
    limit: integer('End after so many changes', 1),
  },
  examples: ['pgquorum tail docs', 'pgquorum tail docs --json'],
  run: async ({ collection, from, limit = Infinity }, cli) => {
    const { client, signal } = cli;
    // Checks first that the gateway answers, because the change stream would retry forever.
    await client.alive();
    from ??= await client.position(collection, { signal });
    cli.note(`waiting for changes of ${collection}`);
    for await (const change of client.changes(collection, { from, signal })) {
      const { committedAt, origin, op, key, row } = change;
      const { id: _, embedding: __, ...columns } = row ?? {};
      const values = Object.keys(columns).length === 0 ? '' : `  ${JSON.stringify(columns)}`;
      await cli.stream(change, () => oneLine(`${dim(committedAt)}  ${origin}  ${op}  ${key}${values}`));
      if (--limit === 0) return;
    }
    signal.throwIfAborted();
  },
});
