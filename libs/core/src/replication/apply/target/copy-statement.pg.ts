/**
 * Sends `copy ... from stdin` together with its rows, without waiting for the server to ask for them. This is the
 * cheapest way to write many new rows: nothing is collected, sorted or looked up first, and the server fills table
 * pages with many rows at a time. `copy` can only insert, so the caller must be ready to start over with other
 * statements.
 *
 * This is also safe if the statement fails: a server that is not in copy mode ignores copy messages.
 * https://www.postgresql.org/docs/current/protocol-flow.html#PROTOCOL-COPY
 */
import pg from 'pg';
import { hasCondition } from '../../../postgres/sqlstate.ts';
import { sendAlone } from '../../../postgres/together.pg.ts';
import type { CopyData } from './copy-format.ts';
import { CopyRefused } from './outcomes.ts';
import type { SendBuffer } from '../../../postgres/send-buffer.ts';

interface Connection {
  readonly stream: { write(bytes: Buffer, sent: () => void): boolean };
}

export interface CopyOptions {
  readonly text: string;
  readonly data: CopyData;
  readonly buffer: SendBuffer;
}

class CopyStatement extends pg.Query {
  readonly #options: CopyOptions;

  constructor(options: CopyOptions, answer: (error: Error | null, result: pg.QueryResult) => void) {
    super({ text: options.text, callback: answer } as pg.QueryConfig);
    this.#options = options;
  }

  /** The driver calls this when the statement reaches the front of its queue. */
  override submit = (connection: unknown): void => {
    const { text, data, buffer } = this.#options;
    const textBytes = Buffer.byteLength(text);
    const message = buffer.take(1 + 4 + textBytes + 1 + data.bytesMax + copyDone.length);
    message[0] = 0x51; // message type: Query
    let at = message.writeInt32BE(4 + textBytes + 1, 1);
    at += message.write(text, at, 'utf8');
    message[at] = 0;
    at = data.write(message, at + 1);
    message.set(copyDone, at);
    sendAlone(connection as Connection);
    const { stream } = connection as Connection;
    stream.write(message.subarray(0, at + copyDone.length), () => buffer.give(message));
  };

  /** The server asks for the rows, which were sent already. */
  handleCopyInResponse(): void {}
}

const copyDone = Buffer.from([0x63, 0, 0, 0, 4]);

/** `copy` does not support the table or a type, a value is invalid, or rows were inserted meanwhile. */
const refusals = [
  'any_feature_not_supported',
  'any_data_exception',
  'any_integrity_constraint_violation',
  'any_syntax_error_or_access_rule_violation',
] as const;

/** Rejects with CopyRefused if the caller should try other statements. */
export function runCopy(client: pg.Client, options: CopyOptions): Promise<pg.QueryResult> {
  return new Promise((resolve, reject) => {
    client.query(
      new CopyStatement(options, (error, result) => {
        if (error === null || error === undefined) resolve(result);
        else reject(hasCondition(error, ...refusals) ? new CopyRefused('', { cause: error }) : error);
      }),
    );
  });
}
