/**
 * The storage under a backup target: a folder, or a prefix in an S3 bucket. Only `BackupTarget` calls it, with names
 * that it has checked. Every implementation passes test/features/backup/target-contract.ts.
 *
 * A failure of the storage is a `PgquorumError` that names the place, the cause and the remedy.
 */

export interface ListedFile {
  /** The whole name in the target, such as `a/b/c`. */
  readonly name: string;
  readonly bytes: number;
  readonly modifiedAt: Date;
}

/** A `folder` argument is the empty string, or ends with a slash. A folder that does not exist has no entries. */
export interface Storage {
  /** The file appears whole and durable, or not at all. It replaces a file of that name. */
  write(name: string, content: AsyncIterable<Uint8Array>, signal?: AbortSignal): Promise<void>;
  /** Throws `backup_file_missing` if there is no such file. */
  read(name: string, signal?: AbortSignal): AsyncIterable<Uint8Array>;
  /** All files in the folder and below it. The files of one folder are sorted by name. */
  list(folder: string, signal?: AbortSignal): AsyncIterable<ListedFile>;
  /** The names of the folders directly in `folder`, without a slash. */
  folders(folder: string, signal?: AbortSignal): Promise<string[]>;
  /** Succeeds also if there is no such file. */
  remove(name: string, signal?: AbortSignal): Promise<void>;
  /** Removes all files in the folder and below it, also unfinished ones. */
  removeFolder(folder: string, signal?: AbortSignal): Promise<void>;
  /** Removes the remains of writes that have made no progress since `idleSince`. Returns how many were removed. */
  removeUnfinished(folder: string, idleSince: Date, signal?: AbortSignal): Promise<number>;
}
