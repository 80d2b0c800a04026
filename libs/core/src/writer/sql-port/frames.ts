/**
 * The frames of Postgres's protocol: a byte for the type, four bytes for the length, and the body. The length includes
 * its own four bytes. The first messages of a client have no type. Pure.
 */
import { sqlState, type Condition } from '../../postgres/sqlstate.ts';

export const headerBytes = 5;
/** Postgres has the same limit. */
const lengthMax = 2 ** 30;

/** The first four bytes in the body of a message without a type. */
export const requestCodes = { startup: 3 << 16, cancel: 80877102, tls: 80877103, gss: 80877104 } as const;
/** The first four bytes in the body of an authentication message. */
export const authCodes = { ok: 0, password: 3, sasl: 10, saslContinue: 11, saslFinal: 12 } as const;

export function int32(value: number): Buffer {
  const bytes = Buffer.allocUnsafe(4);
  bytes.writeInt32BE(value);
  return bytes;
}

/** Texts get a closing zero. They are written as latin1, so that the bytes of a client pass in any encoding. */
export function frame(type: string, ...parts: readonly (Buffer | string)[]): Buffer {
  const body = Buffer.concat(
    parts.map((part) => (typeof part === 'string' ? Buffer.from(`${part}\0`, 'latin1') : part)),
  );
  return Buffer.concat([Buffer.from(type, 'latin1'), int32(body.length + 4), body]);
}

export interface Report {
  readonly condition: Condition;
  readonly message: string;
  readonly detail?: string;
  readonly hint?: string;
}

export function reportFrame(
  severity: 'FATAL' | 'WARNING',
  { condition, message, detail, hint }: Report,
): Buffer {
  const fields = { S: severity, V: severity, C: sqlState(condition), M: message, D: detail, H: hint };
  // The port does not know the encoding of the client. All encodings have ASCII.
  const texts = Object.entries(fields).flatMap(([name, text]) =>
    text ? name + text.replaceAll(/[^ -~]/g, '?') : [],
  );
  return frame(severity === 'FATAL' ? 'E' : 'N', ...texts, '');
}

/** Reads a field of an error or a notice. */
export const fieldOf = (body: Buffer, name: 'C' | 'M'): string | undefined =>
  body
    .toString('latin1')
    .split('\0')
    .find((field) => field[0] === name)
    ?.slice(1);

/** Ends one session. Its client gets `farewell`. */
export class SessionError extends Error {
  readonly farewell: Buffer;
  /** The SQLSTATE, if the error is the server's. */
  readonly code: string | undefined;

  /** A buffer is the body of an error of the server. */
  constructor(report: Report | Buffer) {
    super(Buffer.isBuffer(report) ? fieldOf(report, 'M') : report.message);
    this.farewell = Buffer.isBuffer(report) ? frame('E', report) : reportFrame('FATAL', report);
    this.code = Buffer.isBuffer(report) ? fieldOf(report, 'C') : undefined;
  }
}

export const violation = (message: string): SessionError =>
  new SessionError({ condition: 'protocol_violation', message });

export interface Frame {
  readonly type: string;
  /** The beginning of the body, if the type is one of `FrameReader.inspected`. */
  readonly head: Buffer;
  /** The number of bytes that will have passed when this frame is complete. */
  readonly end: number;
}

export interface FrameReader {
  /** The types whose bodies are needed, one letter for each. */
  readonly inspected: string;
  /** Called before the first byte of a frame passes. */
  readonly onFrame: (frame: Frame) => 'drop' | void;
  readonly onBytes: (bytes: Buffer) => void;
}

/** This is enough for a command tag, and for the SQLSTATE of an error, which follows its severity. */
const headBytesMax = 128;
const empty = Buffer.alloc(0);

/** Finds the frames in a stream. It keeps only the beginning of a frame, so frames may have any size. */
export class FrameScanner {
  readonly #reader: FrameReader;
  #begun: Buffer = empty;
  /** The bytes of the current frame that have not arrived yet. */
  #missing = 0;
  #isDropping = false;
  #end = 0;

  constructor(reader: FrameReader) {
    this.#reader = reader;
  }

  /** Whether all frames that have begun to pass are complete. */
  get isBetweenFrames(): boolean {
    return this.#missing === 0 || this.#isDropping;
  }

  /** Throws a SessionError if a frame has an impossible length. */
  scan(chunk: Buffer): void {
    const data = this.#begun.length === 0 ? chunk : Buffer.concat([this.#begun, chunk]);
    let at = this.#missing;
    let passFrom = this.#isDropping ? at : 0;
    while (at + headerBytes <= data.length) {
      const type = String.fromCharCode(data[at]!);
      const length = data.readInt32BE(at + 1);
      if (length < 4 || length > lengthMax) throw violation('invalid message length');
      const bodyAt = at + headerBytes;
      const headEnd =
        bodyAt + (this.#reader.inspected.includes(type) ? Math.min(length - 4, headBytesMax) : 0);
      if (headEnd > data.length) break;
      const head = headEnd === bodyAt ? empty : data.subarray(bodyAt, headEnd);
      const end = this.#end + 1 + length;
      this.#isDropping = this.#reader.onFrame({ type, head, end }) === 'drop';
      if (this.#isDropping) {
        this.#pass(data, passFrom, at);
        passFrom = at + 1 + length;
      } else this.#end = end;
      at += 1 + length;
    }
    this.#missing = Math.max(0, at - data.length);
    this.#begun = at < data.length ? Buffer.from(data.subarray(at)) : empty;
    this.#pass(data, passFrom, Math.min(at, data.length));
  }

  #pass(data: Buffer, from: number, to: number): void {
    if (from < to) this.#reader.onBytes(to - from === data.length ? data : data.subarray(from, to));
  }
}
