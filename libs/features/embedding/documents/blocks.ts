/**
 * Reads a text as a sequence of blocks: headings, paragraphs and code, as plain text without markup. Pure.
 *
 * No step works on more than a window of the text, and `yieldTime` is called between the steps. So even a text that is
 * made to slow down a parser holds the event loop only briefly.
 */
import type { Token } from 'markdown-it';
import { isMap, parseDocument } from 'yaml';
import { PgquorumError } from '#core/platform/errors/error.ts';

const windowLength = 16 * 1024;
/** Limits the memory that a text of tiny paragraphs takes. */
const blocksMax = 100_000;

/** Lets other work run. Throws if the result is no longer wanted. */
export type YieldTime = () => Promise<void>;

export interface Block {
  /** `lines`: code or a table, in which the ends of lines mean more than the ends of sentences. */
  readonly kind: 'heading' | 'prose' | 'item' | 'lines';
  readonly text: string;
  /** The first line is 1. */
  readonly line: number;
  /** Only a heading has a depth, from 1 to 6. */
  readonly depth?: number;
  readonly page?: number;
}

export interface Blocks {
  readonly blocks: readonly Block[];
  /** From the front matter. */
  readonly title?: string | undefined;
}

export const tooLarge = (what: string): PgquorumError =>
  new PgquorumError('request_too_large', `text: has more than ${what}; send it as several documents`);

export function lineEndsIn(text: string): number {
  let count = 0;
  for (let at = text.indexOf('\n'); at >= 0; at = text.indexOf('\n', at + 1)) count += 1;
  return count;
}

/** Postgres can store neither NUL nor unpaired surrogates. Texts from PDFs have both. */
export const storable = (text: string): string => text.replaceAll('\0', '').toWellFormed();

/** Makes the text storable, and gives it one kind of line end. */
async function normalized(text: string, yieldTime: YieldTime): Promise<string> {
  let result = '';
  for (let at = text.startsWith('\uFEFF') ? 1 : 0; at < text.length;) {
    await yieldTime();
    const window = windowAt(text, at);
    result += storable(window).replaceAll(/\r\n?/g, '\n');
    at += window.length;
  }
  return result;
}

/** The text from `start`, up to the best place for a cut in the second half of a window. */
function windowAt(text: string, start: number): string {
  const window = text.slice(start, start + windowLength);
  if (start + windowLength >= text.length) return window;
  for (const gap of ['\n\n', '\n', ' ']) {
    const at = window.lastIndexOf(gap);
    if (at > windowLength / 2) return window.slice(0, at + gap.length);
  }
  return /[\r\uD800-\uDBFF]/.test(window.at(-1)!) ? window.slice(0, -1) : window;
}

function add(blocks: Block[], block: Block): void {
  if (blocks.push(block) > blocksMax) throw tooLarge(`${blocksMax} paragraphs`);
}

/** An empty line ends a paragraph, and a form feed ends a page. */
export async function blocksOfText(sent: string, yieldTime: YieldTime): Promise<Blocks> {
  const text = await normalized(sent, yieldTime);
  const hasPages = text.includes('\f');
  const blocks: Block[] = [];
  let line = 1;
  let page = 1;
  for (let at = 0; at < text.length;) {
    await yieldTime();
    const window = windowAt(text, at);
    for (const part of window.split(/(\f|\n(?:[ \t]*\n)+)/)) {
      if (part === '\f') page += 1;
      else if (/\S/.test(part)) add(blocks, { kind: 'prose', text: part, line, ...(hasPages && { page }) });
      line += lineEndsIn(part);
    }
    at += window.length;
  }
  return { blocks };
}

/** A block whose text still has the markup within its lines. Without `syntax`, that is Markdown. */
type MarkedUp = Block & { readonly marker?: string; readonly syntax?: 'code' | 'html' };

export async function blocksOfMarkdown(sent: string, yieldTime: YieldTime): Promise<Blocks> {
  const { default: MarkdownIt } = await import('markdown-it');
  // Tables are read as paragraphs. The parser would fill in missing cells, of which a short text can have millions.
  // `~~` stays, because without it a text that is struck out would seem to be valid.
  const parser = new MarkdownIt({ html: true }).disable(['table', 'strikethrough']);
  // The targets of links are left out anyway. A target that the parser refuses would stay in the text.
  // It must refuse only the text of a footnote, which looks like the definition of a link.
  let isFootnote = false;
  parser.block.ruler.before('reference', 'footnote', ({ src, bMarks, tShift }, at) => {
    isFootnote = src.startsWith('[^', bMarks[at]! + tShift[at]!);
    return false;
  });
  parser.validateLink = () => !isFootnote;
  parser.normalizeLink = (target) => target;
  const whole = await normalized(sent, yieldTime);
  const { length, title } = frontMatterOf(whole);
  // An embedded image may be longer than a window.
  const text = whole.slice(length).replaceAll(/(data:[\w/+.-]{1,100};base64,)[\w+/=]{1000}[\w+/=]*/g, '$1');

  // A link may refer to a definition further down. So all blocks are read before the first link.
  const definitions = {};
  const found: MarkedUp[] = [];
  let line = 1 + lineEndsIn(whole.slice(0, length));
  let openFence = '';
  for (let at = 0; at < text.length;) {
    await yieldTime();
    const window = windowAt(text, at);
    const parsed = openFence + window.replaceAll('\f', ' ');
    const tokens: Token[] = [];
    parser.block.parse(parsed, parser, definitions, tokens);
    const firstLine = line - lineEndsIn(openFence);
    // The last block may continue after the window, so the next window begins with it.
    const last = at + window.length < text.length ? tokens.findLastIndex(canBeginWindow) : -1;
    const linesRead = last < 0 ? 0 : firstLine + tokens[last]!.map![0] - line;
    const read = linesRead > 0 ? `${window.split('\n', linesRead).join('\n')}\n` : window;
    for (const block of blocksOfTokens(linesRead > 0 ? tokens.slice(0, last) : tokens, firstLine))
      add(found, block);
    openFence = linesRead > 0 ? '' : fenceLeftOpen(tokens);
    line += lineEndsIn(read);
    at += read.length;
  }

  isFootnote = false;
  // In a block of HTML, `*` and the other signs of Markdown are plain text.
  const htmlParser = new MarkdownIt('zero', { html: true }).enable(['html_inline', 'entity']);
  const withoutMarkup = (markedUp: string, by = parser): string => {
    const tokens: Token[] = [];
    by.inline.parse(markedUp, by, definitions, tokens);
    return plainText(tokens);
  };
  const blocks: Block[] = [];
  const pageOf = whole.includes('\f') ? pageCounter(whole) : undefined;
  for (const { marker = '', syntax, ...block } of found) {
    await yieldTime();
    let plain = block.text;
    if (syntax === 'html') plain = withoutMarkup(withoutScripts(plain), htmlParser);
    else if (syntax === undefined) plain = withTable(plain, withoutMarkup);
    const page = pageOf && { page: pageOf(block.line) };
    if (/\S/.test(plain)) blocks.push({ ...block, ...page, text: marker + plain });
  }
  return { blocks, title };
}

/** Returns a function that tells the page of a line. The lines must be asked for in ascending order. */
function pageCounter(text: string): (line: number) => number {
  let at = 0;
  let atLine = 1;
  let page = 1;
  return (line) => {
    for (; at < text.length && atLine <= line; at++)
      if (text[at] === '\n') atLine += 1;
      else if (text[at] === '\f') page += 1;
    return page;
  };
}

function frontMatterOf(text: string): { length: number; title?: string | undefined } {
  const found = /^(---|\+\+\+) ?\n(.*?)\n\1 ?(?:\n|$)/s.exec(text.slice(0, windowLength));
  if (found === null) return { length: 0 };
  const [{ length }, fence, fields] = found;
  if (fence === '+++') return { length, title: /^title ?= ?(["'])(.*)\1$/m.exec(fields!)?.[2] };
  // Otherwise the text only begins with a horizontal rule.
  if (!/^(#.*\n)*[\w-]+:/.test(fields!)) return { length: 0 };
  const field = /^title:.*(\n .*)*/m.exec(fields!)?.[0] ?? '';
  const { contents } = parseDocument(field.slice(0, 1000), { schema: 'failsafe' });
  const title: unknown = isMap(contents) ? contents.get('title') : undefined;
  return { length, title: typeof title === 'string' ? title : undefined };
}

const canBeginWindow = ({ type, level, map }: Token): boolean =>
  map !== null && (level === 0 || (level === 1 && type === 'list_item_open'));

/** The line that opens the last block again, if that block is code without its closing fence. */
function fenceLeftOpen(tokens: readonly Token[]): string {
  const last = tokens.findLast(({ map }) => map !== null);
  if (last?.type !== 'fence') return '';
  const [first, end] = last.map!;
  const linesOfCode = lineEndsIn(last.content) + (/[^\n]$/.test(last.content) ? 1 : 0);
  return linesOfCode < end - first - 1 ? '' : `${last.markup}\n`;
}

function* blocksOfTokens(tokens: readonly Token[], firstLine: number): Generator<MarkedUp> {
  for (const [at, { type, content, map }] of tokens.entries()) {
    if (map === null) continue;
    const line = firstLine + map[0];
    const opening = tokens[at - 1];
    const outer = tokens[at - 2];
    if (type === 'fence' || type === 'code_block')
      yield { kind: 'lines', text: content, line: type === 'fence' ? line + 1 : line, syntax: 'code' };
    else if (type === 'html_block') yield { kind: 'prose', text: content, line, syntax: 'html' };
    else if (type !== 'inline') continue;
    else if (opening!.type === 'heading_open' && opening!.level === 0)
      yield {
        kind: 'heading',
        text: content.replace(/\{#[\w-]+\}$/, ''),
        line,
        depth: Number(opening!.tag[1]),
      };
    else if (outer?.type === 'list_item_open')
      yield { kind: 'item', text: content, line, marker: outer.info ? `${outer.info}. ` : '- ' };
    else yield { kind: tableRuleIn(content.split('\n')) < 0 ? 'prose' : 'lines', text: content, line };
  }
}

/** Keeps the line ends, so that later text keeps its line. */
const withoutScripts = (html: string): string =>
  html.replaceAll(/<(script|style)(?=[\s>]|$).*?(<\/\1>|$)/gis, (script) => '\n'.repeat(lineEndsIn(script)));

const cellsOf = (row: string): string[] =>
  row
    .trim()
    .replaceAll(/^\||(?<!\\)\|$/g, '')
    .split(/(?<!\\)\|/);

/** The index of the line of hyphens below the header of a table, or -1. */
const tableRuleIn = (lines: readonly string[]): number =>
  lines.findIndex(
    (line, at) =>
      at > 0 &&
      line.includes('|') &&
      cellsOf(line).every((cell) => /^:?-+:?$/.test(cell.trim())) &&
      cellsOf(line).length === cellsOf(lines[at - 1]!).length,
  );

/**
 * Reads a paragraph that may end with a table. Markup never reaches from one cell into the next, so each cell is read
 * alone. The rule and the padding are removed, because they would only use up model tokens. Each row keeps its line.
 */
function withTable(text: string, withoutMarkup: (text: string) => string): string {
  const lines = text.split('\n');
  const rule = tableRuleIn(lines);
  if (rule < 0) return withoutMarkup(text);
  const cellText = (cell: string): string =>
    withoutMarkup(cell.replaceAll('\\|', '|').replaceAll(/\s+/g, ' ').trim());
  const rows = lines
    .slice(rule - 1)
    .map((row, at) => (at === 1 ? '' : cellsOf(row).map(cellText).join(' | ')));
  return (rule === 1 ? rows : [withoutMarkup(lines.slice(0, rule - 1).join('\n')), ...rows]).join('\n');
}

/** Other words in angle brackets are kept, because they are mostly placeholders or types, as in `List<String>`. */
const elementsWithinWords = tagOf('a abbr b code em i kbd mark s small span strong sub sup tt u');
const elementsBetweenWords =
  tagOf(`blockquote br center dd details div dl dt figure h[1-6] hr iframe img li ol p
  picture pre source summary table tbody td th thead tr ul video`);

function tagOf(names: string): RegExp {
  return new RegExp(`^</?(${names.replaceAll(/\s+/g, '|')})[\\s/>]`, 'i');
}

function plainText(tokens: readonly Token[]): string {
  return tokens
    .map(({ type, content, children }) => {
      if (type === 'softbreak' || type === 'hardbreak') return '\n';
      if (type === 'image') return plainText(children ?? []);
      if (type !== 'html_inline') return content;
      if (elementsWithinWords.test(content)) return '';
      const isLeftOut = content.startsWith('<!') || elementsBetweenWords.test(content);
      return isLeftOut ? '\n'.repeat(lineEndsIn(content)) || ' ' : content;
    })
    .join('');
}
