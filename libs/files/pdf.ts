/**
 * Turns a PDF into Markdown, with a form feed between pages. A PDF has only pieces of text at positions. So lines and
 * paragraphs follow from the gaps between them, and headings from the outline, or else from the sizes of the fonts.
 */
import { getResolvedPDFJS, type getDocumentProxy } from 'unpdf';
import { collapsed, escaped, heading } from './markdown.ts';
import { FileError } from './table.ts';

type Pdf = Awaited<ReturnType<typeof getDocumentProxy>>;

/** A line, or a paragraph with the position of its last line. */
interface Line {
  text: string;
  /** The distance from the bottom of the page. */
  y: number;
  /** The size of the font of its longest piece. */
  size: number;
  /** Set for a heading. */
  level?: number;
}

interface OutlineEntry {
  readonly title: string;
  readonly level: number;
  /** From 0. */
  readonly page: number;
}

export async function readPdf(
  data: Uint8Array,
  signal?: AbortSignal,
): Promise<{ text: string; title?: string }> {
  const { getDocument } = await getResolvedPDFJS();
  // Only pictures need WebAssembly, which the console forbids. With `verbosity`, warnings would go to standard output.
  const task = getDocument({ data, useWasm: false, disableFontFace: true, verbosity: 0 });
  try {
    const pdf = await task.promise;
    const pages: Line[][] = [];
    for (let number = 1; number <= pdf.numPages; number++) {
      await nextTask();
      signal?.throwIfAborted();
      pages.push(await linesOf(pdf, number));
    }
    if (!pages.some((lines) => lines.some(({ text }) => /\p{L}/u.test(text))))
      throw new FileError('has no text; it may be scanned', 'Add the text with an OCR program.');
    const { Title } = (await pdf.getMetadata()).info as { Title?: unknown };
    const title = typeof Title === 'string' ? collapsed(Title) : '';
    return { text: markdownOf(pages, await outlineOf(pdf)), title: title || undefined };
  } catch (cause) {
    if (cause instanceof FileError) throw cause;
    const { name, message } = cause as Error;
    throw name === 'PasswordException'
      ? new FileError('is encrypted', 'Save a copy without a password.', cause)
      : new FileError(
          `is not a valid PDF (${message.replace(/\.$/, '')})`,
          'Check that it is complete.',
          cause,
        );
  } finally {
    await task.destroy();
  }
}

/** Lets events in, which PDF.js does not. A timer would do so too, but browsers slow down the timers of hidden tabs. */
function nextTask(): Promise<void> {
  const { port1, port2 } = new MessageChannel();
  return new Promise((resolve) => {
    port1.addEventListener('message', () => resolve(port1.close()));
    port1.start();
    port2.postMessage(null);
  });
}

async function linesOf(pdf: Pdf, number: number): Promise<Line[]> {
  const page = await pdf.getPage(number);
  const { items } = await page.getTextContent();
  page.cleanup();
  const lines: Line[] = [];
  let longest = 0;
  let isEnded = true;
  for (const item of items) {
    if (!('str' in item)) continue;
    const y = item.transform[5] as number;
    const size = Math.round(item.height * 2) / 2;
    const last = lines.at(-1);
    const length = item.str.trim().length;
    if (length > 0 && (last === undefined || isEnded || Math.abs(y - last.y) > Math.max(size, last.size))) {
      lines.push({ text: item.str, y, size });
      longest = length;
      isEnded = false;
    } else if (last !== undefined) {
      last.text += item.str;
      if (length > longest) Object.assign(last, { y, size });
      longest = Math.max(longest, length);
    }
    isEnded ||= item.hasEOL;
  }
  return lines.map((line) => ({ ...line, text: collapsed(line.text) }));
}

async function outlineOf(pdf: Pdf): Promise<OutlineEntry[]> {
  const entries: OutlineEntry[] = [];
  const visit = async (items: Awaited<ReturnType<Pdf['getOutline']>>, level: number): Promise<void> => {
    for (const { title, dest, items: below } of items ?? []) {
      const [target] = (typeof dest === 'string' ? await pdf.getDestination(dest) : dest) ?? [];
      // An entry may point to a page that was cut from the file. It then marks no heading.
      const page = typeof target === 'number' ? target : await pdf.getPageIndex(target).catch(() => -1);
      entries.push({ title, level, page });
      await visit(below, level + 1);
    }
  };
  await visit(await pdf.getOutline(), 1);
  return entries;
}

/** Shortens the rows of dots in tables of contents and price lists, which would only use up model tokens. */
const withShortLeaders = (line: Line): Line => ({ ...line, text: line.text.replaceAll(/(\. ?){8,}/g, '… ') });

function markdownOf(all: readonly Line[][], outline: readonly OutlineEntry[]): string {
  const bodySize = commonest(all.flat().map(({ size, text }) => [size, text.length]));
  const pages = withoutMargins(all, bodySize).map((lines) => lines.map(withShortLeaders));
  const spacing = commonest(
    pages.flatMap((lines) =>
      lines
        .slice(1)
        .map(({ y, size }, at) => [Math.round(lines[at]!.y - y), size === bodySize ? 1 : 0] as const),
    ),
  );
  const hasOutline = outline.filter((entry) => markHeading(pages[entry.page] ?? [], entry)).length > 0;
  // In a text of one-line paragraphs, the commonest gap is that between paragraphs.
  const gapMax = 1.15 * Math.min(Math.max(spacing / bodySize, 1.2), 2);
  const blocks = pages.map((lines) => paragraphsOf(lines, gapMax));
  if (!hasOutline) markLargeFonts(blocks.flat(), bodySize);
  const written = ({ level, text }: Line): string =>
    level === undefined ? escaped(text) : heading(level, text);
  return blocks.map((page) => page.map(written).join('\n\n')).join('\n\n\f\n\n');
}

/** The value with the greatest sum of weights. */
function commonest(weighted: readonly (readonly [value: number, weight: number])[]): number {
  const sums = new Map<number, number>();
  for (const [value, weight] of weighted) sums.set(value, (sums.get(value) ?? 0) + weight);
  return [...sums].toSorted((a, b) => b[1] - a[1])[0]?.[0] ?? 0;
}

/**
 * Removes page numbers and running heads: top and bottom lines that three pages share. They may differ only in one
 * number, which must grow with the page. So the sums at the foot of three invoices stay.
 */
function withoutMargins(pages: readonly Line[][], bodySize: number): Line[][] {
  const outer = pages.flatMap((lines, page) => {
    const sorted = lines.toSorted((a, b) => a.y - b.y);
    const apart = (line?: Line, neighbour?: Line): Line[] =>
      line && neighbour && line.size <= bodySize && Math.abs(line.y - neighbour.y) > 1.8 * bodySize
        ? [line]
        : [];
    return [...apart(sorted[0], sorted[1]), ...apart(sorted.at(-1), sorted.at(-2))].flatMap((line) => {
      const { text, y } = line;
      const counted = text
        .matchAll(/\d+/g)
        .map(({ 0: digits, index }) => [
          text.slice(0, index),
          Number(digits) - page,
          text.slice(index + digits.length),
        ]);
      return [text, ...counted].map((form) => ({ line, key: JSON.stringify([Math.round(y), form]) }));
    });
  });
  const alike = [...Map.groupBy(outer, ({ key }) => key).values()].filter(({ length }) => length >= 3);
  const margins = new Set(alike.flat().map(({ line }) => line));
  return pages.map((lines) => lines.filter((line) => !margins.has(line)));
}

/** Marks the lines of the page that the entry names. Either may have a number that the other lacks. */
function markHeading(lines: Line[], { title, level }: OutlineEntry): boolean {
  const bare = (text: string): string =>
    text
      .replace(/^(\p{L}+ )?(\d+|[A-Z])(\.\d+)*[.:]? /u, '')
      .replaceAll(/[^\p{L}\p{N}]/gu, '')
      .toLowerCase();
  const wanted = new Set([bare(title), bare(`1 ${title}`)]);
  for (const count of [1, 2, 3]) {
    const textAt = (at: number): string =>
      lines
        .slice(at, at + count)
        .map(({ text }) => text)
        .join(' ');
    const [found] = [...lines.keys()]
      .filter((at) => lines[at]!.level === undefined && wanted.has(bare(textAt(at))))
      .toSorted((a, b) => lines[b]!.size - lines[a]!.size);
    if (found === undefined) continue;
    lines.splice(found, count, { ...lines[found]!, text: textAt(found), level });
    return true;
  }
  return false;
}

/** `gapMax` is the greatest distance between the lines of a paragraph, as a multiple of their size. */
function paragraphsOf(lines: readonly Line[], gapMax: number): Line[] {
  const paragraphs: Line[] = [];
  for (const line of lines) {
    const last = paragraphs.at(-1);
    const goesOn =
      last !== undefined &&
      (last.level ?? line.level) === undefined &&
      Math.abs(last.size - line.size) <= 1 &&
      Math.abs(last.y - line.y) <= gapMax * line.size;
    if (goesOn) {
      const isHyphenated = /\p{Ll}-$/u.test(last.text.slice(-2)) && /^\p{Ll}/u.test(line.text);
      last.text = isHyphenated ? last.text.slice(0, -1) + line.text : `${last.text} ${line.text}`;
      last.y = line.y;
    } else paragraphs.push({ ...line });
  }
  return paragraphs;
}

/** Short paragraphs in a large font are headings. The larger the font, the higher their level. */
function markLargeFonts(paragraphs: readonly Line[], bodySize: number): void {
  const large = paragraphs.filter(
    ({ size, text }) => size >= 1.15 * bodySize && text.length <= 150 && /\p{L}{2}/u.test(text),
  );
  const sizes = [...new Set(large.map(({ size }) => size))].toSorted((a, b) => b - a);
  for (const line of large) line.level = sizes.indexOf(line.size) + 1;
}
