/** Keeps scripts/mistakes.mjs in step with the code. Only `npm run test:mistakes` plants the mistakes. */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { pathToFileURL } from 'node:url';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { importsOf, target } from './tree.ts';

type Mistake = Record<'guarantee' | 'name' | 'file' | 'text' | 'replacement' | 'testFile' | 'test', string>;

const list = pathToFileURL(join(projectRoot, 'scripts/mistakes.mjs')).href;
const { mistakes, furtherGuarantees } = (await import(list)) as {
  mistakes: Mistake[];
  furtherGuarantees: string[];
};
const read = (path: string): string => readFileSync(join(projectRoot, path), 'utf8');

test('each guarantee has a mistake, and each mistake has a guarantee and a name of its own', () => {
  const [, promised] = read('docs/concepts/guarantees.md').split(/^## /m);
  const names = [...promised!.matchAll(/^- \*\*(.+?)\.\*\*/gm)].map(([, name]) => name);
  expect(new Set(mistakes.map(({ guarantee }) => guarantee))).toEqual(
    new Set([...names, ...furtherGuarantees]),
  );
  expect(new Set(mistakes.map(({ name }) => name)).size).toBe(mistakes.length);
});

test.each(mistakes)('the text that $name replaces occurs once in the product', ({ file, text }) => {
  expect(file).toMatch(/^(libs\/(?!testing)|apps\/|migrations\/)(?!.*\.test(ing)?\.ts$)/);
  expect(read(file).split(text).length - 1).toBe(1);
});

test.each(mistakes)('the test that catches $name exists', ({ testFile, test: name }) => {
  const file = { path: testFile, text: read(testFile) };
  const beside = importsOf(file).filter(({ from }) => from.startsWith('./'));
  const texts = [file.text, ...beside.map(({ from }) => read(target(file, from)))];
  expect(texts.filter((text) => text.includes(`'${name}',`))).toHaveLength(1);
});
