/** Reads docs/reference/footprint.md, for the tests that compare it with the product. */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';

const page = readFileSync(join(projectRoot, 'docs/reference/footprint.md'), 'utf8');

const section = (heading: string): string => page.split(`\n## ${heading}\n`)[1]!.split('\n## ')[0]!;
const codeIn = (text: string): string[] => [...text.matchAll(/`([^`]+)`/g)].map(([, code]) => code!);

/** The cells of a section's tables, without their headings. */
const rowsOf = (heading: string): string[][] =>
  section(heading)
    .replaceAll(/^\|.*\n\| -.*\n/gm, '')
    .split('\n')
    .filter((line) => line.startsWith('|'))
    .map((line) =>
      line
        .split('|')
        .slice(1, -1)
        .map((cell) => cell.trim()),
    );

/** The names with which the items of a section's lists begin. */
export const namesOnPage = (heading: string): string[] =>
  [...section(heading).matchAll(/^- ((?:`[^`]+`,?\s*)+):/gm)].flatMap(([, names]) => codeIn(names!));

/** Computes a formula such as `2 × p + 4`. */
function compute(formula: string, peers: number): number {
  const terms = formula.replaceAll('p', String(peers)).split(' + ');
  const product = (term: string): number =>
    term.split(' × ').reduce((all, factor) => all * Number(factor), 1);
  return terms.reduce((sum, term) => sum + product(term), 0);
}

/** The rows of "What a node needs". `figures` are for 2, 5 and 11 peers. */
export const needsOnPage = rowsOf('What a node needs').map(([what, formula, ...figures]) => ({
  what: what!,
  with: (peers: number) => compute(formula!, peers),
  figures: figures.map(Number),
}));

/** The value of the formula in the row that begins with these words, if all nodes are peers. */
export const needOnPage = (words: string, nodes: number): number =>
  needsOnPage.find(({ what }) => what.startsWith(words))!.with(nodes - 1);
