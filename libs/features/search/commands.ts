/** The commands that search, and that list the endpoints for reranking. */
import { command, extension, type Catalog } from '#host/cli/command.ts';
import { usageError } from '#host/cli/exit.ts';
import { decimal, flag, integer, json, text, withDefault } from '#host/cli/options.ts';
import { widthOfStream } from '#host/cli/terminal.ts';
import { bold, dim, folded, oneLine } from '#host/cli/text.ts';
import { contentText, embedding, fields } from '#host/cli/shared-options.ts';
import type { Match, Metadata, SearchRequest } from '../../client/index.ts';

/** Shows the passages of documents in full, because a table would cut them off. Undefined for other rows. */
async function passagesText(matches: readonly Match[]): Promise<string | undefined> {
  const { placeOf } = await import('../../files/document.ts');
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

const search = command({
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
    cli.warnIfStale(answer);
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
    const ways = (answer.explain ?? []).map(
      ({ node, way, quantization, codes, fields: tested, candidates, ms }) => {
        const by = tested === undefined ? '' : `, filtered there by ${tested.join(', ')}`;
        const ranked =
          codes === undefined ? '' : `, ${candidates} candidates from the codes in the ${codes}${by}`;
        return dim(
          `${node}: ${way}${quantization ? ` (${quantization})` : ''}${ranked}, ${ms.toFixed(1)} ms`,
        );
      },
    );
    cli.print(answer, [matches, ...ways].join('\n'));
  },
});

const rerankers = command({
  use: 'rerankers',
  about: 'List the endpoints that can rerank the matches of a search',
  examples: ['pgquorum collections rerankers'],
  run: async (_, cli) =>
    cli.list(
      { items: await cli.client.collections.rerankers() },
      { NAME: (reranker) => reranker.name, MODEL: (reranker) => reranker.model },
      'There is none. Set PGQUORUM_RERANKERS, or start pgquorum with --local-model.',
    ),
});

export const commands: Catalog = {
  Data: [search, extension('collections', [rerankers])],
};
