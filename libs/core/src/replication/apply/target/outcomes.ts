/** The possible outcomes of an apply transaction. Pure. */
import type { WriteChange } from '../../../model/changes/change.ts';

export interface ApplyCounts {
  written: number;
  skipped: number;
  conflicts: number;
  /** How many of the written rows were merged from concurrent ones. Absent: none. */
  merged?: number;
  /** One entry for each conflict that the transaction has found. */
  readonly found: { readonly collection: string; readonly kind: string }[];
  /**
   * How many rows had been deleted without firing the triggers. Newer incoming versions replace them, so no data was
   * lost.
   */
  vanished: number;
  /**
   * `fast`: in one pipeline. `slow`: lock, read, plan, write. `refused`: the slow path, after the server had refused
   * the fast path. Absent if no transaction was needed.
   */
  path?: 'fast' | 'slow' | 'refused';
}

export const nothingWritten: ApplyCounts = { written: 0, skipped: 0, conflicts: 0, found: [], vanished: 0 };

/** A local write was committed between reading and writing. The transaction was rolled back. */
export class ConcurrentLocalWrite extends Error {
  override readonly name = 'ConcurrentLocalWrite';
}

/**
 * `copy` failed, for example because a row exists that was believed to be absent. The transaction was rolled back.
 * Repeat it with statements that check for existing rows: they succeed, or report the real error.
 */
export class CopyRefused extends Error {
  override readonly name = 'CopyRefused';
}

/**
 * This node's roles in the shard map differ from the roles that the session had cached. The transaction was rolled
 * back. Repeat it at once: the session now has the new roles.
 */
export class ShardRolesChanged extends Error {
  override readonly name = 'ShardRolesChanged';
}

/**
 * A foreign key would change rows that refer to the written rows. The transaction was rolled back, because the changes
 * of those rows may still be on their way and must be applied first.
 */
export class RowsStillReferenced extends Error {
  override readonly name = 'RowsStillReferenced';
}

/**
 * A constraint refused the rows, and so the transaction tried another way of writing them (`RowWriting`). That attempt
 * failed too, and was rolled back.
 */
export class AttemptUnfit extends Error {
  override readonly name = 'AttemptUnfit';
}

/**
 * Rows without a version, or rows whose presence contradicts their version. They were inserted or deleted without
 * firing the triggers, and must get a version (stamp.pg.ts) before they can be compared.
 */
export class UnversionedRows extends Error {
  override readonly name = 'UnversionedRows';
  readonly collection: string;
  readonly keys: readonly (readonly string[])[];
  constructor(collection: string, keys: readonly (readonly string[])[]) {
    super(`${keys.length} rows of ${collection} have no version`);
    this.collection = collection;
    this.keys = keys;
  }
}

/** A change that cannot be applied without its whole row. */
export interface NeededRow {
  /** The same object as in `ApplyRequest.changes`, so callers can compare by identity. */
  readonly change: WriteChange;
  /** If true, the base version of the change may still arrive by another edge, and it is worth waiting a moment. */
  readonly baseUnseen: boolean;
}

/** This node lacks values that changes have left out (model/changes/delta.ts). The transaction wrote nothing. */
export class RowsNeeded extends Error {
  override readonly name = 'RowsNeeded';
  readonly needed: readonly NeededRow[];
  constructor(needed: readonly NeededRow[]) {
    super(`${needed.length} changes have left out values that this node does not have`);
    this.needed = needed;
  }
}
