import { describe, expect, test } from '@jest/globals';
import { withKeys } from './keys.ts';
import { split } from './steps.ts';

const textsOf = (script: string): string[] => split(script).map(({ text }) => text);

describe('splitting a script', () => {
  test.each([
    `select 'a;b', 'it''s;', "c;d";`,
    String.raw`select e'a\';b', 'c\';`,
    'do $x$ begin perform $$;$$; end $x$;',
    'select a$b$c;',
    'create rule r as on insert to t do (notify a; notify b);',
    'create function f() returns int begin atomic select case when true then 1 end; select 2; end;',
    String.raw`select 1\; select 2;`,
    'begin;',
  ])('%s is one statement', (statement) => {
    expect(textsOf(`${statement} select $b$;$b$;`)).toEqual([statement, 'select $b$;$b$;']);
  });

  test('comments are skipped, and each step knows its line', () => {
    expect(split(`-- it's; one\nselect /* a /* b; */ c; */ 1;\n\nselect 2`)).toEqual([
      { line: 2, kind: 'statement', text: 'select   1;' },
      { line: 4, kind: 'statement', text: 'select 2' },
    ]);
  });

  test('a command of psql is a step of its own, unless it sends a statement', () => {
    const steps = split(`\\set a 1\nselect 1 as b \\gset\n\\if :b\n\\quit\n\\endif\n\\copy t to stdout\n`);
    expect(steps.map(({ kind, text }) => [kind, text])).toEqual([
      ['command', '\\set a 1'],
      ['statement', 'select 1 as b \\gset'],
      ['command', '\\if :b\n\\quit\n\\endif'],
      ['statement', '\\copy t to stdout'],
    ]);
  });

  test('`copy` takes its input, and never that of a later one', () => {
    const steps = split(`copy a from stdin (wrong);\ncopy b from stdin; -- two\n1\tit's;\n2\n\\.\nselect 1;`);
    expect(steps.map(({ line, input }) => [line, input])).toEqual([
      [1, '\\.\n'],
      [2, `1\tit's;\n2\n\\.\n`],
      [6, undefined],
    ]);
  });
});

describe('adding keys', () => {
  const keyed = (script: string) =>
    withKeys(split(script))
      ?.slice(1)
      .map(({ text }) => text.replace(/added_key bigint .*?'\)/, 'KEY'));

  test('a table gets a last column as its key, which `copy` does not expect', () => {
    const script = `create temp table t (a numeric(3, 1), b text default ')', check (a > 0)); copy t from stdin;`;
    expect(keyed(script)).toEqual([
      `create table t (a numeric(3, 1), b text default ')', check (a > 0), KEY, primary key (added_key));`,
      'copy t (a, b) from stdin;',
    ]);
  });

  test('the key of a partitioned table has the partition key, and a later partition only gets the column', () => {
    const attach = 'alter table p attach partition q default;';
    expect(keyed(`create table p (a int) partition by list (a); create table q (a int); ${attach}`)).toEqual([
      'create table p (a int, KEY, primary key (added_key, a)) partition by list (a);',
      'create table q (a int, KEY);',
      attach,
    ]);
  });

  test.each([
    'select 1;',
    'create table t (a int primary key);',
    'create table t (a int); alter table t add primary key (a);',
    'create table t (a int); create table u () inherits (t);',
    'create table t (a) as select 1;',
  ])('nothing changes in: %s', (script) => {
    expect(keyed(script)).toBeUndefined();
  });
});
