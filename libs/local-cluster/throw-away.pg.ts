/**
 * A node for a trial restore or a rehearsal. It lives in the temporary folder, and is removed with its data when it is
 * no longer needed, also if this process is killed.
 */
import { chmodSync, mkdtempSync } from 'node:fs';
import { rm } from 'node:fs/promises';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { serverAccount } from './account.ts';
import { findPostgres, machineCacheDir, usualMajor, type PostgresSettings } from './find-postgres.ts';
import { Guard } from './guard.ts';
import { EmbeddedNode } from './node.pg.ts';
import { testServerSettings } from './server-settings.ts';

export const throwAwayNodes =
  ({ pgSource, pgBin, pgMajor }: PostgresSettings) =>
  async (
    signal: AbortSignal,
  ): Promise<ThrowAwayNode & { readonly pgBin: string; readonly folder: string }> => {
    const account = serverAccount();
    const installation = await findPostgres({
      pgSource,
      pgBin,
      // Ask for a recent major version: an older Postgres on this machine may be unable to restore the dump.
      pgMajor: pgMajor ?? (pgSource === undefined ? usualMajor : undefined),
      cacheDirs: [machineCacheDir()],
      account,
      print: () => undefined,
      signal,
    });
    const folder = mkdtempSync(join(tmpdir(), 'pgquorum-trial-'));
    chmodSync(folder, 0o711);
    const place = { name: 'trial', zone: 'trial' };
    const node = new EmbeddedNode({
      ...place,
      nodesFolder: folder,
      logFile: join(folder, place.name, 'log'),
      installation,
      account,
      settings: testServerSettings,
    });
    const guard = new Guard();
    node.server.onSpawn((pid) => guard.add(pid, node.server.dataDir));
    node.server.onExit((_how, pid) => guard.remove(pid));
    const remove = async (): Promise<void> => {
      await node.stop('immediate');
      await rm(folder, { recursive: true, force: true });
    };
    try {
      await node.start();
    } catch (cause) {
      await remove();
      throw cause;
    }
    return {
      address: { ...place, url: node.url, weight: 1 },
      superUrl: node.superUrl,
      pgBin: installation.folder,
      // Files in this folder are removed with the node.
      folder: dirname(node.server.dataDir),
      [Symbol.asyncDispose]: remove,
    };
  };

export interface ThrowAwayNode extends AsyncDisposable {
  readonly address: NodeAddress;
  readonly superUrl: string;
}
