/** Compare-and-set for the header If-Match, whose value is the text of a version, `<origin>.<counter>`. Pure. */
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { versionText, type VersionColumns } from '../../model/versioning/version-view.ts';

export function parseIfMatch(text: string | null): string | null {
  if (text === null) return null;
  const bare = text.replace(/^W\//, '').replaceAll('"', '');
  if (!/^\d{1,5}\.\d{1,19}$/.test(bare))
    throw new PgquorumError('invalid_request', 'If-Match: must be a version, <origin>.<counter>');
  return bare;
}

/** If a version has only added an embedding, If-Match also accepts the version that it has replaced. */
export function checkIfMatch(
  ifMatch: string | null,
  current: (VersionColumns & { readonly derivedFrom?: string | null }) | null,
): void {
  if (ifMatch === null || ifMatch === current?.derivedFrom) return;
  if (current === null || versionText(current.origin, current.counter) !== ifMatch)
    throw versionMismatch(current);
}

export const versionMismatch = (current: VersionColumns | null): PgquorumError =>
  current === null
    ? new PgquorumError('version_mismatch', 'the key has no version')
    : new PgquorumError(
        'version_mismatch',
        `the current version is ${versionText(current.origin, current.counter)}`,
        { cause: current },
      );

/** The version that was found instead of the expected one. Undefined for any other error. */
export const foundInstead = (error: unknown): VersionColumns | undefined =>
  hasCode(error, 'version_mismatch') ? (error.cause as VersionColumns | undefined) : undefined;
