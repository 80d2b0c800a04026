/**
 * Encrypts the files of a backup in the `age` format, so that the `age` command can read them. Writing needs only
 * public keys. A file keeps its name: its first line says whether it is encrypted, so backups stay readable when
 * encryption is switched on or off.
 */
import { readFile } from 'node:fs/promises';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';

const firstLine = Buffer.from('age-encryption.org/v1\n');

export class Encryption {
  readonly recipients: readonly string[];
  readonly #identityFile: string | undefined;

  constructor(recipients: readonly string[], identityFile: string | undefined) {
    this.recipients = recipients;
    this.#identityFile = identityFile;
  }

  async *encrypt(chunks: AsyncIterable<Uint8Array>): AsyncGenerator<Uint8Array, void> {
    if (this.recipients.length === 0) return yield* chunks;
    const encrypter = new (await import('age-encryption')).Encrypter();
    for (const recipient of this.recipients) {
      try {
        encrypter.addRecipient(recipient);
      } catch (cause) {
        const detail = `PGQUORUM_BACKUP_RECIPIENTS: ${recipient} is not a public key. Copy it from \`age-keygen -y\``;
        throw new PgquorumError('settings_invalid', detail, { cause });
      }
    }
    yield* await encrypter.encrypt(ReadableStream.from(chunks));
  }

  /** Decrypts a file, or returns it unchanged if it is not encrypted. `file` is its name for error messages. */
  async *decrypt(stored: AsyncGenerator<Uint8Array, void>, file: string): AsyncGenerator<Uint8Array, void> {
    try {
      let head = Buffer.alloc(0);
      while (head.length < firstLine.length) {
        const next = await stored.next();
        if (next.done) break;
        head = Buffer.concat([head, next.value]);
      }
      const whole = (async function* () {
        if (head.length > 0) yield head;
        yield* stored;
      })();
      yield* head.subarray(0, firstLine.length).equals(firstLine) ? this.#decrypted(whole, file) : whole;
    } finally {
      await stored.return();
    }
  }

  async *#decrypted(stored: AsyncIterable<Uint8Array>, file: string): AsyncGenerator<Uint8Array, void> {
    const decrypter = await this.#decrypter(file);
    try {
      yield* await decrypter.decrypt(ReadableStream.from(stored));
    } catch (cause) {
      const { name, message } = cause as Error;
      if (isPgquorumError(cause) || name === 'AbortError') throw cause;
      if (message.startsWith('no identity matched'))
        throw keyMissing(
          file,
          `no key in ${this.#identityFile} fits. Add the private key of the backup to that file`,
        );
      throw new PgquorumError(
        'backup_damaged',
        `${file} is damaged: it cannot be decrypted (${message}). Put back a copy of the file, or use another backup`,
        { cause },
      );
    }
  }

  /** The key file is read each time, so an operator can put it in place for a restore without a restart. */
  async #decrypter(file: string) {
    const path = this.#identityFile;
    if (path === undefined)
      throw keyMissing(file, 'this server has no private key. Set PGQUORUM_BACKUP_IDENTITY_FILE');
    const text = await readFile(path, 'utf8').catch(({ code }: NodeJS.ErrnoException) => {
      throw keyMissing(file, `${path} cannot be read (${code}). Put the private key of the backup there`);
    });
    const decrypter = new (await import('age-encryption')).Decrypter();
    for (const [at, line] of text.split('\n').entries()) {
      if (/^\s*(#|$)/.test(line)) continue;
      try {
        decrypter.addIdentity(line.trim());
      } catch {
        // Do not pass on the library's error, because it may quote the private key.
        throw keyMissing(
          file,
          `line ${at + 1} of ${path} is not a private key. Use a file that \`age-keygen\` wrote`,
        );
      }
    }
    return decrypter;
  }
}

const keyMissing = (file: string, why: string): PgquorumError =>
  new PgquorumError('backup_key_missing', `${file} is encrypted, and ${why}`);
