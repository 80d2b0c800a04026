import { describe, expect, test } from '@jest/globals';
import { parseDdl, sqlOf } from './statement.ts';

const table = { schema: 's', name: 't' };

describe('alter table', () => {
  test.each([
    ['alter table docs add lang text', true],
    [
      'ALTER TABLE IF EXISTS ONLY "public"."docs" ADD COLUMN IF NOT EXISTS lang text DEFAULT \'a;b\' NOT NULL;',
      true,
    ],
    ['alter table docs add a text, add b int default 1 -- two; of them', true],
    ['alter table docs drop lang', false],
    ['alter table docs /* a /* nested */ comment */ alter n type bigint using (n::bigint)', false],
    ['alter table docs alter column n set data type numeric(10, 2)', false],
    ['alter table docs alter n set default 3, alter n drop not null', true],
    ['alter table docs alter n set not null', false],
    ['alter table docs rename lang to language', false],
    ['alter table docs rename column "a b" to c', false],
    ['alter table docs add constraint small check (n < 10)', false],
    ['alter table docs add check (n < 10) not valid, validate constraint small', false],
    ['alter table docs set (fillfactor = 70)', true],
    ['alter table docs add a text default $q$it\'s; "all" one$q$', true],
  ])('%s', async (text, additive) => {
    expect(await parseDdl(text)).toMatchObject({ kind: 'alter', table: { name: 'docs' }, additive });
  });

  test.each(['if exists docs', 'only (public . /* ä */ "döcs")', 'docs *'])(
    'is put together again with the full name in place of %s',
    async (name) => {
      const statement = await parseDdl(`alter table ${name} add "Ä" text default ';\n\t"\\' ; -- done`);
      expect(sqlOf(statement, table)).toBe(`alter table "s"."t" add "Ä" text default ';\n\t"\\'`);
    },
  );

  test('names the columns that it converts', async () => {
    const statement = await parseDdl('alter table docs alter a type int, alter column "B" type int using 1');
    expect(statement).toMatchObject({ converted: ['B'] });
  });
});

describe('indexes', () => {
  test('are written down without how they are built, which is always the same', async () => {
    const statement = await parseDdl(
      'create unique index if not exists "By Lang" on docs using btree (lower(lang)) where lang is not null',
    );
    expect(statement).toMatchObject({ ifNotExists: true, unique: true, index: 'By Lang' });
    expect(sqlOf(statement, table)).toBe(
      'create unique index "By Lang" on "s"."t" using btree (lower(lang)) where lang is not null',
    );
  });

  test('are dropped one at a time', async () => {
    expect(await parseDdl('drop index concurrently if exists public.by_lang restrict;')).toEqual({
      kind: 'drop-index',
      index: { schema: 'public', name: 'by_lang' },
      ifExists: true,
    });
  });
});

test.each([
  ['', 'nothing'],
  ['select 1', 'another statement'],
  ['drop table docs', 'another statement'],
  ['alter table docs', 'no action'],
  ['alter table docs add a text; drop table docs', 'two statements'],
  ['alter table docs add a text default $x$ $x$; drop table docs', 'two statements after a dollar quote'],
  ["alter table docs add a text default e'\\''; drop table docs --'", 'two statements after an escape'],
  ['alter table docs add a text /* ; */ ; ; select 1', 'two statements after a comment'],
  ["alter table docs add a text default 'x", 'a text without end'],
  ['alter table docs add a text /* x', 'a comment without end'],
  ['alter table docs add a text) ', 'a parenthesis too many'],
  ['alter table docs add check (n < 10', 'a parenthesis too few'],
  ['alter index docs set (fillfactor = 70)', 'an index'],
  ['alter table docs rename constraint a to b', 'a constraint'],
  ['alter table docs rename to other', 'another name of the table'],
  ['alter table docs rename a to b, add c text', 'rename and more'],
  ['alter table docs set schema other', 'another schema'],
  ['alter table docs owner to other', 'another owner'],
  ['alter table docs disable trigger all', 'triggers'],
  ['alter table docs enable row level security', 'row-level security'],
  ['alter table docs replica identity nothing', 'replica identity'],
  ['alter table docs set unlogged', 'unlogged'],
  ['alter table docs set tablespace x', 'tablespace'],
  ['alter table docs add primary key (a)', 'another primary key'],
  ['alter table docs add unique (a)', 'unique'],
  ['alter table docs add constraint u unique (a)', 'unique'],
  ['alter table docs add constraint f foreign key (a) references b', 'foreign key'],
  ['alter table docs alter a add generated always as identity', 'identity'],
  ['alter table docs alter a drop expression', 'expression'],
  ['alter table docs add a text, disable trigger all', 'one of two'],
  ['alter table docs inherit other', 'inheritance'],
  ['create index on docs (a)', 'no name'],
  ['create index s.by_a on docs (a)', 'a schema'],
  ['create table x (a int)', 'another statement'],
  ['drop index a, b', 'two indexes'],
  ['drop index a cascade', 'cascade'],
])('%s is refused: %s', async (text) => {
  await expect(parseDdl(text)).rejects.toMatchObject({ code: 'ddl_refused' });
});
