/**
 * The cluster versions with which this program works. The cluster version says which commands and formats may be
 * written. Only an operator raises it, after all processes were upgraded (docs/operating/upgrades.md). Pure.
 *
 * Invariant: a release works with the cluster version of the release before it. So both releases can run side by side.
 */
import { PgquorumError } from '../errors/error.ts';

export const programVersions: { readonly oldest: number; readonly newest: number } = { oldest: 1, newest: 1 };

export const tooOld = (why: string): PgquorumError =>
  new PgquorumError(
    'program_too_old',
    `this program is too old: ${why}, but it knows only versions up to ${programVersions.newest}. ` +
      'Run a newer release of pgquorum',
  );

/** Throws if this program must not work with a cluster of this version. */
export function requireKnownVersion(version: number): void {
  if (version > programVersions.newest) throw tooOld(`the cluster has version ${version}`);
  if (version < programVersions.oldest)
    throw new PgquorumError(
      'upgrade_unfinished',
      `the cluster has version ${version}, but this program needs ${programVersions.oldest} or higher. First ` +
        `upgrade to a release that knows version ${version + 1}, and run pgquorum versions raise`,
    );
}
