/** The commands for the embedder of a collection. */
import type { ReembedJob } from '../embedders/reembed.ts';
import type { EmbedderRequest } from '../../../client/index.ts';
import { command } from '#host/cli/command.ts';
import { usageError } from '#host/cli/exit.ts';
import { flag, integer, text } from '#host/cli/options.ts';
import { endpoint } from '#host/cli/shared-options.ts';

const embedderOptions = {
  field: text('field', 'The field of the metadata that has the text'),
  column: text('column', 'Instead: the column that has the text'),
  endpoint,
  model: text('name', 'The model (default: that of the endpoint)'),
  passagePrefix: text('text', 'Is put before the text of a row'),
  queryPrefix: text('text', 'Is put before the text of a search'),
  dimensions: integer('Asks the endpoint for shortened vectors', 1),
};

const embedderOf = (request: EmbedderRequest): EmbedderRequest =>
  Object.fromEntries(
    Object.entries(request).filter(([name, value]) => name in embedderOptions && value !== undefined),
  );

export const embedders = command({
  use: 'embedders',
  about: 'List the endpoints that can embed texts',
  examples: ['pgquorum collections embedders'],
  run: async (_, cli) =>
    cli.list(
      { items: await cli.client.collections.embedders() },
      { NAME: (embedder) => embedder.name, MODEL: (embedder) => embedder.model },
      'There is none. Set PGQUORUM_EMBEDDERS, or start pgquorum with --local-model.',
    ),
});

export const embed = command({
  use: 'embed <collection>',
  about: 'Let a model make the embeddings of a collection from a text of each row',
  details:
    'Rows without an embedding then get one. Those that have one keep it, so it must be of the same model.',
  options: { ...embedderOptions, off: flag('Remove the embedder; the embeddings stay') },
  examples: ['pgquorum collections embed papers --column abstract', 'pgquorum collections embed docs --off'],
  run: async (args, cli) => {
    const embedder = embedderOf(args);
    if (args.off === Object.keys(embedder).length > 0)
      throw usageError('give --field or --column, or only --off');
    const changed = await cli.client.collections.change(args.collection, {
      embedder: args.off ? null : embedder,
    });
    const now = changed.definition.embedder;
    cli.print(
      changed,
      now === undefined
        ? `${changed.name} has no embedder now`
        : `${changed.name} embeds ${now.field ?? now.column} with ${now.model}\n` +
            `The rows that still wait: pgquorum collections show ${changed.name}`,
    );
  },
});

export const reembed = command({
  use: 'reembed <collection>',
  about: 'Move a collection to another model',
  details:
    'A job embeds all rows into a new column, and then switches to it. Reads and writes go on meanwhile.',
  options: {
    ...embedderOptions,
    into: text('column', 'For an attached table: the new column'),
    allowMissing: flag('Switch even if rows lose their embedding by that'),
  },
  startsJob: true,
  examples: ['pgquorum collections reembed docs --model text-embedding-3-large'],
  run: async (args, cli) => {
    const { collection, into, allowMissing } = args;
    const started = await cli.client.collections.reembed(collection, {
      ...embedderOf(args),
      into,
      allowMissing,
    });
    const done = await cli.follow<ReembedJob['result']>(started);
    cli.print(done, `${collection} uses ${done.model} now; its vectors are in the column ${done.column}`);
  },
});
