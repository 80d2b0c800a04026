/**
 * Speaks the streaming replication protocol, with the library pg-logical-replication. This file avoids the traps of
 * that library:
 * - It opens connections itself, and listens for their errors too late. So this file gives it an open connection.
 * - Its timer acknowledges what was received, not what is stored durably. So this file turns the timer off, and the
 *   caller sends every status update.
 * - Its pgoutput plugin cannot ask for binary values or for an origin filter. So the caller writes the command.
 * - For every message it converts LSNs to text and creates a promise, which takes longer than reading the message. So
 *   this file reads the messages directly from the connection.
 */
import type pg from 'pg';
import { LogicalReplicationService } from 'pg-logical-replication';

/**
 * Reports the WAL before `lsn` as written, flushed and applied. A commit that begins at `lsn` is still sent. Does
 * nothing if the connection is lost.
 */
export type SendStatus = (lsn: string, wantsReply: boolean) => Promise<unknown>;

export interface ReplicationListener {
  /** The server has accepted the command. From now on it accepts status updates. */
  started(sendStatus: SendStatus): void;
  /** `chunk` is valid only during the call. Its first `xLogDataHeaderBytes` are not part of the plugin's message. */
  data(chunk: Buffer): void;
  keepalive(lsn: bigint, wantsReply: boolean): void;
}

/** https://www.postgresql.org/docs/current/protocol-replication.html#PROTOCOL-REPLICATION-XLOGDATA */
const xLogData = 0x77;
export const xLogDataHeaderBytes = 25;
const keepalive = 0x6b;
const statusUpdate = 0x72;

type CopyData = Readonly<{ chunk: Buffer }>;

/**
 * `client` was opened with `replication`, and `command` is a START_REPLICATION. Resolves if the server ends the stream,
 * and rejects if the stream fails. Closing the client ends the stream.
 */
export async function startReplication(
  client: pg.Client,
  command: string,
  listener: ReplicationListener,
): Promise<void> {
  const { connection } = client;
  const service = new LogicalReplicationService({}, { acknowledge: { auto: false, timeoutSeconds: 0 } });
  Object.assign(service, { _connection: connection, _stop: false });
  connection.once('replicationStart', () =>
    listener.started((lsn, wantsReply) => service.acknowledge(lsn, wantsReply)),
  );
  connection.on('copyData', ({ chunk }: CopyData) => {
    if (chunk[0] === xLogData) listener.data(chunk);
    else if (chunk[0] === keepalive) listener.keepalive(chunk.readBigUInt64BE(1), chunk[17] === 1);
  });
  await client.query(command);
}

/**
 * Stops the server's unrequested keepalives until its WAL passes `lsn` or it gets another status. The server sends a
 * keepalive only while the position that is reported as written is behind its WAL. The flushed position is left
 * invalid, so this status moves no slot, and the server does not count this client as a synchronous standby.
 */
export function muteKeepalives(client: pg.Client, lsn: bigint, wantsReply: boolean): void {
  const status = Buffer.alloc(34);
  status[0] = statusUpdate;
  status.writeBigUInt64BE(lsn, 1);
  status[33] = wantsReply ? 1 : 0;
  (client.connection as unknown as { sendCopyFromChunk(chunk: Buffer): void }).sendCopyFromChunk(status);
}
