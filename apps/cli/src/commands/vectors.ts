/** The commands that write, read, search and watch single rows. */
import type {
  Embedding,
  FailedItem,
  Metadata,
  StoredVector,
  VectorPatch,
  WrittenItem,
} from '../../../../libs/client/index.ts';
import type { Cli } from '#host/cli/cli.ts';
import { command } from '#host/cli/command.ts';
import { CommandError, exitCodes, usageError } from '#host/cli/exit.ts';
import { exitCodeOf, sentenceOf } from '#host/cli/failure.ts';
import { consistency, flag, json, text, waitOptions, waitsOf } from '#host/cli/options.ts';
import { fieldsText, oneLine } from '#host/cli/text.ts';
import { embedding } from '#host/cli/shared-options.ts';

export const metadata = json<Metadata>('An object, or @file');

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
  options: { embedding, metadata, ...waitOptions },
  examples: [
    `pgquorum put docs a --embedding '[1, 0, 0]' --metadata '{"title": "Apples"}'`,
    `pgquorum put articles a --metadata '{"body": "Apples ripen in autumn."}'`,
  ],
  run: async (args, cli) => {
    if (args.embedding === undefined && args.metadata === undefined)
      throw usageError('--embedding is missing', 'With an embedder, give the text in --metadata instead.');
    const item = { id: args.id, embedding: args.embedding, metadata: args.metadata };
    const answer = await cli.client.vectors.upsert(args.collection, [item], waitsOf(args));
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
    ...waitOptions,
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
      ...waitsOf(args),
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

async function printReplicas(cli: Cli, collection: string, id: string): Promise<void> {
  cli.list(
    { items: await cli.client.vectors.replicas(collection, id) },
    {
      NODE: ({ node }) => node,
      STATE: ({ state, problem }) => (problem === undefined ? state : `${state}: ${problem}`),
      VERSION: ({ version }) => version?.text,
      'WRITTEN ON': ({ version }) => version?.origin,
    },
    'no node holds the shard of this row',
  );
}

export const get = command({
  use: 'get <collection> <ids...>',
  about: 'Read rows by their ids',
  details: 'The exit code is 1 if a row does not exist. Only --json shows a long vector in full.',
  options: {
    consistency,
    siblings: flag('Also show the losing rows of open conflicts'),
    replicas: flag('Instead of the row, show which version of it each node has'),
  },
  examples: [
    'pgquorum get docs a b',
    'pgquorum get docs a --consistency quorum --json',
    'pgquorum get docs a --replicas',
  ],
  run: async ({ collection, ids, siblings, replicas, consistency: level }, cli) => {
    if (replicas) {
      if (ids.length > 1 || siblings || level !== undefined)
        throw usageError('--replicas takes one id, and neither --siblings nor --consistency');
      return printReplicas(cli, collection, ids[0]!);
    }
    const include = siblings ? 'siblings' : undefined;
    const items = await cli.client.vectors.getAll(collection, ids, { consistency: level, include });
    cli.warnIfStale(...items.map((item) => ('error' in item ? item.error : item)));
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
  options: waitOptions,
  examples: ['pgquorum delete docs a b'],
  run: async ({ collection, ids, ...args }, cli) => {
    const answer = await cli.client.vectors.deleteAll(collection, ids, waitsOf(args));
    const [deleted, exitCode] = sorted<WrittenItem>(answer.results, cli);
    cli.print(answer, deleted.map((row) => writtenText('deleted', row)).join('\n'));
    return exitCode;
  },
});
