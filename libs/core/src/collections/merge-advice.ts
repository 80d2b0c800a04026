/** Proposes counters and merged columns for an attached table. Health and `pgquorum rehearse` print this. Pure. */
import { shellWord } from '../platform/errors/actions.ts';
import type { ConflictRules } from './conflict-rules.ts';

/** An element of pgquorum.possible_counters. */
export interface PossibleCounter {
  readonly name: string;
  readonly isNullable: boolean;
}

/** Returns null if all of these are counters already. */
export function counterAdvice(
  collection: string,
  { counters = [] }: ConflictRules,
  possible: readonly PossibleCounter[],
): string | null {
  const further = possible.filter(({ name }) => !counters.includes(name));
  if (further.length === 0) return null;
  const namesOf = (columns: readonly PossibleCounter[]): string[] => columns.map(({ name }) => name);
  const nullable = namesOf(further.filter(({ isNullable }) => isNullable));
  return (
    `if the application adds to ${namesOf(further).join(', ')}, ` +
    (nullable.length === 0 ? '' : `make ${nullable.join(', ')} not null, and `) +
    `run pgquorum collections change ${shellWord(collection)} --counters ` +
    shellWord([...counters, ...namesOf(further)].join())
  );
}

/** Returns null if the columns merge already. */
export const columnsAdvice = (collection: string, { merge }: ConflictRules): string | null =>
  merge === undefined
    ? `if the application updates different columns of a row, ` +
      `run pgquorum collections change ${shellWord(collection)} ` +
      '--merge-columns on'
    : null;
