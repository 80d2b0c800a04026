import { describe, expect, test } from '@jest/globals';
import { findStatement } from './statement.ts';

const find = async (tag: string, query: string, ordinal = 1, nested = false): Promise<string> =>
  (await findStatement({ tag, query, ordinal, nested })).text;

describe('the statement of a schema change', () => {
  const script = `set search_path = shop; create table "prïce" (id int primary key, note text default 'a;b');
    insert into "prïce" values (1); comment on database shop is 'x'; update "prïce" set id = id * 100;
    alter table "prïce" add cents int`;

  test('is found among statements that write rows or fire no event', async () => {
    expect(await find('CREATE TABLE', script)).toBe(
      `create table "prïce" (id int primary key, note text default 'a;b')`,
    );
    expect(await find('ALTER TABLE', script, 2)).toBe('alter table "prïce" add cents int');
  });

  test('is refused if another kind of statement is in its place', async () => {
    await expect(find('DROP TABLE', script, 2)).rejects.toMatchObject({ code: 'schema_drift' });
    await expect(find('ALTER TABLE', script, 3)).rejects.toMatchObject({ code: 'schema_drift' });
  });

  test('is cut out of the context of a DO block, also if it quotes such a context', async () => {
    const statement = `comment on table "t" is 'a"\nPL/pgSQL function b'`;
    const context = `${statement}"\nPL/pgSQL function inline_code_block line 1 at EXECUTE`;
    expect(await find('COMMENT', context, 7, true)).toBe(statement);
  });

  test.each([
    ['DROP TABLE', 'DROP /* é */ TABLE a, b cascade', 'drop table if exists a, b cascade'],
    ['DROP CAST', 'drop cast (a as b)', 'drop cast if exists (a as b)'],
    ['DROP MATERIALIZED VIEW', 'drop materialized view IF EXISTS v', 'drop materialized view IF EXISTS v'],
  ])('drops only what this node has: %s', async (tag, query, text) => {
    expect(await find(tag, query)).toBe(text);
  });

  test.each([
    ['select é -- all', 'select é with no data'],
    ['select data WITH DATA', 'select data with no data'],
    ['select 1 with no data', undefined],
  ])('can leave a materialized view without rows: %s', async (select, expected) => {
    const head = 'create materialized view v as ';
    const place = { tag: 'CREATE MATERIALIZED VIEW', query: head + select, ordinal: 1, nested: false };
    expect((await findStatement(place)).withoutRows).toBe(expected && head + expected);
  });

  test.each([
    [
      'CREATE INDEX',
      '/* é */ create unique index concurrently i on t (a);',
      'create unique index',
      'i on t (a)',
    ],
    ['CREATE INDEX', 'create index /* on */ concurrently ON t (a)', 'create index', '"i" ON t (a)'],
    ['DROP INDEX', 'DROP INDEX CONCURRENTLY i', 'drop index', 'if exists i'],
    ['DROP INDEX', 'drop index concurrently if exists s.i', 'drop index', 'if exists s.i'],
  ])('has two forms, and names its index: %s, %s', async (tag, query, head, tail) => {
    const place = { tag, query, ordinal: 1, nested: false, index: { name: 'i' } };
    const text = `${head} ${tail}`;
    expect(await findStatement(place)).toEqual({ text, concurrent: `${head} concurrently ${tail}` });
    expect(await findStatement({ ...place, query: query.replace(/concurrently/i, '') })).toEqual({ text });
  });
});
