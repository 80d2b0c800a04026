/** Recognizes the errors of a server that cannot decode the next change of a slot. Pure. */
import { PgquorumError } from '../../platform/errors/error.ts';
import { hasCondition, type Condition } from '../../postgres/sqlstate.ts';

/**
 * SQLSTATE classes of errors that do not go away. Examples: a value whose text would be too long, or a type that has no
 * text form or was dropped with its extension.
 */
const lasting: readonly Condition[] = [
  'any_feature_not_supported',
  'any_data_exception',
  'any_syntax_error_or_access_rule_violation',
  'any_program_limit_exceeded',
  'any_internal_error',
];

/**
 * The slot can never get past this change, so only a new slot reaches what follows. Returns null for any other error.
 */
export function undecodable(slot: string, cause: unknown): PgquorumError | null {
  // A missing privilege can be granted again.
  if (!hasCondition(cause, ...lasting) || hasCondition(cause, 'insufficient_privilege')) return null;
  return new PgquorumError(
    'position_lost',
    `the server cannot decode the next change of slot ${slot} (${(cause as Error).message})`,
    { cause },
  );
}
