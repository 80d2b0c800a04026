/** Reads the manual, for the tests that run its examples or compare it with the product. */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';

export interface Heading {
  /** The anchor that GitHub creates for the heading. */
  readonly anchor: string;
  readonly level: number;
  readonly index: number;
}

/** A line in a block of code may look like a heading, so blocks are matched too, and skipped. */
export const headingsOf = (text: string): Heading[] =>
  [...text.matchAll(/```[\s\S]*?```|^(#+) (.*)$/gm)]
    .filter(([, signs]) => signs !== undefined)
    .map(({ 1: signs, 2: title, index }) => ({
      anchor: title!
        .toLowerCase()
        .replaceAll(/[^\p{L}\p{N}_ -]/gu, '')
        .replaceAll(' ', '-'),
      level: signs!.length,
      index,
    }));

/** Returns the page with this path. With an anchor, as in `docs/guides/clients.md#python`, it returns that section. */
export function manual(link: string): string {
  const [path, wanted] = link.split('#');
  const text = readFileSync(join(projectRoot, path!), 'utf8');
  if (wanted === undefined) return text;
  const headings = headingsOf(text);
  const heading = headings.find(({ anchor }) => anchor === wanted);
  if (heading === undefined) throw new Error(`${path} has no heading ${wanted}`);
  const next = headings.find(({ index, level }) => index > heading.index && level <= heading.level);
  return text.slice(heading.index, next?.index);
}
