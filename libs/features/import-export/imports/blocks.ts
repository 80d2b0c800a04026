/**
 * Splits the body of an import into lines, and groups the lines into blocks. A block's lines are written together.
 *
 * The end of a block depends only on the lines before it. So if the same body is sent again, it is cut at the same
 * places, even if the import resumes in the middle. A block can then be recognized by its bytes and the number of lines
 * before it. At most one block is kept in memory. Pure.
 */
import { createHash } from 'node:crypto';

export const lineBytesMax = 8 * 1024 * 1024;
const blockLinesMax = 500;
const blockBytesMax = 2 * 1024 * 1024;
const newline = 0x0a;

/** Either a chunk of text that may end in the middle of a line, or a list of whole lines, which may be binary. */
export type BodyPart = Buffer | readonly Buffer[];

export interface Block {
  /** The number of lines before this block. */
  readonly before: number;
  /** Null for a line that was longer than `lineBytesMax`. Its content was not kept. */
  readonly lines: readonly (Buffer | null)[];
}

export class BlockCutter {
  #before = 0;
  #lines: (Buffer | null)[] = [];
  #bytes = 0;
  /** Parts of the current line, which has not ended yet. */
  #parts: Buffer[] = [];
  #partBytes = 0;

  /** Yields the blocks that this part of the body completes. */
  *push(part: BodyPart): Generator<Block, void> {
    if (Buffer.isBuffer(part)) return yield* this.#pushText(part);
    for (const line of part) {
      this.#add(line);
      this.#endLine();
      if (this.#isFull()) yield this.#take();
    }
  }

  *#pushText(chunk: Buffer): Generator<Block, void> {
    for (let start = 0; start < chunk.length;) {
      const end = chunk.indexOf(newline, start);
      this.#add(chunk.subarray(start, end === -1 ? chunk.length : end));
      if (end === -1) return;
      start = end + 1;
      this.#endLine();
      if (this.#isFull()) yield this.#take();
    }
  }

  /** Call this when the body has ended. Returns the last block, if any. The last line needs no newline. */
  end(): Block | null {
    if (this.#partBytes > 0) this.#endLine();
    return this.#lines.length === 0 ? null : this.#take();
  }

  #add(part: Buffer): void {
    this.#partBytes += part.length;
    if (this.#partBytes > lineBytesMax) this.#parts = [];
    else if (part.length > 0) this.#parts.push(part);
  }

  #endLine(): void {
    const isKept = this.#partBytes <= lineBytesMax;
    const [first, ...others] = this.#parts;
    this.#lines.push(
      isKept ? (others.length === 0 && first !== undefined ? first : Buffer.concat(this.#parts)) : null,
    );
    if (isKept) this.#bytes += this.#partBytes;
    this.#parts = [];
    this.#partBytes = 0;
  }

  #isFull(): boolean {
    return this.#lines.length === blockLinesMax || this.#bytes >= blockBytesMax;
  }

  #take(): Block {
    const block = { before: this.#before, lines: this.#lines };
    this.#before += this.#lines.length;
    this.#lines = [];
    this.#bytes = 0;
    return block;
  }
}

/** A hash of the block's lines. It does not depend on the position of the block. */
export function blockDigest({ lines }: Block): string {
  const hash = createHash('sha256');
  for (const line of lines)
    hash
      .update(line === null ? 'long' : String(line.length))
      .update('\n')
      .update(line ?? '');
  return hash.digest('hex');
}
