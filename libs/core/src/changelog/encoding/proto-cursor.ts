/**
 * Reads a protobuf message field by field. Callers ask for fields in ascending order. If the next field in the message
 * has another tag, the requested field counts as absent. No I/O; it only keeps its position.
 *
 * If the message is damaged, or encoded in a way that pgquorum does not use, `leave` or `finished` returns false at the
 * end. So callers must check that result before they use any value.
 */
import { isUtf8 } from 'node:buffer';

const halves = new DataView(new ArrayBuffer(8));

export class ProtoCursor {
  readonly #bytes: Buffer;
  readonly #ends: number[] = [];
  #end: number;
  #at = 0;
  /** The two halves of the last varint. */
  #low = 0;
  #high = 0;
  #damaged = false;

  constructor(bytes: Buffer) {
    this.#bytes = bytes;
    this.#end = bytes.length;
  }

  /** Whether everything was read without an error. */
  get finished(): boolean {
    return !this.#damaged && this.#at === this.#end && this.#ends.length === 0;
  }

  /** Enters a nested message if it is the next field. */
  enter(tag: number): boolean {
    if (!this.#is(tag)) return false;
    const end = this.#length();
    this.#ends.push(this.#end);
    this.#end = end;
    return true;
  }

  /** Leaves the message that was entered last. Returns false if part of it was not read. */
  leave(): boolean {
    const whole = !this.#damaged && this.#at === this.#end;
    this.#end = this.#ends.pop()!;
    return whole;
  }

  /** If these bytes come next, skips them and returns true. */
  follows(expected: Buffer): boolean {
    if (this.#at + expected.length > this.#end) return false;
    for (let at = 0; at < expected.length; at += 1)
      if (this.#bytes[this.#at + at] !== expected[at]) return false;
    this.#at += expected.length;
    return true;
  }

  uint32(tag: number): number {
    if (!this.#is(tag)) return 0;
    this.#varint();
    if (this.#high !== 0) this.#damaged = true;
    return this.#low >>> 0;
  }

  /** Reads a 64-bit integer that is below 2^53. */
  number(tag: number): number {
    if (!this.#is(tag)) return 0;
    this.#varint();
    return this.#high * 2 ** 32 + (this.#low >>> 0);
  }

  signed(tag: number): bigint {
    return this.#both(tag) ? halves.getBigInt64(0) : 0n;
  }

  unsigned(tag: number): bigint {
    return this.#both(tag) ? halves.getBigUint64(0) : 0n;
  }

  /** Returns null if the field is absent. */
  bytes(tag: number): Buffer | null {
    if (!this.#is(tag)) return null;
    const end = this.#length();
    const start = this.#at;
    this.#at = end;
    return this.#bytes.subarray(start, end);
  }

  text(tag: number): string | null {
    if (!this.#is(tag)) return null;
    const end = this.#length();
    const start = this.#at;
    this.#at = end;
    for (let at = start; at < end; at += 1) if (this.#bytes[at]! > 127) return this.#wideText(start, end);
    return this.#bytes.toString('latin1', start, end);
  }

  #wideText(start: number, end: number): string {
    if (!isUtf8(this.#bytes.subarray(start, end))) this.#damaged = true;
    return this.#bytes.toString('utf8', start, end);
  }

  /** Skips a text that is not needed. */
  skipText(tag: number): void {
    if (this.#is(tag)) {
      const end = this.#length();
      for (let at = this.#at; at < end; at += 1) if (this.#bytes[at]! > 127) this.#damaged = true;
      this.#at = end;
    }
  }

  /** The unread rest of the message that was entered last. Null if there was an error before. */
  rest(): Buffer | null {
    if (this.#damaged) return null;
    const start = this.#at;
    this.#at = this.#end;
    return this.#bytes.subarray(start, this.#end);
  }

  #is(tag: number): boolean {
    const at = this.#at;
    if (tag < 128) {
      if (at >= this.#end || this.#bytes[at] !== tag) return false;
      this.#at += 1;
      return true;
    }
    // The tags of fields from 16 on have two bytes.
    if (at + 1 >= this.#end || this.#bytes[at] !== ((tag & 127) | 128) || this.#bytes[at + 1] !== tag >> 7)
      return false;
    this.#at += 2;
    return true;
  }

  /** Reads a length and returns the position where the value ends. */
  #length(): number {
    this.#varint();
    const end = this.#at + (this.#low >>> 0);
    if (this.#high === 0 && end <= this.#end) return end;
    this.#damaged = true;
    return this.#end;
  }

  #both(tag: number): boolean {
    if (!this.#is(tag)) return false;
    this.#varint();
    halves.setInt32(0, this.#high);
    halves.setInt32(4, this.#low);
    return true;
  }

  #varint(): void {
    let low = 0;
    let high = 0;
    for (let shift = 0; shift < 64; shift += 7) {
      if (this.#at >= this.#end) break;
      const byte = this.#bytes[this.#at++]!;
      const bits = byte & 127;
      if (shift < 28) low |= bits << shift;
      else if (shift === 28) {
        low |= bits << 28;
        high = bits >>> 4;
      } else high |= bits << (shift - 32);
      if (byte < 128) {
        this.#low = low;
        this.#high = high;
        return;
      }
    }
    this.#damaged = true;
    this.#low = 0;
    this.#high = 0;
  }
}
