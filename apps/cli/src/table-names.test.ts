import { expect, test } from '@jest/globals';
import { collectionOf } from './table-names.ts';

const tables = ['sales.Doc', 'public.Doc', 'sales.Bill', 'sales.Tag', 'blog.Tag', 'blog.notes'].map(
  (text, at) => {
    const [schema, name] = text.split('.') as [string, string];
    return { name: `c${at}`, table: { schema, name } };
  },
);
const resolve = (word: string) => collectionOf(word, () => Promise.resolve([...tables, { name: 'docs' }]));

test.each([
  ['Doc', 'c1'],
  ['sales."Doc"', 'c0'],
  ['Bill', 'c2'],
  ['public.docs', 'docs'],
  ['notes', 'notes'],
])('%s means the collection %s', async (word, name) => {
  expect(await resolve(word)).toBe(name);
});

test('a name that fits several tables, or none, is refused', async () => {
  await expect(resolve('Tag')).rejects.toThrow('several tables');
  await expect(resolve('Docs')).rejects.toThrow('neither a collection');
});
