/** The address of a backup target: `/folder` or `s3://bucket/prefix`. Pure. */

export interface Place {
  /** Null for a folder. */
  readonly bucket: string | null;
  /** The parts of the path or of the prefix. */
  readonly parts: readonly string[];
}

export const placeForm = 'an absolute path or s3://bucket/prefix, without . or .. as a part';

/** The name of a bucket becomes part of a host name. This pattern admits no port, user, ARN or access point. */
const bucketPattern = /^[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]$/;

/** Returns null if the text is not a valid address of a backup target. */
export function parsePlace(text: string): Place | null {
  const inBucket = text.startsWith('s3://');
  if (!inBucket && !text.startsWith('/')) return null;
  const parts = (inBucket ? text.slice('s3://'.length) : text).split('/').filter((part) => part !== '');
  if (parts.some((part) => part === '.' || part === '..' || /[\p{Cc}\\]/u.test(part))) return null;
  if (!inBucket) return { bucket: null, parts };
  const [bucket = '', ...prefix] = parts;
  return bucketPattern.test(bucket) && !/[?#%]/.test(text) ? { bucket, parts: prefix } : null;
}

export const placeText = ({ bucket, parts }: Place): string =>
  bucket === null ? `/${parts.join('/')}` : `s3://${[bucket, ...parts].join('/')}`;

/**
 * Whether `place` is `outer` or lies below it. Compares whole path segments, so `/backups-2` is not within `/backups`.
 */
export const isWithin = (place: Place, outer: Place): boolean =>
  place.bucket === outer.bucket && outer.parts.every((part, at) => place.parts[at] === part);
