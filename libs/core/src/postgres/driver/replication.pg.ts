/**
 * The streaming replication protocol, on a connection that was opened with `replication`. The driver splits the stream
 * into messages, but has no public way to receive or to answer them.
 * https://www.postgresql.org/docs/current/protocol-replication.html
 */
import type pg from 'pg';

export interface ReplicationListener {
  /** The server has accepted the command. From now on it accepts status updates. */
  started(): void;
  /** `chunk` is valid only during the call. Its first `xLogDataHeaderBytes` are not part of the plugin's message. */
  data(chunk: Buffer): void;
  keepalive(lsn: bigint, wantsReply: boolean): void;
}

export const xLogDataHeaderBytes = 25;
const kinds = { copyData: 0x64, xLogData: 0x77, keepalive: 0x6b, statusUpdate: 0x72 } as const;
const postgresEpochMs = Date.UTC(2000, 0, 1);

/** `command` is a START_REPLICATION. Resolves if the server ends the stream, and rejects if the stream fails. */
export async function startReplication(
  client: pg.Client,
  command: string,
  listener: ReplicationListener,
): Promise<void> {
  client.connection.once('replicationStart', () => listener.started());
  client.connection.on('copyData', ({ chunk }: { readonly chunk: Buffer }) => {
    if (chunk[0] === kinds.xLogData) listener.data(chunk);
    else if (chunk[0] === kinds.keepalive) listener.keepalive(chunk.readBigUInt64BE(1), chunk[17] !== 0);
  });
  await client.query(command);
}

/** Reports everything before `lsn` as written, flushed and applied. Does nothing if the connection is lost. */
export function sendStatusUpdate(client: pg.Client, lsn: bigint, wantsReply: boolean): void {
  const message = Buffer.alloc(39);
  message[0] = kinds.copyData;
  let at = message.writeInt32BE(message.length - 1, 1);
  at = message.writeUInt8(kinds.statusUpdate, at);
  for (let field = 0; field < 3; field++) at = message.writeBigUInt64BE(lsn, at);
  at = message.writeBigInt64BE(BigInt(Date.now() - postgresEpochMs) * 1000n, at);
  message[at] = wantsReply ? 1 : 0;
  const { stream } = client.connection;
  if (stream.writable) stream.write(message);
}
