/**
 * Parses the claim of a JWT that says what its bearer may do. It is a text of grants (rights.ts), a list of such texts,
 * or `{"capabilities": [...], "collections": [...]}`. Pure.
 */
import { isObject } from '../../platform/requests/fields.ts';
import { GrantMistake, makeGrant, parseGrants, Rights, type Grant } from '../../platform/access/rights.ts';

/** A token without the claim gives no rights. Throws a GrantMistake if the claim cannot be parsed. */
export function rightsOfClaim(claim: unknown): Rights {
  return claim === undefined || claim === null ? Rights.none : new Rights(grantsOf(claim));
}

function grantsOf(claim: unknown): Grant[] {
  if (typeof claim === 'string') return parseGrants(claim);
  if (isTexts(claim)) return claim.flatMap(parseGrants);
  if (!isObject(claim)) throw new GrantMistake('the claim must be a string, a list of strings or an object');
  const { capabilities, collections = null, ...rest } = claim;
  if (Object.keys(rest).length > 0)
    throw new GrantMistake('the claim must have only the fields capabilities and collections');
  if (!isTexts(capabilities) || (collections !== null && !isTexts(collections)))
    throw new GrantMistake('capabilities and collections must be lists of strings');
  return [makeGrant(capabilities, collections)];
}

const isTexts = (value: unknown): value is string[] =>
  Array.isArray(value) && value.every((one) => typeof one === 'string');
