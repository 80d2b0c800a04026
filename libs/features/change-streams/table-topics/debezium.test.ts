import { expect, test } from '@jest/globals';
import { DebeziumEncoder } from './debezium.ts';

const encoderOf = (type: string, format: 'debezium' | 'debezium-schema' = 'debezium') => {
  const columns = [
    { name: 'note', type: 'text' },
    { name: 'id', type },
  ];
  const table = {
    cluster: 'c',
    topic: 't',
    schema: 'public',
    collection: 'docs',
    columns,
    keyColumns: ['id'],
  };
  return new DebeziumEncoder(table, format);
};

// The numbers of dates are those of `select date - '1970-01-01'`.
test.each([
  ['date', '2026-01-31', '20484'],
  ['date', '0001-12-31 BC', '-719163'],
  ['date', '10000-01-01', '2932897'],
  ['date', '-infinity', '-2147483648'],
  ['timestamp', '2000-01-01 00:00:01.5', '946684801500000'],
  ['timestamp', '1969-12-31 23:59:59.999999', '-1'],
  ['timestamp', '0001-12-31 00:00:00 BC', `-${719_163n * 86_400_000_000n}`],
  ['timestamp', 'infinity', '9223372036825200000'],
  ['timestamptz', '2026-06-01 12:00:00.5+00', '"2026-06-01T12:00:00.5Z"'],
  ['int8', '9007199254740993', '9007199254740993'],
  ['float8', 'NaN', '"NaN"'],
  ['numeric', '12.50', '"12.50"'],
  ['bytea', '\\xff00', '"/wA="'],
  ['_text', '{a,"b c"}', '"{a,\\"b c\\"}"'],
  ['constructor', 'an enum', '"an enum"'],
])('a value of the type %s, %s, is the same in the key and in the row', (type, text, json) => {
  expect(encoderOf(type).key([text])).toBe(`{"id":${json}}`);
  expect(encoderOf(type).value([text], [null, text], 1, 2)).toContain(`"after":{"note":null,"id":${json}}`);
});

test('a delete has only the key in `before`', () => {
  expect(JSON.parse(encoderOf('int4').value(['7'], null, 1, 2))).toEqual({
    before: { note: null, id: 7 },
    after: null,
    source: {
      version: '1',
      connector: 'pgquorum',
      name: 't',
      db: 'c',
      schema: 'public',
      table: 'docs',
      ts_ms: 1,
    },
    op: 'd',
    ts_ms: 2,
  });
});

test('a key keeps its bytes when its column gets a wider type of the same kind', () => {
  const of = (type: string) => {
    const encoder = encoderOf(type, 'debezium-schema');
    return [encoder.keyShape, encoder.key(['7'])];
  };
  expect(of('int4')).toEqual(of('int8'));
  expect(of('varchar')).toEqual(of('text'));
  expect(of('int8')[0]).not.toBe(of('text')[0]);
  expect(of('numeric')[0]).not.toBe(of('text')[0]);
});
