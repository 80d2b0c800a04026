/**
 * Lets users name a collection by its table. The collection of table `Doc` has a name such as `doc_5b1e09c7`, which
 * nobody remembers. A word that could be the name of a collection always means that collection.
 */
import type { Cli } from '#host/cli/cli.ts';
import type { Command, NamedTable } from '#host/cli/command.ts';
import { CommandError, usageError } from '#host/cli/exit.ts';

/** Returns the collection that `word` means: `docs`, `Doc`, `"Doc"` or `sales.Doc`. */
export async function collectionOf(
  word: string,
  list: () => Promise<readonly NamedTable[]>,
): Promise<string> {
  if (/^[a-z][a-z0-9_]{0,47}$/.test(word)) return word;
  const plain = word.replaceAll(/"((?:[^"]|"")*)"/g, (_, name: string) => name.replaceAll('""', '"'));
  const all = (await list()).map(({ name, table = { schema: 'public', name } }) => ({
    name,
    short: table.name,
    long: `${table.schema}.${table.name}`,
  }));
  const exact = all.find(({ long }) => long === plain || long === `public.${plain}`);
  if (exact !== undefined) return exact.name;
  const found = all.filter(({ short }) => short === plain);
  const tables = [...new Set(found.map(({ long }) => long))];
  if (tables.length > 1)
    throw usageError(`several tables are named ${word}`, `Write ${tables.join(' or ')}.`);
  if (found.length > 0) return found[0]!.name;
  throw new CommandError('collection_not_found', `${word} is neither a collection nor a replicated table`, {
    hint: 'The name of a collection has only lower-case letters, digits and _. pgquorum collections lists all.',
  });
}

/** Applies `collectionOf` to all arguments and options of the command that take a collection. */
export async function withCollectionNames(
  command: Command,
  args: Readonly<Record<string, unknown>>,
  cli: Cli,
): Promise<Record<string, unknown>> {
  const list = () => command.collections?.(args as never, cli) ?? cli.client.collections.list();
  const resolved = { ...args };
  for (const [name, value] of Object.entries(args)) {
    if ((command.options?.[name]?.value ?? name) !== 'collection' || value === undefined) continue;
    const names = await Promise.all(
      [value as string | string[]].flat().map((word) => collectionOf(word, list)),
    );
    resolved[name] = Array.isArray(value) ? names : names[0];
  }
  return resolved;
}
