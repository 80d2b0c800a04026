import type { SettingKit, ValuesOf } from '#core/platform/config/settings.ts';
import { parsePlace, placeForm } from './targets/place.ts';

export const settings = ({ setting, z, text, integer, commaList }: SettingKit) => {
  const backupPlace = z.string().refine((place) => parsePlace(place) !== null, `must be ${placeForm}`);
  return {
    backupTarget: setting(
      'PGQUORUM_BACKUP_TARGET',
      backupPlace,
      undefined,
      'Where backups go unless a request names a target: an absolute path, or `s3://bucket/prefix`. Gateways and ' +
        'replicators need the same value. A request may also name a place below it.',
      { isUsual: true },
    ),
    backupAllowedTargets: setting(
      'PGQUORUM_BACKUP_ALLOWED_TARGETS',
      commaList.pipe(z.array(backupPlace)),
      undefined,
      'Comma-separated list of further places that a request may name as a target, with all places below them.',
    ),
    backupS3Addressing: setting(
      'PGQUORUM_BACKUP_S3_ADDRESSING',
      z.enum(['host', 'path']),
      'host',
      'Whether requests to S3 name the bucket in the host or in the path. Most servers that you run yourself need ' +
        '`path`. Endpoint, region and credentials come from the variables and files of the AWS SDK.',
    ),
    backupRecipients: setting(
      'PGQUORUM_BACKUP_RECIPIENTS',
      commaList.pipe(z.array(z.string().regex(/^age1[a-z0-9]+$/, 'must be a public key of age: age1…'))),
      undefined,
      'Comma-separated list of public keys of `age`. If set, backups are encrypted, and the private key of any of ' +
        'them can read them.',
    ),
    backupIdentityFile: setting(
      'PGQUORUM_BACKUP_IDENTITY_FILE',
      text(),
      undefined,
      'File with private keys of `age`, as `age-keygen` writes it. Only restoring an encrypted backup needs it.',
    ),
    archiveIntervalMs: setting(
      'PGQUORUM_ARCHIVE_INTERVAL_MS',
      integer(50, 30_000),
      15_000,
      'How often the archive writes the latest changes to the backup target. If all nodes are lost, about so much of ' +
        'the last writes is lost with them.',
      { unit: 'ms' },
    ),
    archiveWalBytesMax: setting(
      'PGQUORUM_ARCHIVE_WAL_BYTES_MAX',
      integer(1, 1e15),
      8 * 2 ** 30,
      'How much WAL may wait on a node to be archived, for example while the backup target is down. Beyond that, the ' +
        'archive ends, the node frees the WAL, and a new backup begins.',
      { unit: 'bytes' },
    ),
  };
};

declare module '#core/platform/config/settings.ts' {
  interface Settings extends ValuesOf<ReturnType<typeof settings>> {}
}
