/** Removes what pgquorum keeps about a collection outside the collection's own tables. Pure. */
import { supersedeOpenSql } from '../model/changes/conflict-record.ts';
import { quoteText } from '../postgres/identifier.ts';

const progressTables = [
  'request',
  'lost_write',
  'patch_reservation',
  'unfolded',
  'unconfirmed_field',
  'parked',
  'pause',
  'dead_letter',
  'horizon',
  'gap',
  'embedding_queue',
  'embedding_offer',
];

const deleteSql = (table: string, name: string): string =>
  `delete from pgquorum.${table} where collection = ${quoteText(name)}`;

/** Statements that delete everything that is kept about the collection outside its own tables. */
export const forgetStatements = (name: string): string[] =>
  ['conflict', ...progressTables].map((table) => deleteSql(table, name));

/**
 * Like `forgetStatements`, for a collection whose rows all get new versions. Conflict records stay, because losing rows
 * are stored nowhere else. But all conflicts are closed: the loser of an open conflict is part of the state of its key,
 * and could win against the new row.
 */
export const resetStatements = (name: string): string[] => [
  ...progressTables.map((table) => deleteSql(table, name)),
  supersedeOpenSql('true', quoteText(name)),
];
