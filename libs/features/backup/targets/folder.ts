/**
 * Backups in a folder. A file is written under a temporary name, flushed, and renamed.
 *
 * The folder that the settings allow may be a symbolic link. Below it no link is followed, so a link cannot lead a
 * read, a write or a removal to another place.
 */
import { constants, type Dirent } from 'node:fs';
import { lstat, mkdir, open, readdir, rename, rm } from 'node:fs/promises';
import { dirname, join, relative } from 'node:path';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { randomId } from '#core/platform/runtime.ts';
import type { ListedFile, Storage } from './port.ts';

const temporaryPrefix = '.unfinished-';
const chunkBytes = 256 * 1024;

export class FolderStorage implements Storage {
  readonly #root: string;
  readonly #allowed: string;

  private constructor(root: string, allowed: string) {
    this.#root = root;
    this.#allowed = allowed;
  }

  /** `root` is `allowed` or lies below it. */
  static async open(root: string, allowed: string): Promise<FolderStorage> {
    const storage = new FolderStorage(root, allowed);
    await storage.#doing('open', '', async () => undefined);
    return storage;
  }

  write(name: string, content: AsyncIterable<Uint8Array>, signal?: AbortSignal): Promise<void> {
    return this.#doing('write', name, async (path) => {
      const folder = dirname(path);
      const firstCreated = await mkdir(folder, { recursive: true, mode: 0o700 });
      const temporary = join(folder, `${temporaryPrefix}${randomId()}`);
      try {
        await using file = await open(temporary, 'wx', 0o600);
        for await (const chunk of content) await file.writeFile(chunk, { signal });
        await file.sync();
        signal?.throwIfAborted();
        await rename(temporary, path);
      } catch (cause) {
        // Throw the original error, even if `rm` fails. In that case `removeUnfinished` removes the file later.
        await rm(temporary, { force: true }).catch(() => undefined);
        throw cause;
      }
      await syncFolders(folder, firstCreated === undefined ? folder : dirname(firstCreated));
    });
  }

  async *read(name: string, signal?: AbortSignal): AsyncGenerator<Uint8Array, void> {
    try {
      await using file = await open(await this.#pathOf(name), constants.O_RDONLY | constants.O_NONBLOCK);
      // Do not pass the signal to the stream. If the signal has already aborted, the stream would emit its error too
      // late to be caught, which would end the process.
      for await (const chunk of file.createReadStream({ highWaterMark: chunkBytes, autoClose: false })) {
        signal?.throwIfAborted();
        yield chunk as Buffer;
      }
    } catch (cause) {
      signal?.throwIfAborted();
      if (!isAbsent(cause)) throw this.#translated('read', name, cause);
      throw new PgquorumError(
        'backup_file_missing',
        `${join(this.#root, name)} does not exist. Check that this server has the folder of the backup, put back a ` +
          'copy of the file, or use another backup',
      );
    }
  }

  async *list(folder: string, signal?: AbortSignal): AsyncGenerator<ListedFile, void> {
    for await (const file of this.#walk(folder, signal)) if (!/(^|\/)\./.test(file.name)) yield file;
  }

  async folders(folder: string): Promise<string[]> {
    return (await this.#entries(folder)).filter((entry) => entry.isDirectory()).map(({ name }) => name);
  }

  remove(name: string): Promise<void> {
    return this.#doing('remove', name, async (path) => {
      await rm(path, { force: true });
      // Flush the folder. Otherwise a removed manifest could return after a power failure, while the files that it
      // lists stay removed.
      await syncFolders(dirname(path), dirname(path)).catch(unlessAbsent(undefined));
    });
  }

  removeFolder(folder: string): Promise<void> {
    return this.#doing('remove', folder, (path) => rm(path, { recursive: true, force: true }));
  }

  async removeUnfinished(folder: string, idleSince: Date, signal?: AbortSignal): Promise<number> {
    let removed = 0;
    for await (const { name, modifiedAt } of this.#walk(folder, signal)) {
      if (!name.split('/').at(-1)!.startsWith(temporaryPrefix) || modifiedAt >= idleSince) continue;
      await this.remove(name);
      removed += 1;
    }
    return removed;
  }

  async *#walk(folder: string, signal?: AbortSignal): AsyncGenerator<ListedFile, void> {
    const names = (await this.#entries(folder))
      .filter((entry) => entry.isFile() || entry.isDirectory())
      .map((entry) => `${folder}${entry.name}${entry.isDirectory() ? '/' : ''}`);
    for (const name of names.sort()) {
      signal?.throwIfAborted();
      if (name.endsWith('/')) {
        yield* this.#walk(name, signal);
        continue;
      }
      const found = await lstat(join(this.#root, name))
        .catch(unlessAbsent(null))
        .catch((cause: unknown) => Promise.reject(this.#translated('list', name, cause)));
      if (found !== null) yield { name, bytes: found.size, modifiedAt: found.mtime };
    }
  }

  #entries(folder: string): Promise<Dirent[]> {
    return this.#doing('list', folder, (path) =>
      readdir(path, { withFileTypes: true }).catch(unlessAbsent([])),
    );
  }

  async #pathOf(name: string): Promise<string> {
    let path = this.#allowed;
    for (const part of relative(this.#allowed, join(this.#root, name)).split('/').filter(Boolean)) {
      path = join(path, part);
      if ((await lstat(path).catch(unlessAbsent(null)))?.isSymbolicLink())
        throw new PgquorumError(
          'backup_target_not_allowed',
          `${path} is a symbolic link, and backups follow none. Use the folder that it leads to, and add that to ` +
            'PGQUORUM_BACKUP_ALLOWED_TARGETS',
        );
    }
    return path;
  }

  async #doing<T>(verb: string, name: string, work: (path: string) => Promise<T>): Promise<T> {
    try {
      return await work(await this.#pathOf(name));
    } catch (cause) {
      throw this.#translated(verb, name, cause);
    }
  }

  #translated(verb: string, name: string, cause: unknown): Error {
    if (isPgquorumError(cause)) return cause;
    const { code, message } = cause as NodeJS.ErrnoException;
    const failed = `cannot ${verb} ${join(this.#root, name)}`;
    if (code === 'ENOSPC' || code === 'EDQUOT')
      return new PgquorumError(
        'backup_target_full',
        `${failed}: the disk is full (${code}). Free some space, keep fewer backups, or choose another target`,
        { cause },
      );
    if (
      ['EACCES', 'EPERM', 'EROFS', 'ENOTDIR', 'EEXIST', 'EISDIR', 'ENAMETOOLONG', 'EFBIG'].includes(
        code ?? '',
      )
    )
      return new PgquorumError(
        'backup_target_refused',
        `${failed}: ${message.split(',')[0]}. Make ${this.#root} a folder that this server can read and write`,
        { cause },
      );
    return new PgquorumError(
      'backup_target_unreachable',
      `${failed}: ${message}. Check the disk and its mount`,
      {
        cause,
      },
    );
  }
}

/**
 * The name of a new file is durable only when its folder is flushed. This flushes `from` and its parents up to `to`.
 */
async function syncFolders(from: string, to: string): Promise<void> {
  for (let path = from; ; path = dirname(path)) {
    await using folder = await open(path, 'r');
    await folder.sync();
    if (path.length <= to.length) return;
  }
}

const isAbsent = (cause: unknown): boolean =>
  ['ENOENT', 'ENOTDIR'].includes((cause as NodeJS.ErrnoException).code ?? '');

const unlessAbsent =
  <T>(value: T) =>
  (cause: unknown): T => {
    if (isAbsent(cause)) return value;
    throw cause;
  };
