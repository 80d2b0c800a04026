/**
 * Sends `copy ... from stdin` together with its rows, without waiting for the server to ask for them. This is the
 * cheapest way to write many new rows: nothing is collected, sorted or looked up first, and the server fills table
 * pages with many rows at a time. `copy` can only insert, so the caller must be ready to start over with other
 * statements.
 *
 * Sending the rows at once is also safe if the statement fails: a server that is not in copy mode ignores copy
 * messages. https://www.postgresql.org/docs/current/protocol-flow.html#PROTOCOL-COPY
 */
import type pg from 'pg';
import { runRaw } from '../../../postgres/driver/statements.pg.ts';
import { hasCondition } from '../../../postgres/sqlstate.ts';
import type { CopyData } from './copy-format.ts';
import { CopyRefused } from './outcomes.ts';
import type { SendBuffer } from '../../../postgres/send-buffer.ts';

export interface CopyOptions {
  readonly text: string;
  readonly data: CopyData;
  readonly buffer: SendBuffer;
}

const copyDone = Buffer.from([0x63, 0, 0, 0, 4]);

/**
 * The errors after which other statements should be tried: `copy` does not support the table or a type, a value is
 * invalid, or rows were inserted meanwhile.
 */
const refusals = [
  'any_feature_not_supported',
  'any_data_exception',
  'any_integrity_constraint_violation',
  'any_syntax_error_or_access_rule_violation',
] as const;

/** Rejects with CopyRefused if the caller should try other statements. */
export const runCopy = (client: pg.Client, { text, data, buffer }: CopyOptions): Promise<pg.QueryResult> =>
  runRaw(client, text, () => {
    const textBytes = Buffer.byteLength(text);
    const message = buffer.take(1 + 4 + textBytes + 1 + data.bytesMax + copyDone.length);
    message[0] = 0x51; // message type: Query
    let at = message.writeInt32BE(4 + textBytes + 1, 1);
    at += message.write(text, at, 'utf8');
    message[at] = 0;
    at = data.write(message, at + 1);
    message.set(copyDone, at);
    return { bytes: message.subarray(0, at + copyDone.length), sent: () => buffer.give(message) };
  }).catch((cause: unknown) => {
    throw hasCondition(cause, ...refusals) ? new CopyRefused('', { cause }) : cause;
  });
