/**
 * The types of random columns, each with values as SQL expressions. Pure.
 *
 * Each value has an explicit type, so it can be used anywhere in a statement. Functions in the database (`supportSql`)
 * create long values, so that statements stay short and readable.
 */
import type { Choice } from '../harness/choice.ts';

export interface ColumnType {
  /** The type as in `create table`. */
  readonly sql: string;
  readonly values: readonly string[];
}

const typed = (sql: string, ...literals: string[]): ColumnType => ({
  sql,
  values: literals.map((literal) => `'${literal.replaceAll("'", "''")}'::${sql}`),
});

const own = (sql: string, ...literals: string[]): ColumnType => typed(`public.${sql}`, ...literals);

const texts = ['', ' ', 'plain', `it's \\N "quoted"\ttab`, 'Zürich 東京 😀', 'null'];

const wide = (sql: string, value: (length: number, seed: number) => string): ColumnType => ({
  sql,
  values: [
    value(40, 1),
    value(1500, 2),
    value(1900, 3),
    value(2600, 4),
    value(9000, 5),
    value(9000, 6),
    value(70_000, 7),
  ],
});

export const columnTypes: Readonly<Record<string, ColumnType>> = {
  smallint: typed('smallint', '0', '-32768', '32767'),
  integer: typed('integer', '0', '-2147483648', '2147483647', '42'),
  bigint: typed('bigint', '0', '-9223372036854775808', '9007199254740993'),
  numeric: typed(
    'numeric',
    '0',
    '1.0',
    '1.00',
    'NaN',
    '-Infinity',
    '123456789012345678901234567890.123456789',
  ),
  'numeric(12,3)': typed('numeric(12,3)', '0', '1.5', '-999999999.999'),
  real: typed('real', '0', '-0', 'NaN', 'Infinity', '3.4028235e38', '0.1'),
  'double precision': typed(
    'double precision',
    '-0',
    'NaN',
    '-Infinity',
    '5e-324',
    '0.1',
    '0.30000000000000004',
  ),
  boolean: typed('boolean', 'true', 'false'),
  text: typed('text', ...texts),
  'text collate "C"': { ...typed('text', ...texts), sql: 'text collate "C"' },
  varchar: typed('varchar(30)', ...texts),
  char: typed('character(8)', '', 'a', 'abc  ', '12345678'),
  '"char"': typed('"char"', 'a', 'Z'),
  name: typed('name', '', 'a_name'),
  bytea: typed('bytea', '', '\\x00ff10', '\\x5c27'),
  date: typed('date', 'infinity', '-infinity', '2024-02-29', '0044-03-15 BC'),
  time: typed('time', '00:00', '24:00', '12:34:56.789012'),
  timetz: typed('timetz', '00:00+14', '23:59:59.999999-12:30'),
  timestamp: typed('timestamp', 'infinity', '2024-03-31 02:30', '0001-01-01 00:00:00.000001'),
  timestamptz: typed('timestamptz', '-infinity', '2024-03-31 02:30+02', '1883-11-18 12:03:58-08'),
  interval: typed('interval', '0', '1 mon -1 day 00:00:00.000001', '-178000000 years'),
  uuid: typed('uuid', '00000000-0000-0000-0000-000000000000', 'ffffffff-ffff-4fff-bfff-ffffffffffff'),
  json: typed('json', '{"b": 1,  "a": 2, "a": 3}', '[1.0, 1e2]', '"x"', 'null'),
  jsonb: typed(
    'jsonb',
    '{"b": 1, "a": {"c": [null, 1.50, "ä"]}}',
    '[]',
    'null',
    '123456789012345678901234567890.1',
  ),
  inet: typed('inet', '10.0.0.1/8', '::1'),
  cidr: typed('cidr', '10.0.0.0/8', 'fe80::/10'),
  macaddr: typed('macaddr', '08:00:2b:01:02:03'),
  macaddr8: typed('macaddr8', '08:00:2b:01:02:03:04:05'),
  point: typed('point', '(1,-0)', '(NaN,Infinity)'),
  path: typed('path', '[(0,0),(1,1)]', '((0,0),(1,1))'),
  polygon: typed('polygon', '((0,0),(1,1),(1,0))'),
  circle: typed('circle', '<(0,0),1>'),
  bit: typed('bit(5)', '00000', '10101'),
  varbit: typed('varbit', '', '101', '0000000000000001'),
  money: typed('money', '0', '-1.23'),
  int4range: typed('int4range', 'empty', '[1,5)', '(,3]', '(,)'),
  tstzrange: typed('tstzrange', 'empty', '["2024-01-01 00:00+00",infinity)'),
  int4multirange: typed('int4multirange', '{}', '{[1,2),[5,9)}'),
  'integer[]': typed('integer[]', '{}', '{1,null,3}', '{{1,2},{3,4}}', '[0:1]={5,6}'),
  'text[]': typed('text[]', '{}', '{"","null",null,"a,\\"b\\"","ä"}'),
  tsvector: typed('tsvector', '', `'a':1A,3 'b'`),
  tsquery: typed('tsquery', `'a' & !'b' <2> 'c'`),
  jsonpath: typed('jsonpath', '$.a[*] ? (@ > 1)'),
  pg_lsn: typed('pg_lsn', '0/0', 'FFFFFFFF/FFFFFFFF'),
  regconfig: typed('regconfig', 'simple', 'english'),
  regtype: typed('regtype', 'integer', 'public.mood'),
  regclass: typed('regclass', 'pg_catalog.pg_class', 'public.word_list'),
  mood: own('mood', 'sad', 'ok', 'very happy'),
  'mood[]': own('mood[]', '{}', '{sad,"very happy",null}'),
  positive: own('positive', '1', '2147483647'),
  code: own('code', 'ab', 'zz'),
  pair: own('pair', '(1,"a,b")', '(,)', '(-5,"")'),
  span: own('span', '[1.5,2.5]', 'empty'),
  'vector(3)': typed('vector(3)', '[1,2,3]', '[-0,0,1e-30]'),
  'halfvec(4)': typed('halfvec(4)', '[1,2,3,65504]', '[0,0,0,0]'),
  'sparsevec(9)': typed('sparsevec(9)', '{1:1,9:-2}/9', '{}/9'),
  'wide text': wide('text', (length, seed) => `public.wide(${length}, ${seed})`),
  'wide external text': {
    ...wide('text', (length, seed) => `public.wide(${length}, ${seed})`),
    sql: 'text storage external',
  },
  'wide jsonb': wide('jsonb', (length, seed) => `jsonb_build_object('t', public.wide(${length}, ${seed}))`),
  'wide bytea': wide('bytea', (length, seed) => `convert_to(public.wide(${length}, ${seed}), 'UTF8')`),
  'wide vector': {
    sql: 'vector(700)',
    values: [1, 2, 3, 4].map((seed) => `public.wide_vector(700, ${seed})`),
  },
};

const seeds = Array.from({ length: 40 }, (_, at) => at + 1);

/**
 * Columns that Postgres stores out of line, so that the WAL leaves them out if an update does not change them. Each
 * type has many values, so a node that keeps a wrong value rarely matches the right one by chance.
 */
export const toastedTypes: Readonly<Record<string, ColumnType>> = {
  'toasted vector': { sql: 'vector(520)', values: seeds.map((seed) => `public.wide_vector(520, ${seed})`) },
  'toasted text': {
    sql: 'text storage external',
    values: seeds.map((seed) => `public.wide(${seed <= 3 ? 30 : 2100}, ${seed})`),
  },
};

/** Objects that all nodes need before the tables are created: types, and functions that create long values. */
export const supportSql: readonly string[] = [
  `create type public.mood as enum ('sad', 'ok', 'very happy')`,
  'create domain public.positive as integer check (value > 0)',
  `create domain public.code as varchar(4) collate "C" default 'ab' check (value ~ '^[a-z]*$')`,
  'create type public.pair as (a integer, b text)',
  'create type public.span as range (subtype = float8)',
  'create table public.word_list (word text primary key)',
  `create function public.wide(length integer, seed integer) returns text immutable parallel safe language sql
   return (select left(string_agg(md5(seed || '.' || i), '' order by i), length)
   from generate_series(0, length / 32) i)`,
  `create function public.shown(value text) returns text immutable parallel safe language sql
   return case when length(value) > 40 then 'md5 ' || md5(value) else value end`,
  `create function public.wide_vector(length integer, seed integer) returns vector immutable parallel safe language sql
   return (select array_agg(((i * seed) % 997)::real / 8 order by i)::vector from generate_series(1, length) i)`,
];

const common = [
  'integer',
  'text',
  'jsonb',
  'timestamptz',
  'vector(3)',
  'wide text',
  'wide external text',
  'wide jsonb',
  'wide vector',
];

/** Half of the columns have a common type. */
export function chooseType(choice: Choice, without: ReadonlySet<string>): string {
  const names = (choice.chance(50) ? common : Object.keys(columnTypes)).filter((name) => !without.has(name));
  return choice.of(names);
}
