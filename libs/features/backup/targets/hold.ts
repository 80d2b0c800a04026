/**
 * A hold keeps retention from removing a backup that somebody reads or writes. It is a small file in the folder of the
 * backup, because the reader may be another cluster. The owner rewrites the file every minute, so the hold of a
 * process that has died expires.
 *
 * A reader takes the hold first, and then reads the manifest. Retention removes the manifest first, and then checks for
 * holds again. So once a reader has read the manifest, no file of the backup is removed.
 */
import { hasCode } from '#core/platform/errors/error.ts';
import { machineClockMs, pause, slowestClockMs, wallClockText } from '#core/platform/runtime.ts';
import type { BackupTarget, Cancellable } from './target.ts';

const renewEveryMs = 60_000;
/**
 * How long a hold lasts without renewal. This is longer than the pause before a failed job runs again, and than any
 * difference between the clocks of a server and of the storage.
 */
export const holdLastsMs = 30 * 60_000;

export const holdsFolder = (id: string): string => `${id}/holds`;

/** Disposing of a hold only stops its renewals. So the backup stays protected while a failed job waits to run again. */
export interface Hold extends AsyncDisposable {
  /** Removes the hold. Call it when the work is done. It never rejects. */
  release(): Promise<void>;
}

/**
 * Takes a hold on a backup. `owner` is the id of a job. If the target cannot be written, there is no hold and no
 * error: a restore must work with read-only credentials, and from a full disk.
 */
export async function holdBackup(
  target: BackupTarget,
  id: string,
  owner: string,
  options: Cancellable = {},
): Promise<Hold> {
  const name = `${holdsFolder(id)}/${owner}`;
  const ended = new AbortController();
  const renew = (signal?: AbortSignal) => target.write(name, `${wallClockText()}\n`, { plain: true, signal });
  await renew(options.signal).catch((cause: unknown) => {
    if (!hasCode(cause, 'backup_target_refused', 'backup_target_full')) throw cause;
  });
  const renewing = (async () => {
    const { signal } = ended;
    for (await pause(renewEveryMs, signal); !signal.aborted; await pause(renewEveryMs, signal)) {
      // Ignore a failure: the next renewal may succeed. If the target stays unreachable, the owner's own work fails.
      await renew(signal).catch(() => undefined);
    }
  })();
  const stop = (): Promise<void> => {
    ended.abort();
    return renewing;
  };
  return {
    async release() {
      await stop();
      // If the removal fails, the hold expires by itself.
      await target.remove(name, options).catch(() => undefined);
    },
    [Symbol.asyncDispose]: stop,
  };
}

export async function isHeld(target: BackupTarget, id: string, options: Cancellable = {}): Promise<boolean> {
  for await (const { modifiedAt } of target.list(holdsFolder(id), options))
    if (modifiedAt.getTime() > Math.min(slowestClockMs(), machineClockMs()) - holdLastsMs) return true;
  return false;
}
