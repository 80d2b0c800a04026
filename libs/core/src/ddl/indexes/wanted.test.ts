import { expect, test } from '@jest/globals';
import { planIndex, type ExistingIndex } from './wanted.ts';

const definitionOf = (name: string, method: string): string =>
  `CREATE INDEX ${name} ON public.docs USING ${method} (v)`;
const index = (name: string, others: Partial<ExistingIndex> = {}): ExistingIndex => ({
  name,
  definition: definitionOf(name, 'hnsw'),
  valid: true,
  comment: null,
  ...others,
});
const statement = definitionOf('a', 'hnsw');
const create = { kind: 'create', statement };

test('a missing index is built, an invalid one is dropped first, and those of others stay', () => {
  const wanted = { kind: 'present', name: 'a', statement } as const;
  const others = [index('b'), index('c', { valid: false })];
  expect(planIndex(wanted, [...others, index('a')])).toEqual([]);
  expect(planIndex(wanted, others)).toEqual([create]);
  expect(planIndex(wanted, [...others, index('a', { valid: false })])).toEqual([
    { kind: 'drop', name: 'a' },
    create,
  ]);
});

test('an index with another name counts only if it is valid and has the same definition', () => {
  const wanted = { kind: 'present', name: 'a', statement, anyName: true } as const;
  expect(planIndex(wanted, [index('b')])).toEqual([]);
  expect(planIndex(wanted, [index('b', { valid: false })])).toEqual([create]);
  expect(planIndex(wanted, [index('b', { definition: definitionOf('b', 'ivfflat') })])).toEqual([create]);
});

test('a replacement is built again unless the job finds its own', () => {
  const wanted = { kind: 'replaced', name: 'a', nextName: 'next', statement, label: 'mine' } as const;
  const kinds = (existing: ExistingIndex[]): string[] => planIndex(wanted, existing).map(({ kind }) => kind);
  expect(kinds([index('a'), index('next', { comment: 'mine' })])).toEqual(['swap']);
  expect(kinds([index('a'), index('next', { comment: 'theirs' })])).toEqual([
    'drop',
    'create',
    'label',
    'swap',
  ]);
  expect(kinds([index('a')])).toEqual(['create', 'label', 'swap']);
});

test('a rebuild drops only what earlier rebuilds of HNSW indexes have left', () => {
  const existing = [
    index('a_ccnew1', { valid: false }),
    index('b_ccnew', { valid: false, definition: definitionOf('b_ccnew', 'btree') }),
    index('c_ccold'),
    index('d', { valid: false }),
  ];
  expect(planIndex({ kind: 'reindexed', name: 'a' }, existing)).toEqual([
    { kind: 'drop', name: 'a_ccnew1' },
    { kind: 'reindex', name: 'a' },
  ]);
});
