/**
 * The event trigger turns a table into a collection inside the user's transaction, where none of our processes takes
 * part. So each node keeps the statements of tables/install.ts with placeholders for the names, one set for each
 * kind of key. pgquorum.fill_template puts the names in. Pure.
 */
import { anyType } from '../../tables/key-types.ts';
import { definedInTable, type CollectionDefinition, type CollectionTable } from '../../tables/definition.ts';
import { versionEpoch } from '../../tables/epoch.ts';
import { forgetStatements } from '../../tables/forget.ts';
import { detachStatements, installStatements } from '../../tables/install.ts';
import { stampCtes } from '../../tables/unversioned-rows.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { small } from '../tables/existing-table.ts';

/** A row of pgquorum.install_template. */
export interface InstallTemplate {
  readonly key_types: readonly string[];
  readonly definition: CollectionDefinition;
  readonly statements: readonly string[];
  readonly stamp: string | null;
}

/** The definition that all templates share. pgquorum.definition_for adds the columns for embeddings and metadata. */
const definition: CollectionDefinition = {
  dimension: 0,
  metric: 'cosine',
  vectorType: 'vector',
  shards: small.shards,
  writes: 'any',
  conflicts: { strategy: 'lww' },
  index: { type: 'none' },
  attached: { embedding: null, metadata: null, updatedAt: null, withSchema: true },
};

/**
 * The key types that get a template. A template for `any` has the code for every type, and pgquorum.fill_template
 * removes what the actual type does not need. The most common key types have their own templates, because keys of these
 * types need no length check.
 */
const keys: readonly (readonly string[])[] = [
  ['bigint'],
  ['uuid'],
  ...[1, 2, 3, 4, 5, 6].map((columns) => Array<string>(columns).fill('any')),
];

const tableWith = (types: readonly string[]): CollectionTable => ({
  ...definedInTable(definition),
  collection: 'pgquorum_name_',
  schema: 'pgquorum_schema_',
  table: 'pgquorum_table_',
  key: types.map((type, at) => ({
    name: `pgquorum_key_${at}_`,
    versionName: `pgquorum_version_key_${at}_`,
    type: type === 'any' ? anyType(at) : type,
    collation: `pgquorum_collation_${at}_`,
  })),
});

/**
 * A placeholder for the epoch of the collection. Its digits appear nowhere else in the statements, so it can be
 * replaced as text.
 */
const someEpoch = 987_654_321;

export function installTemplates(ownRole: string): InstallTemplate[] {
  const keyless = tableWith([]);
  const removal = [...detachStatements(keyless), ...forgetStatements(keyless.collection)];
  const installing = keys.map((types) => {
    const table = tableWith(types);
    const rows = `${quoteTable({ schema: table.schema, name: table.table })} t`;
    return {
      key_types: types,
      definition,
      statements: installStatements(table, definition, ownRole, someEpoch).map((statement) =>
        statement.replace(String(versionEpoch(someEpoch)), `pgquorum_epoch_::bigint * ${versionEpoch(1)}`),
      ),
      stamp: `with ${stampCtes({ ...table, updatedAt: null }, rows)} select count(*) from inserted`,
    };
  });
  return [{ key_types: [], definition, statements: removal, stamp: null }, ...installing];
}
