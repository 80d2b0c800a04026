/**
 * Runs `copy … from stdin` as a user. No stream library is needed, because the driver gives access to its connection.
 */
import type pg from 'pg';

export async function copyIn(client: pg.Client, text: string, data: string): Promise<void> {
  await new Promise<void>((resolve, reject) => {
    const submittable = {
      submit: (connection: { query(text: string): void }) => connection.query(text),
      handleCopyInResponse: (connection: { sendCopyFromChunk(chunk: Buffer): void; endCopyFrom(): void }) => {
        connection.sendCopyFromChunk(Buffer.from(data));
        connection.endCopyFrom();
      },
      handleCommandComplete: () => undefined,
      handleReadyForQuery: () => resolve(),
      handleError: (cause: Error) => reject(cause),
    };
    client.query(submittable as unknown as pg.Submittable);
  });
}
