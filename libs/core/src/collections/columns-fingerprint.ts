/** Detects that a table was altered. Pure. */

/**
 * SQL: a text that changes when a column of the relation is added, dropped, renamed or gets another type. Two relations
 * never have the same text. Null if the relation does not exist.
 */
export const columnsFingerprintSql = (relation: string): string =>
  `pgquorum.columns_fingerprint(${relation})`;
