/**
 * Splits a text into passages that a model can read whole. A passage lies within one section and one page. It consists
 * of whole paragraphs, unless a paragraph is too long for it. Pure.
 */
import { crc32 } from 'node:zlib';
import { estimateTokens } from '../embedders/tokens.ts';
import { blocksOfMarkdown, blocksOfText, lineEndsIn, storable, tooLarge } from './blocks.ts';
import type { Block, YieldTime } from './blocks.ts';

/** The default for the most model tokens of a passage. Those of a long section have about three quarters. */
export const passageTokensDefault = 256;
export const passageTokensMin = 32;
export const passagesMax = 20_000;
const headingLengthMax = 200;
/** Spaces cost no model tokens. This keeps a passage from having any number of them. */
const charactersPerTokenMax = 10;

export interface Passage {
  /** The headings in one line, an empty line, and the passage. */
  readonly text: string;
  /** The outermost comes first. Very long headings are shortened. */
  readonly headings: readonly string[];
  readonly line: number;
  readonly page?: number;
}

export interface SplitOptions {
  readonly format: 'markdown' | 'text';
  /** The most model tokens of a passage, by `estimateTokens`. */
  readonly tokensMax: number;
  readonly yieldTime: YieldTime;
}

export interface SplitText {
  /** From the front matter, or else the first heading of the highest rank. */
  readonly title: string | undefined;
  readonly passages: readonly Passage[];
}

interface Section {
  readonly headings: readonly string[];
  readonly blocks: Block[];
}

interface Piece {
  readonly text: string;
  readonly tokens: number;
}

export async function splitText(
  text: string,
  { format, tokensMax, yieldTime }: SplitOptions,
): Promise<SplitText> {
  const { blocks, title } = await (format === 'text' ? blocksOfText : blocksOfMarkdown)(text, yieldTime);
  const passages: Passage[] = [];
  const piecesMax = blocks.length + passagesMax;
  for (const section of sectionsOf(blocks, tokensMax / 2)) {
    await yieldTime();
    if (section.blocks.length === 0) continue;
    const { headings } = section;
    const head = headings.length === 0 ? '' : `${headings.join(' > ')}\n\n`;
    const room = tokensMax - estimateTokens(head);
    const pieces: (Piece & { readonly line: number })[] = [];
    for (const [at, block] of section.blocks.entries()) {
      await yieldTime();
      const gap = block.kind === 'item' && section.blocks[at + 1]?.kind === 'item' ? '\n' : '\n\n';
      let { line } = block;
      for (const piece of piecesOf(block.text.trimEnd() + gap, room, block.kind === 'lines' ? 1 : 0)) {
        if (pieces.push({ ...piece, line }) > piecesMax) throw tooLarge(`${passagesMax} passages`);
        line += lineEndsIn(piece.text);
      }
    }
    const { page } = section.blocks.at(-1)!;
    for (const { text: joined, line } of join(pieces, room)) {
      await yieldTime();
      const start = joined.search(/\S/);
      if (start < 0) continue;
      passages.push({
        text: head + joined.trim(),
        headings,
        line: line + lineEndsIn(joined.slice(0, start)),
        ...(page !== undefined && { page }),
      });
      if (passages.length > passagesMax) throw tooLarge(`${passagesMax} passages`);
    }
  }
  const found = title?.trim() || blocks.find(({ depth }) => depth === 1)?.text;
  return { title: found && cut(oneLine(storable(found)), headingLengthMax), passages };
}

const oneLine = (text: string): string => text.replaceAll(/\s+/g, ' ').trim();

const cut = (text: string, length: number): string =>
  text.length <= length ? text : `${text.slice(0, length - 1).replace(/[\uD800-\uDBFF]$/, '')}…`;

/** A section may have no blocks. The line of its headings has at most `tokensMax` model tokens. */
function* sectionsOf(blocks: readonly Block[], tokensMax: number): Generator<Section> {
  let open: { readonly depth: number; readonly text: string }[] = [];
  let section: Section = { headings: [], blocks: [] };
  /** The headings since the last content. */
  let above: Block[] = [];
  for (const [at, block] of blocks.entries()) {
    const { depth, page } = block;
    if (depth === undefined && page === blocks[at - 1]?.page && section.blocks.length > 0) {
      section.blocks.push(block);
      continue;
    }
    yield section;
    section = { headings: [], blocks: [] };
    if (depth !== undefined) {
      const text = cut(oneLine(block.text), headingLengthMax);
      open = [...open.filter((outer) => outer.depth < depth), { depth, text }];
      // A heading with nothing below it is content, because no other passage would show it.
      const next = blocks[at + 1];
      if (next !== undefined && (next.depth ?? Infinity) > depth) {
        above.push(block);
        continue;
      }
    }
    const headings = shortened(
      open.map(({ text }) => text),
      tokensMax,
    );
    // Headings are also content if their line does not show all of them.
    const isShown = above.every(({ text }) => headings.includes(oneLine(text)));
    section = { headings, blocks: isShown ? [block] : [...above, block] };
    above = [];
  }
  yield section;
}

/** Shortens the longest headings, and at last leaves out the outer ones, until their line has at most these tokens. */
function shortened(all: readonly string[], tokensMax: number): readonly string[] {
  let headings = all;
  while (estimateTokens(headings.join(' > ')) > tokensMax) {
    const longest = Math.max(...headings.map(({ length }) => length));
    headings =
      longest > 12 ? headings.map((heading) => cut(heading, Math.floor(0.75 * longest))) : headings.slice(1);
  }
  return headings;
}

let sentences: Intl.Segmenter | undefined;

/** The ways to cut a text, the best first. Their parts add up to the text. */
const cuts: readonly ((text: string) => string[])[] = [
  (text) => {
    sentences ??= new Intl.Segmenter('en', { granularity: 'sentence' });
    // The segmenter would end a sentence at each line end.
    const segments = sentences.segment(text.replaceAll('\n', ' '));
    return Array.from(segments, ({ index, segment }) => text.slice(index, index + segment.length));
  },
  (text) => text.split(/(?<=\n)/),
  (text) => text.split(/(?<=[\s、，])/),
  (text) => text.match(/.{1,8}/gsu)!,
];

/** Cuts a text into pieces of at most `room` model tokens. It tries the cuts from number `way` on. */
function piecesOf(text: string, room: number, way: number): Piece[] {
  const tokens = Math.max(estimateTokens(text, room + 2) - 2, text.length / charactersPerTokenMax);
  if (tokens <= room) return [{ text, tokens }];
  return join(
    cuts[way]!(text).flatMap((part) => piecesOf(part, room, way + 1)),
    room,
  );
}

/**
 * Joins neighbors as long as they fit into `room`. A joined piece has the other fields of its first part.
 *
 * The gaps are closed in the order of a hash of the text after them, and not from the first to the last. Otherwise one
 * more paragraph would move all later boundaries of its section, and all those passages would be embedded again.
 */
function join<T extends Piece>(pieces: readonly T[], room: number): T[] {
  const hashes = pieces.map(({ text }) => crc32(text));
  const gaps = Array.from(pieces.keys())
    .slice(1)
    .toSorted((a, b) => hashes[a]! - hashes[b]!);
  /** Each run of joined pieces, at the place of its first piece. */
  const runs: (T | null)[] = [...pieces];
  /** At each end of a run, the place of its other end. */
  const otherEnd = Array.from(pieces.keys());
  for (const gap of gaps) {
    const first = otherEnd[gap - 1]!;
    const last = otherEnd[gap]!;
    const before = runs[first]!;
    const after = runs[gap]!;
    if (before.tokens + after.tokens > room) continue;
    runs[first] = { ...before, text: before.text + after.text, tokens: before.tokens + after.tokens };
    runs[gap] = null;
    otherEnd[first] = last;
    otherEnd[last] = first;
  }
  return runs.filter((run) => run !== null);
}
