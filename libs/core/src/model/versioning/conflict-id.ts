/**
 * The id of a conflict record. It is derived from the record's collection, key and loser, so that every node gives the
 * same record the same id. Pure.
 */
import { createHash } from 'node:crypto';
import { dotText, type Dot } from '../clocks/dot.ts';

export function conflictId(collection: string, key: string, loser: Dot): string {
  const hex = createHash('sha256')
    .update(`${collection}\0${key}\0${dotText(loser)}`, 'utf8')
    .digest('hex');
  return `${hex.slice(0, 8)}-${hex.slice(8, 12)}-${hex.slice(12, 16)}-${hex.slice(16, 20)}-${hex.slice(20, 32)}`;
}
