/**
 * Sets the sequences of keys apart again after somebody has changed one by hand (`select setval(…, max(id))` after an
 * import). Otherwise the next numbers could be those of another node. Then different rows of the two nodes would have
 * the same key.
 */
import type pg from 'pg';

export interface CorrectedSequence {
  readonly collection: string;
  readonly sequence: string;
  readonly stoodAt: string;
  readonly goesOnAt: string;
}

export async function correctSequences(client: pg.ClientBase): Promise<CorrectedSequence[]> {
  const { rows } = await client.query<CorrectedSequence>(
    `select collection, sequence, stood_at::text as "stoodAt", goes_on_at::text as "goesOnAt"
      from pgquorum.correct_sequences()`,
  );
  return rows;
}
