/** Opens backup targets; no other file does. An API caller can name a target, but only the settings can allow it. */
import { isWithin, parsePlace, placeForm, placeText, type Place } from './place.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { BucketStorage, connectS3, type S3Connection } from './bucket.s3.ts';
import { Encryption } from './encryption.ts';
import { FolderStorage } from './folder.ts';
import { BackupTarget } from './target.ts';

/** A full `Settings` object fits this type. A test needs only `{ backupTarget }`. */
export type TargetSettings = Partial<
  Pick<
    Settings,
    'backupTarget' | 'backupAllowedTargets' | 'backupRecipients' | 'backupIdentityFile' | 'backupS3Addressing'
  >
>;

/**
 * Opens the target `wanted`, by default PGQUORUM_BACKUP_TARGET. Opening creates nothing and sends no request, and the
 * target needs no closing. Throws `backup_target_not_allowed`.
 */
export async function openTarget(settings: TargetSettings, wanted?: string | null): Promise<BackupTarget> {
  const { place, allowed } = allowedPlace(settings, wanted ?? settings.backupTarget);
  const encryption = new Encryption(settings.backupRecipients ?? [], settings.backupIdentityFile);
  const text = placeText(place);
  const { bucket } = place;
  const storage =
    bucket === null
      ? await FolderStorage.open(text, placeText(allowed))
      : new BucketStorage(await s3Of(settings), { ...place, bucket });
  return new BackupTarget(text, storage, encryption);
}

/** A process shares one S3 client, which caches its credentials and its connections. */
const connections = new WeakMap<TargetSettings, Promise<S3Connection>>();

function s3Of(settings: TargetSettings): Promise<S3Connection> {
  if (!connections.has(settings)) connections.set(settings, connectS3(settings.backupS3Addressing ?? 'host'));
  return connections.get(settings)!;
}

function allowedPlace(settings: TargetSettings, text: string | undefined): { place: Place; allowed: Place } {
  const refuse = (detail: string) => new PgquorumError('backup_target_not_allowed', detail);
  if (text === undefined)
    throw refuse(
      'no backup target is set. Set PGQUORUM_BACKUP_TARGET to a folder or to s3://bucket/prefix, for gateways and ' +
        'replicators',
    );
  const place = parsePlace(text);
  // The error does not quote the text, because an invalid target may be a URL with a password.
  if (place === null) throw refuse(`a backup target must be ${placeForm}`);
  const [allowed] = [settings.backupTarget ?? [], settings.backupAllowedTargets ?? []]
    .flat()
    .flatMap((location) => parsePlace(location) ?? [])
    .filter((root) => isWithin(place, root))
    .sort((a, b) => b.parts.length - a.parts.length);
  if (allowed === undefined)
    throw refuse(
      `the settings do not allow the backup target ${placeText(place)}. Add it to ` +
        'PGQUORUM_BACKUP_ALLOWED_TARGETS, for gateways and replicators',
    );
  return { place, allowed };
}
