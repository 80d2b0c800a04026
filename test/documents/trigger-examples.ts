/** Makes the files in docs/internals/triggers: the trigger functions of two example tables. */
import type { CollectionTable } from '#core/tables/definition.ts';
import { triggerFunctions, type TriggerOptions } from '#core/tables/trigger.ts';

const table: CollectionTable = {
  collection: 'posts',
  schema: 'public',
  table: 'posts',
  key: [{ name: 'id', type: 'text' }],
  shards: 64,
  attached: { embedding: null, metadata: null, updatedAt: null },
};

const exampleFile = (about: string, options: Required<Pick<TriggerOptions, 'rules' | 'shape'>>): string =>
  `-- \`npm run generate\` makes this file from libs/core/src/tables/trigger.ts, which explains what a version is.
--
-- The trigger functions for insert, update, delete and truncate of this attached table, with ${table.shards} shards:
--
--   create table posts (id text primary key, title text, likes bigint not null);
--
-- ${about}
--
-- Each function runs once per statement. old_rows and new_rows have the rows before and after that statement.
-- The aliases are t for a row, v for its version, k for a touched key, and c for a conflict record.
-- /* v */ marks a key column of the version table, for pgquorum.follow_rename. pgquorum logs in as the role pgquorum.
-- The shard of a key is the first four bytes of its SHA-256, modulo ${table.shards}. For that, the fourth is enough.

${triggerFunctions(table, { ...options, ownRole: 'pgquorum', editions: [] }).join(';\n\n')};
`;

export const plainTriggers = (): string =>
  exampleFile('It has the default conflict rules. Read bump_update_posts first.', {
    rules: { strategy: 'lww' },
    shape: null,
  });

export const counterTriggers = (): string =>
  exampleFile(
    'likes is a counter. Read plain.sql first, and then bump_update_posts here, which differs most.',
    {
      rules: { strategy: 'lww', counters: ['likes'] },
      shape: { fingerprint: '<hash of the columns>', columns: ['title', 'likes'], numbers: ['likes'] },
    },
  );
