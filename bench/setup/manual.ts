/**
 * A part of the PostgreSQL manual, from Debian's package, and questions whose right passage is known.
 *
 * The paragraphs of the questions were drawn at random among those of 40 words or more. Five were skipped, because no
 * question has them as its only answer. The questions were written before the first measurement. Never change them to
 * improve a figure. To choose a default, use only those at even indexes, and check it with the others.
 */
import { createHash } from 'node:crypto';
import { copyFileSync, mkdirSync, readdirSync, readFileSync } from 'node:fs';
import { basename, join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#local-cluster/process.ts';

export interface Question {
  readonly question: string;
  readonly file: string;
  /** The hash of eight words of the answer. So we need no copy of the text, and depend on no way to split it. */
  readonly answer: string;
}

export const questions = JSON.parse(
  readFileSync(join(projectRoot, 'bench/setup/manual-questions.json'), 'utf8'),
) as readonly Question[];

const debianPackage = 'postgresql-doc-15';
/** "The SQL Language" and "Server Administration". */
const parts = new Set(['sql.html', 'admin.html']);
const answerWords = 8;

/** Downloads the manual into the folder, unless BENCH_MANUAL names a folder with its pages. */
async function allPages(folder: string): Promise<string> {
  const given = process.env['BENCH_MANUAL'];
  if (given !== undefined) return given;
  const script = `apt-get download ${debianPackage} && dpkg-deb --extract ${debianPackage}_*.deb package`;
  const { code, stderr } = await run('sh', ['-c', script], { cwd: folder });
  if (code !== 0)
    throw new Error(
      `${debianPackage} is not available. Set BENCH_MANUAL to a folder with the HTML manual of version 15.\n${stderr}`,
    );
  return join(folder, 'package/usr/share/doc', debianPackage, 'html');
}

/** Returns a new folder inside the given one, with the pages below the two parts. */
export async function fetchManual(folder: string): Promise<string> {
  const all = await allPages(folder);
  const pages = readdirSync(all).filter((name) => name.endsWith('.html'));
  const parents = new Map(
    pages.map((name) => [
      name,
      /<a accesskey="u" href="([^"]+)"/.exec(readFileSync(join(all, name), 'utf8'))?.[1],
    ]),
  );
  const isChosen = (name: string): boolean => {
    const parent = parents.get(name);
    return parent !== undefined && (parts.has(parent) || isChosen(parent));
  };
  const manual = join(folder, 'manual');
  mkdirSync(manual);
  for (const name of pages.filter(isChosen)) copyFileSync(join(all, name), join(manual, name));
  return manual;
}

/** Only letters and digits count, so that the marks of Markdown do not matter. */
export function isAnswer({ file, answer }: Question, metadata: unknown): boolean {
  const { source, text } = metadata as { source: string; text: string };
  if (basename(source) !== file) return false;
  const words = text.toLowerCase().match(/[a-z0-9]+/g) ?? [];
  const hashAt = (at: number): string =>
    createHash('sha256')
      .update(words.slice(at, at + answerWords).join(' '))
      .digest('hex');
  return words.some((_, at) => hashAt(at).startsWith(answer));
}
