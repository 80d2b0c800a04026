/**
 * A place that holds backups, as files with names like `a/b/c`. This class wraps a `Storage` and does the work that is
 * the same for folders and S3: it checks names, computes and compares checksums, and encrypts.
 *
 * Sizes and checksums are those of the stored bytes, so they can be checked without the private key, and with
 * `sha256sum`.
 */
import { createHash } from 'node:crypto';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import type { Encryption } from './encryption.ts';
import type { ListedFile, Storage } from './port.ts';

export interface Checksum {
  readonly bytes: number;
  /** In hexadecimal digits. */
  readonly sha256: string;
}

/** The content of a file. A Node.js stream can be passed as an `AsyncIterable`. */
export type Content = AsyncIterable<Uint8Array> | Iterable<Uint8Array> | Uint8Array | string;

export interface Cancellable {
  readonly signal?: AbortSignal;
}

export interface WriteOptions extends Cancellable {
  /**
   * Leaves the file unencrypted, so that a server without the private key can read it. Never use it for files with
   * rows.
   */
  readonly plain?: boolean;
}

export interface ReadOptions extends Cancellable {
  /** The checksum that `write` returned. If the file differs, the read throws `backup_damaged` after the last byte. */
  readonly expected?: Checksum;
}

export class BackupTarget {
  /** `/folder` or `s3://bucket/prefix`, without a slash at the end. */
  readonly place: string;
  readonly #storage: Storage;
  readonly #encryption: Encryption;

  constructor(place: string, storage: Storage, encryption: Encryption) {
    this.place = place;
    this.#storage = storage;
    this.#encryption = encryption;
  }

  /** The public keys for which new files are encrypted. Without any, they are not encrypted. */
  get recipients(): readonly string[] {
    return this.#encryption.recipients;
  }

  /**
   * The file appears whole and durable, or not at all. It replaces a file of that name. If reading `content` fails,
   * that error is rethrown unchanged.
   */
  async write(name: string, content: Content, { plain, signal }: WriteOptions = {}): Promise<Checksum> {
    this.#checked(name);
    const sum = new RunningChecksum();
    let failure: { readonly cause: unknown } | undefined;
    const chunks = (async function* () {
      try {
        if (typeof content === 'string') yield Buffer.from(content);
        else if (content instanceof Uint8Array) yield content;
        else yield* content;
      } catch (cause) {
        failure = { cause };
        throw cause;
      }
    })();
    try {
      signal?.throwIfAborted();
      await this.#storage.write(name, sum.of(plain ? chunks : this.#encryption.encrypt(chunks)), signal);
    } catch (cause) {
      signal?.throwIfAborted();
      throw failure === undefined ? cause : failure.cause;
    }
    return sum.result();
  }

  /** Decrypts the file if it is encrypted. Throws `backup_file_missing`, `backup_damaged` or `backup_key_missing`. */
  async *read(name: string, options: ReadOptions = {}): AsyncGenerator<Uint8Array, void> {
    try {
      yield* this.#encryption.decrypt(this.#stored(name, options), `${this.place}/${name}`);
    } catch (cause) {
      // A file with a damaged header looks as if it were encrypted for another key. So compare the checksum, and report
      // a damaged file as damaged.
      if (options.expected !== undefined && hasCode(cause, 'backup_key_missing'))
        await this.check(name, options.expected, options);
      throw cause;
    }
  }

  /** Reads a small file into memory. Returns null if there is no such file. */
  async readWhole(name: string, options: ReadOptions = {}): Promise<Buffer | null> {
    const chunks: Uint8Array[] = [];
    try {
      for await (const chunk of this.read(name, options)) chunks.push(chunk);
    } catch (cause) {
      if (hasCode(cause, 'backup_file_missing')) return null;
      throw cause;
    }
    return Buffer.concat(chunks);
  }

  /** Reads the whole file and compares it with its checksum. This needs no private key. */
  async check(name: string, expected: Checksum, { signal }: Cancellable = {}): Promise<void> {
    for await (const _chunk of this.#stored(name, { expected, signal }));
  }

  /** All files in the folder and below it. `''` lists the whole target. The files of one folder are sorted by name. */
  list(folder: string, { signal }: Cancellable = {}): AsyncIterable<ListedFile> {
    return this.#storage.list(this.#checkedFolder(folder), signal);
  }

  /** The names of the folders directly in `folder`, sorted. A folder may be empty. */
  async folders(folder = '', { signal }: Cancellable = {}): Promise<string[]> {
    return (await this.#storage.folders(this.#checkedFolder(folder), signal)).filter(isName).sort();
  }

  /** Succeeds also if there is no such file. */
  async remove(name: string, { signal }: Cancellable = {}): Promise<void> {
    await this.#storage.remove(this.#checked(name), signal);
  }

  /** Removes a folder with all that is in it, in no particular order. It refuses to remove the whole target. */
  async removeFolder(folder: string, { signal }: Cancellable = {}): Promise<void> {
    await this.#storage.removeFolder(`${this.#checked(folder.replace(/\/$/, ''))}/`, signal);
  }

  /** Removes temporary files and multipart uploads that have made no progress since `idleSince`. Returns the count. */
  async removeUnfinished(folder: string, idleSince: Date, { signal }: Cancellable = {}): Promise<number> {
    return this.#storage.removeUnfinished(this.#checkedFolder(folder), idleSince, signal);
  }

  async *#stored(name: string, { expected, signal }: ReadOptions): AsyncGenerator<Uint8Array, void> {
    const chunks = this.#storage.read(this.#checked(name), signal);
    if (expected === undefined) return yield* chunks;
    const sum = new RunningChecksum();
    yield* sum.of(chunks);
    const { bytes, sha256 } = sum.result();
    if (bytes === expected.bytes && sha256 === expected.sha256) return;
    const how = bytes === expected.bytes ? 'another checksum' : `${bytes} bytes instead of ${expected.bytes}`;
    throw new PgquorumError(
      'backup_damaged',
      `${this.place}/${name} is damaged: it has ${how}. Put back a copy of the file, or use another backup`,
    );
  }

  /** Validates a name. Names also come from manifests, which anybody with access to the storage may have written. */
  #checked(name: string): string {
    if (isName(name)) return name;
    throw new PgquorumError(
      'backup_target_not_allowed',
      `${JSON.stringify(name)} is not the name of a file in ${this.place}. No part of a name may be empty or begin ` +
        'with a dot',
    );
  }

  #checkedFolder(folder: string): string {
    return folder === '' ? '' : `${this.#checked(folder.replace(/\/$/, ''))}/`;
  }
}

class RunningChecksum {
  readonly #hash = createHash('sha256');
  #bytes = 0;

  async *of(chunks: AsyncIterable<Uint8Array>): AsyncGenerator<Uint8Array, void> {
    for await (const chunk of chunks) {
      this.#hash.update(chunk);
      this.#bytes += chunk.length;
      yield chunk;
    }
  }

  result(): Checksum {
    return { bytes: this.#bytes, sha256: this.#hash.digest('hex') };
  }
}

/** Names that begin with a dot are reserved for temporary files. */
const isName = (name: string): boolean =>
  name.split('/').every((part) => /^[^.\p{Cc}\\][^\p{Cc}\\]*$/u.test(part));
