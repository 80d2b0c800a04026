/** Aliases: other names for collections. */
import { z } from 'zod';
import type { AliasView } from '#core/ddl/index.pg.ts';
import { isObject } from '#core/platform/requests/fields.ts';
import { operations } from '../operation.ts';
import { answer, filters, nothing, shortPage, shortPageQuery, shows, time } from '../schemas.ts';

const alias = shows<AliasView>()(
  z
    .object({
      name: z.string(),
      collection: z.string().describe('The collection that the name stands for.'),
      since: time,
      hidesCollection: z.boolean().describe('Whether there is also a collection with the name of the alias.'),
    })
    .meta({ id: 'Alias' }),
);

const params = z.object({ alias: z.string().describe('The name of the alias.') });
const from = filters.collection
  .optional()
  .describe(
    'Changes nothing unless the name stands for this collection now. A name that is no alias stands for itself.',
  );
const changesMax = 100;
const guide = 'guides/collections.md#aliases';
// The collections are not named in the path, so the gateway method itself checks the caller's rights on them.
const administers = { needs: ['collections:admin'], anywhere: true, repeatable: true, guide } as const;

export const aliasOperations = operations('aliases', {
  listAliases: {
    summary: 'All aliases.',
    guide,
    http: 'GET /v1/aliases',
    rpc: 'Collections/ListAliases',
    client: { itemsOf: 'aliases.list' },
    tool: { name: 'list_aliases', usage: 'Other tools take an alias in place of a collection.' },
    // Lists only the aliases of collections on which the caller has a right.
    needs: 'any key',
    query: shortPageQuery,
    answers: answer('By name.', shortPage(alias).meta({ id: 'AliasPage' })),
  },
  putAlias: {
    summary: 'Creates an alias, or points it to another collection.',
    http: 'PUT /v1/aliases/{alias}',
    rpc: 'Collections/PutAlias',
    client: 'aliases.put',
    ...administers,
    audit: { action: 'aliases.put', fields: ['alias', 'collection', 'from'] },
    params,
    body: z.strictObject({ collection: filters.collection, from }).meta({ id: 'AliasRequest' }),
    answers: answer('The alias.', alias),
  },
  deleteAlias: {
    summary: 'Removes an alias, if there is one. Its collection stays.',
    http: 'DELETE /v1/aliases/{alias}',
    rpc: 'Collections/DeleteAlias',
    client: 'aliases.delete',
    ...administers,
    audit: { action: 'aliases.delete', fields: ['alias', 'from'] },
    params,
    query: z.strictObject({ from }),
    answers: nothing,
  },
  changeAliases: {
    summary: 'Creates, points and removes several aliases in one decision: all or none.',
    http: 'POST /v1/aliases',
    rpc: 'Collections/ChangeAliases',
    client: 'aliases.change',
    ...administers,
    audit: {
      action: 'aliases.change',
      fields: ['alias', 'collection', 'from'],
      each: ({ changes }) => (Array.isArray(changes) ? changes.slice(0, changesMax).filter(isObject) : []),
    },
    body: z
      .strictObject({
        changes: z
          .array(
            z
              .strictObject({
                alias: filters.collection,
                collection: filters.collection.nullable().describe('Null removes the alias.'),
                from,
              })
              .meta({ id: 'AliasChange' }),
          )
          .min(1)
          .max(changesMax),
      })
      .meta({ id: 'AliasChanges' }),
    answers: answer(
      'Those of the aliases that exist now.',
      z.object({ aliases: z.array(alias) }).meta({ id: 'ChangedAliases' }),
    ),
  },
});
