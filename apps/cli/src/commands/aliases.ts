/** The commands for aliases. */
import { command, group } from '#host/cli/command.ts';
import { usageError } from '#host/cli/exit.ts';
import { text } from '#host/cli/options.ts';
import { collectionOf } from '../table-names.ts';

const from = text('collection', 'Do nothing unless the name stands for this collection now');

const list = command({
  use: 'list',
  about: 'List the aliases',
  examples: ['pgquorum aliases'],
  run: async (_, cli) =>
    cli.list(
      { items: await cli.client.aliases.list() },
      {
        ALIAS: (alias) => alias.name,
        COLLECTION: (alias) => alias.collection,
        SINCE: (alias) => alias.since,
        NOTE: (alias) => (alias.hidesCollection ? `hides the collection ${alias.name}` : ''),
      },
      'There is no alias yet. To make one: pgquorum aliases set docs docs_v1',
    ),
});

const set = command({
  use: 'set <alias> <collection>',
  about: 'Create an alias, or point it to another collection',
  details: 'To hide a collection behind an alias of its name, give that name as --from.',
  options: { from },
  examples: ['pgquorum aliases set docs docs_v1', 'pgquorum aliases set docs docs_v2 --from docs_v1'],
  run: async ({ alias, collection, from: before }, cli) => {
    const made = await cli.client.aliases.put(alias, { collection, from: before });
    cli.print(made, `${alias} stands for ${collection}`);
  },
});

const remove = command({
  use: 'remove <alias>',
  about: 'Remove an alias, and keep its collection',
  options: { from },
  examples: ['pgquorum aliases remove docs_before'],
  run: async ({ alias, from: before }, cli) => {
    await cli.client.aliases.delete(alias, { from: before });
    cli.print({ alias }, `there is no alias ${alias} any more`);
  },
});

const change = command({
  use: 'change <changes...>',
  about: 'Change several aliases in one decision',
  details:
    'Each change is alias=collection, or alias=from:collection. Without a collection it removes the alias.',
  examples: ['pgquorum aliases change docs=docs_v1:docs_v2 notes=notes_v2 trial='],
  run: async (args, cli) => {
    const resolve = (word: string) => collectionOf(word, () => cli.client.collections.list());
    const changes = await Promise.all(
      args.changes.map(async (changeText) => {
        const [, alias, before, collection] = /^(\w+)=(?:([^:=]+):)?([^:=]*)$/.exec(changeText) ?? [];
        if (alias === undefined)
          throw usageError(`${changeText} is not alias=collection or alias=from:collection`);
        return {
          alias,
          from: before && (await resolve(before)),
          collection: collection ? await resolve(collection) : null,
        };
      }),
    );
    const lines = changes.map(({ alias, collection }) =>
      collection === null ? `there is no alias ${alias} any more` : `${alias} stands for ${collection}`,
    );
    cli.print(await cli.client.aliases.change({ changes }), lines.join('\n'));
  },
});

export const aliases = group('aliases', 'List, set and remove other names of collections', [
  list,
  set,
  remove,
  change,
]);
