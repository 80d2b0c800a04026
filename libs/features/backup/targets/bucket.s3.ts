/**
 * Backups in a bucket of S3, or of a server that is compatible with it. Endpoint, region and credentials come from the
 * variables and files of the AWS SDK, never from a request. The SDK retries a request that fails in transit.
 *
 * The SDK's upload helper (lib-storage) is not used. It reads the whole source after a part has failed, does not abort
 * its requests, and cannot grow its parts for a stream of unknown length.
 */
import { createHash } from 'node:crypto';
import type { Readable } from 'node:stream';
import type * as Sdk from '@aws-sdk/client-s3';
import { placeText, type Place } from './place.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { machineClockMs, timeoutSignal } from '#core/platform/runtime.ts';
import type { ListedFile, Storage } from './port.ts';

const mebibyte = 1024 * 1024;
/**
 * An S3 upload has at most 10,000 parts. The part size grows with the part number, so a file may have 820 GiB, while
 * most files need little memory.
 */
const partBytes = (number: number): number => 8 * mebibyte * Math.ceil(number / 500);
/** A read fails if this many of its connections in a row break before they deliver a byte. */
const fruitlessReadsMax = 3;
const removalsAtOnce = 16;
const abortWithinMs = 5000;

export interface S3Connection {
  readonly sdk: typeof Sdk;
  readonly client: Sdk.S3Client;
}

/** Loads the SDK, which is large and rarely needed. Idle connections of the client keep no process alive. */
export async function connectS3(addressing: 'host' | 'path', silenceMsMax = 30_000): Promise<S3Connection> {
  const sdk = await import('@aws-sdk/client-s3');
  const client = new sdk.S3Client({
    credentials: currentCredentials(sdk),
    forcePathStyle: addressing === 'path',
    requestHandler: { connectionTimeout: silenceMsMax, socketTimeout: silenceMsMax },
    // Many S3-compatible servers refuse the SDK's newer checksums. All of them accept Content-MD5.
    requestChecksumCalculation: 'WHEN_REQUIRED',
    responseChecksumValidation: 'WHEN_REQUIRED',
  });
  return { sdk, client };
}

/** The SDK asks for credentials again when they expire within this time. */
const sdkRenewsMs = 300_000;
const credentialsKeptMs = 2000;

/**
 * The SDK would read its credentials file only once. So credentials without an end are given one. While the file is
 * missing or incomplete, the last ones serve.
 */
function currentCredentials(sdk: typeof Sdk): Sdk.S3ClientConfig['credentials'] {
  const uncached = { ignoreCache: true } as Sdk.S3ClientConfig;
  let lasting: Awaited<ReturnType<Sdk.S3Client['config']['credentials']>> | undefined;
  return async () => {
    const found = await new sdk.S3Client(uncached).config.credentials().catch((cause: unknown) => {
      if (lasting === undefined) throw cause;
      return lasting;
    });
    if (found.expiration !== undefined) return found;
    lasting = found;
    return { ...found, expiration: new Date(machineClockMs() + sdkRenewsMs + credentialsKeptMs) };
  };
}

export class BucketStorage implements Storage {
  readonly #sdk: typeof Sdk;
  readonly #client: Sdk.S3Client;
  readonly #place: string;
  readonly #bucket: string;
  readonly #prefix: string;

  constructor({ sdk, client }: S3Connection, place: Place & { readonly bucket: string }) {
    this.#sdk = sdk;
    this.#client = client;
    this.#place = placeText(place);
    this.#bucket = place.bucket;
    this.#prefix = place.parts.map((part) => `${part}/`).join('');
  }

  async write(name: string, content: AsyncIterable<Uint8Array>, abortSignal?: AbortSignal): Promise<void> {
    const parts = inParts(content);
    try {
      const first = (await parts.next()).value!;
      if (first.length === partBytes(1)) return await this.#writeInParts(name, first, parts, abortSignal);
      const put = new this.#sdk.PutObjectCommand({ ...this.#object(name), ...bodyOf(first) });
      await this.#doing('write', name, this.#client.send(put, { abortSignal }));
    } finally {
      await parts.return();
    }
  }

  /** One part is uploaded while the next one is filled. */
  async #writeInParts(
    name: string,
    first: Buffer,
    others: AsyncIterable<Buffer>,
    signal: AbortSignal | undefined,
  ): Promise<void> {
    const sdk = this.#sdk;
    const failed = new AbortController();
    const options = { abortSignal: AbortSignal.any([failed.signal, ...(signal ? [signal] : [])]) };
    const create = new sdk.CreateMultipartUploadCommand(this.#object(name));
    const { UploadId } = await this.#doing('write', name, this.#client.send(create, options));
    const upload = { ...this.#object(name), UploadId };
    const Parts: Sdk.CompletedPart[] = [];
    const send = (part: Buffer): Promise<void> => {
      const PartNumber = Parts.length + 1;
      const command = new sdk.UploadPartCommand({ ...upload, PartNumber, ...bodyOf(part) });
      const sent = this.#doing('write', name, this.#client.send(command, options)).then(
        ({ ETag }) => void Parts.push({ PartNumber, ETag }),
      );
      // Avoid an unhandled rejection: the loop below awaits `sent` only when the next part is full.
      sent.catch(() => undefined);
      return sent;
    };
    try {
      let sent = send(first);
      for await (const part of others) {
        await sent;
        if (part.length > 0) sent = send(part);
      }
      await sent;
      const complete = new sdk.CompleteMultipartUploadCommand({ ...upload, MultipartUpload: { Parts } });
      await this.#doing('write', name, this.#client.send(complete, options));
    } catch (cause) {
      failed.abort();
      // Throw the original error, even if the abort fails. In that case `removeUnfinished` removes the upload later.
      await this.#abort(name, UploadId, timeoutSignal(abortWithinMs)).catch(() => undefined);
      throw cause;
    }
  }

  /** If the connection breaks, the read resumes at the same byte, provided that the file has not changed. */
  async *read(name: string, abortSignal?: AbortSignal): AsyncGenerator<Uint8Array, void> {
    let position = 0;
    let whole: { readonly tag: string | undefined; readonly bytes: number | undefined } | undefined;
    for (let fruitless = 0; ;) {
      const rest = position === 0 ? {} : { Range: `bytes=${position}-`, IfMatch: whole?.tag };
      const get = new this.#sdk.GetObjectCommand({ ...this.#object(name), ...rest });
      const answer = await this.#doing('read', name, this.#client.send(get, { abortSignal }));
      if (position === 0) whole = { tag: answer.ETag, bytes: answer.ContentLength };
      try {
        for await (const chunk of answer.Body as Readable as AsyncIterable<Buffer>) {
          position += chunk.length;
          fruitless = 0;
          yield chunk;
        }
        return;
      } catch (cause) {
        abortSignal?.throwIfAborted();
        if (position === whole?.bytes) return;
        if (++fruitless > fruitlessReadsMax) throw this.#translated('read', name, cause);
      }
    }
  }

  async *list(folder: string, signal?: AbortSignal): AsyncGenerator<ListedFile, void> {
    for await (const { Contents = [] } of this.#pages(folder, undefined, signal))
      for (const { Key, Size, LastModified } of Contents) {
        // Skip folder placeholders: S3 consoles store an empty object for each folder that somebody creates.
        if (Key!.endsWith('/')) continue;
        yield { name: Key!.slice(this.#prefix.length), bytes: Size ?? 0, modifiedAt: LastModified! };
      }
  }

  async folders(folder: string, signal?: AbortSignal): Promise<string[]> {
    const names: string[] = [];
    for await (const { CommonPrefixes = [] } of this.#pages(folder, '/', signal))
      names.push(
        ...CommonPrefixes.map(({ Prefix }) => Prefix!.slice(this.#prefix.length + folder.length, -1)),
      );
    return names;
  }

  async remove(name: string, abortSignal?: AbortSignal): Promise<void> {
    const command = new this.#sdk.DeleteObjectCommand(this.#object(name));
    await this.#doing('remove', name, this.#client.send(command, { abortSignal }));
  }

  /**
   * Removes the objects one by one. DeleteObjects would need fewer requests, but the SDK sends it with a checksum that
   * many servers refuse.
   */
  async removeFolder(folder: string, signal?: AbortSignal): Promise<void> {
    for await (const { name, id } of this.#uploads(folder, signal)) await this.#abort(name, id, signal);
    for await (const { Contents = [] } of this.#pages(folder, undefined, signal)) {
      const names = Contents.map(({ Key }) => Key!.slice(this.#prefix.length));
      while (names.length > 0)
        await Promise.all(names.splice(0, removalsAtOnce).map((name) => this.remove(name, signal)));
    }
  }

  async removeUnfinished(folder: string, idleSince: Date, signal?: AbortSignal): Promise<number> {
    let removed = 0;
    for await (const { name, id, begunAt } of this.#uploads(folder, signal)) {
      if (begunAt !== undefined && begunAt >= idleSince) continue;
      if (await this.#hasPartSince(name, id, idleSince, signal)) continue;
      await this.#abort(name, id, signal);
      removed += 1;
    }
    return removed;
  }

  async #hasPartSince(
    name: string,
    UploadId: string,
    since: Date,
    abortSignal?: AbortSignal,
  ): Promise<boolean> {
    for (let PartNumberMarker: string | undefined; ;) {
      const command = new this.#sdk.ListPartsCommand({ ...this.#object(name), UploadId, PartNumberMarker });
      const page = await this.#doing(
        'list',
        name,
        this.#client.send(command, { abortSignal }).catch(unlessEnded),
      );
      if (page === null || page.Parts?.some(({ LastModified }) => LastModified! >= since)) return true;
      if (page.IsTruncated !== true) return false;
      PartNumberMarker = page.NextPartNumberMarker;
    }
  }

  async #abort(name: string, UploadId: string | undefined, abortSignal?: AbortSignal): Promise<void> {
    const command = new this.#sdk.AbortMultipartUploadCommand({ ...this.#object(name), UploadId });
    await this.#doing('remove', name, this.#client.send(command, { abortSignal }).catch(unlessEnded));
  }

  async *#uploads(folder: string, abortSignal: AbortSignal | undefined) {
    const Prefix = this.#prefix + folder;
    for (let after = {}; ;) {
      const command = new this.#sdk.ListMultipartUploadsCommand({ Bucket: this.#bucket, Prefix, ...after });
      const page = await this.#doing(
        'list the uploads in',
        folder,
        this.#client.send(command, { abortSignal }),
      );
      for (const { Key, UploadId, Initiated } of page.Uploads ?? [])
        if (Key!.startsWith(Prefix))
          yield { name: Key!.slice(this.#prefix.length), id: UploadId!, begunAt: Initiated };
      if (page.IsTruncated !== true) return;
      after = { KeyMarker: page.NextKeyMarker, UploadIdMarker: page.NextUploadIdMarker };
    }
  }

  async *#pages(folder: string, Delimiter: string | undefined, abortSignal: AbortSignal | undefined) {
    const query = { Bucket: this.#bucket, Prefix: this.#prefix + folder, Delimiter };
    for (let ContinuationToken: string | undefined; ;) {
      const command = new this.#sdk.ListObjectsV2Command({ ...query, ContinuationToken });
      const page = await this.#doing('list', folder, this.#client.send(command, { abortSignal }));
      yield page;
      if (page.IsTruncated !== true) return;
      ContinuationToken = page.NextContinuationToken;
    }
  }

  #object(name: string) {
    return { Bucket: this.#bucket, Key: this.#prefix + name };
  }

  #doing<T>(verb: string, name: string, request: Promise<T>): Promise<T> {
    return request.catch((cause: unknown) => Promise.reject(this.#translated(verb, name, cause)));
  }

  #translated(verb: string, name: string, cause: unknown): Error {
    const failure = cause as Failure;
    if (failure.name === 'AbortError') return failure;
    const file = `${this.#place}/${name}`;
    if (failure.name === 'NoSuchKey')
      return new PgquorumError(
        'backup_file_missing',
        `${file} does not exist. Put back a copy of the file, or use another backup`,
      );
    const [code, why] = explained(failure);
    return new PgquorumError(code, `cannot ${verb} ${file}: ${why}`, { cause: failure.message });
  }
}

/** An error of the SDK. Its other fields may quote the signed request, so only its message goes into the log. */
interface Failure extends Error {
  readonly code?: string;
  readonly $metadata?: { readonly httpStatusCode?: number };
}

const credentials = 'AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE';
/** Errors whose HTTP status is below 500, but for which a later attempt may succeed. */
const passing =
  /^(RequestTimeout|NoSuchUpload|PreconditionFailed|BadDigest|IncompleteBody|OperationAborted)$/;

function explained({ name, message, code, $metadata }: Failure) {
  const status = $metadata?.httpStatusCode ?? 0;
  const refused = (why: string) => ['backup_target_refused', why] as const;
  if (name === 'CredentialsProviderError')
    return refused(`this server has no credentials. Set ${credentials}`);
  if (message === 'Region is missing')
    return refused('this server has no region. Set AWS_REGION; for a server of your own, to us-east-1');
  if (name === 'NoSuchBucket') return refused('the bucket does not exist. Create it, or correct the target');
  if (/^(InvalidAccessKeyId|SignatureDoesNotMatch|ExpiredToken|InvalidToken)$/.test(name))
    return refused(`S3 refuses the credentials (${name}). Check ${credentials}`);
  if (name === 'RequestTimeTooSkewed')
    return refused('the clocks of this server and of S3 differ. Correct the clock');
  if (status === 301 || name === 'AuthorizationHeaderMalformed')
    return refused(`the bucket is in another region (${name}). Correct AWS_REGION`);
  if (status === 507 || /Quota|StorageFull/.test(name))
    return [
      'backup_target_full',
      `the bucket is full (${name}). Raise its quota, or keep fewer backups`,
    ] as const;
  if (status === 401 || status === 403)
    return refused(
      `S3 denies access (${name}). Give the credentials of this server the rights on the bucket`,
    );
  if (/CERT|SELF_SIGNED|UNABLE_TO_VERIFY/.test(code ?? ''))
    return refused(`the certificate of S3 is not trusted (${code}). Check it, or set NODE_EXTRA_CA_CERTS`);
  const endpoint = 'Check the network, AWS_ENDPOINT_URL and PGQUORUM_BACKUP_S3_ADDRESSING';
  if (status >= 400 && status < 500 && status !== 429 && !passing.test(name))
    return refused(`S3 answers with status ${status} (${name}). ${endpoint}`);
  const what =
    status >= 400 ? `S3 answers with status ${status} (${name})` : message.split('\n')[0] || (code ?? name);
  return ['backup_target_unreachable', `${what}. ${endpoint}`] as const;
}

function unlessEnded(cause: unknown): null {
  if ((cause as Error).name === 'NoSuchUpload') return null;
  throw cause;
}

const bodyOf = (Body: Buffer) => ({ Body, ContentMD5: createHash('md5').update(Body).digest('base64') });

/** All parts are full, except for the last one. The last part may be empty. */
async function* inParts(content: AsyncIterable<Uint8Array>): AsyncGenerator<Buffer, void> {
  let number = 1;
  // A large buffer costs little at first: the operating system allocates its memory only as it is filled.
  let part = Buffer.allocUnsafe(partBytes(number));
  let filled = 0;
  for await (let chunk of content)
    while (chunk.length > 0) {
      const taken = chunk.subarray(0, part.length - filled);
      part.set(taken, filled);
      filled += taken.length;
      chunk = chunk.subarray(taken.length);
      if (filled < part.length) continue;
      yield part;
      part = Buffer.allocUnsafe(partBytes(++number));
      filled = 0;
    }
  yield part.subarray(0, filled);
}
