/**
 * Aliases: other names for collections. One command changes any number of aliases atomically. Pure.
 *
 * Invariant: an alias points to a collection that exists, and never to another alias. It may have the name of a
 * collection. That collection is then hidden, and data calls reach it only through another alias.
 */
import { PgquorumError } from '../platform/errors/error.ts';
import { collectionNamed, type DecidedAlias, type Topology } from './topology.ts';

/** The number of aliases is limited, because gateways read all of them whenever the topology has changed. */
const aliasesMax = 1000;

export interface AliasChange {
  readonly alias: string;
  /** Null removes the alias. */
  readonly collection: string | null;
  /** The collection that the name must stand for before the change. A name that is no alias stands for itself. */
  readonly from: string;
  /** Whether a new alias may hide a collection of its name. */
  readonly mayHide: boolean;
}

export interface AliasCommand {
  readonly kind: 'change-aliases';
  readonly changes: readonly AliasChange[];
}

/** The collection that a name in a data call stands for. */
export const standsFor = ({ aliases }: Pick<Topology, 'aliases'>, name: string): string =>
  aliases.get(name)?.collection ?? name;

export const aliasesOf = ({ aliases }: Pick<Topology, 'aliases'>, collection: string): string[] =>
  [...aliases].flatMap(([name, alias]) => (alias.collection === collection ? [name] : [])).toSorted();

/** Whether the aliases already have the wanted targets. A repeated request then succeeds, whatever its `from` says. */
const isDone = ({ aliases }: Topology, changes: readonly AliasChange[]): boolean =>
  changes.every(({ alias, collection }) => (aliases.get(alias)?.collection ?? null) === collection);

export function changedAliases(
  topology: Topology,
  changes: readonly AliasChange[],
  at: string,
): ReadonlyMap<string, DecidedAlias> {
  if (isDone(topology, changes)) return topology.aliases;
  const aliases = new Map(topology.aliases);
  for (const change of changes) {
    const { alias, collection } = change;
    checkChange(topology, change);
    if (collection === null) aliases.delete(alias);
    else if (aliases.get(alias)?.collection !== collection) aliases.set(alias, { collection, since: at });
  }
  if (aliases.size > aliasesMax)
    throw new PgquorumError('invalid_request', `a cluster can have at most ${aliasesMax} aliases`);
  return aliases;
}

/** The errors name only what the request has named: the caller may have no rights on the alias's current collection. */
function checkChange(topology: Topology, { alias, collection, from, mayHide }: AliasChange): void {
  if (standsFor(topology, alias) !== from)
    throw new PgquorumError('alias_mismatch', `${alias} does not stand for ${from}`);
  if (collection === null) return;
  if (collection === alias)
    throw new PgquorumError(
      'invalid_request',
      `alias ${alias} cannot point to its own name: remove the alias`,
    );
  if (collectionNamed(topology, collection).live === null)
    throw new PgquorumError('collection_not_found', `collection ${collection}`);
  if (!mayHide && !topology.aliases.has(alias) && collectionNamed(topology, alias).live !== null)
    throw new PgquorumError(
      'name_taken',
      `${alias} is a collection: to hide it behind an alias of its name, send "from": "${alias}"`,
    );
}

export function checkNoAlias({ aliases }: Topology, name: string): void {
  if (aliases.has(name))
    throw new PgquorumError('name_taken', `${name} is an alias, so no collection can get this name`);
}

export function checkUnaliased(topology: Topology, collection: string): void {
  const names = aliasesOf(topology, collection);
  if (names.length > 0)
    throw new PgquorumError(
      'collection_has_alias',
      `collection ${collection} has the alias ${names.join(', ')}`,
    );
}

export const describeAliasCommand = ({ changes }: AliasCommand): string =>
  changes
    .map(({ alias, collection }) =>
      collection === null ? `remove alias ${alias}` : `point alias ${alias} to ${collection}`,
    )
    .join(', ');
