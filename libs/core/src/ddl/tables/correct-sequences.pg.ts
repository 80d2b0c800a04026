/**
 * Gives each node its own numbers again after somebody has changed a sequence by hand (`select setval(…, max(id))`
 * after an import), and moves the sequences beyond imported rows. Otherwise the next numbers could be those of another
 * node, or of a row that exists.
 */
import type pg from 'pg';

export interface CorrectedSequence {
  readonly sequence: string;
  readonly stoodAt: string;
  readonly goesOnAt: string;
}

export async function correctSequences(client: pg.ClientBase): Promise<CorrectedSequence[]> {
  await client.query('select pgquorum.send_new_sequences()');
  const { rows } = await client.query<CorrectedSequence>(
    `select sequence, stood_at::text as "stoodAt", goes_on_at::text as "goesOnAt"
      from pgquorum.correct_sequences()`,
  );
  return rows;
}
