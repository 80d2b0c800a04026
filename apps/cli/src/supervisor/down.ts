/**
 * `pgquorum down` stops the `pgquorum up` that runs in the data folder, and all processes that a killed `up` has left
 * behind. A process gets a signal only if both its pid and its start time match those that `up` has recorded, or if its
 * working directory is the data directory of a node.
 */
import { existsSync } from 'node:fs';
import { serverAccount } from '#local-cluster/account.ts';
import { endLeftoverNodes } from '#local-cluster/choice.pg.ts';
import { dataFolderPaths, openDataFolder, type DataFolder } from '#local-cluster/data-folder.ts';
import { isHeld, tryLock } from '#local-cluster/lock.ts';
import { signal, waitForExit } from '#local-cluster/process.ts';
import type { Cli } from '#host/cli/cli.ts';
import { removeClusterFile } from '#host/cli/cluster-file.ts';
import { ProcessRecord } from './leftovers.ts';

export async function down(cli: Cli): Promise<void> {
  const { root, logs } = dataFolderPaths(cli.settings.dataDir);
  const wasRunning =
    existsSync(logs) &&
    (await stop(
      openDataFolder(root, serverAccount(), (line) => cli.note(line)),
      cli,
    ));
  cli.print(
    { folder: root, wasRunning },
    wasRunning ? 'pgquorum stopped' : `pgquorum is not running in ${root}`,
  );
}

/** Returns whether anything was running. */
async function stop(folder: DataFolder, cli: Cli): Promise<boolean> {
  let lock = tryLock(folder.lockFile);
  const wasRunning = !isHeld(lock);
  if (!isHeld(lock)) {
    cli.note(`stopping process ${lock.pid}`);
    // SIGCONT is for a process that was suspended with Ctrl-Z: it cannot handle SIGTERM until it continues.
    for (const name of ['SIGTERM', 'SIGCONT'] as const) signal(lock.pid, name);
    // No timeout is needed here: `up` kills each of its processes that does not stop in time.
    await waitForExit(lock, Infinity);
    lock = tryLock(folder.lockFile);
  }
  // Another `up` has taken the lock meanwhile. The running processes belong to that `up`, so do not stop them.
  if (!isHeld(lock)) return true;
  try {
    const children = await new ProcessRecord(folder.childrenFile).endLeftovers();
    const nodes = await endLeftoverNodes(folder);
    removeClusterFile(folder.clusterFile);
    return wasRunning || children.length + nodes > 0;
  } finally {
    lock.release();
  }
}
