/** Runs the real pg_upgrade on the data folder of a test server. */
import { appendFileSync, copyFileSync, renameSync, rmSync } from 'node:fs';
import { dirname, join } from 'node:path';
import type { ServerAccount } from '#local-cluster/account.ts';
import { serverEnvironment, type Installation } from '#local-cluster/installation.ts';
import { run } from '#local-cluster/process.ts';

interface UpgradeOptions {
  readonly dataDir: string;
  readonly account: ServerAccount | undefined;
  readonly from: Installation;
  readonly to: Installation;
}

/** Upgrades the data folder. The new folder replaces the old one, which is kept next to it under the name `old`. */
export async function pgUpgrade({ dataDir, account, from, to }: UpgradeOptions): Promise<void> {
  const folder = dirname(dataDir);
  const fresh = join(folder, 'new');
  const old = join(folder, 'old');
  const execute = async (program: 'initdb' | 'pg_upgrade', flags: readonly string[]): Promise<void> => {
    const args = ['--username=postgres', '--no-sync', ...flags];
    const { code, stdout, stderr } = await run(join(to.folder, program), args, {
      account,
      env: serverEnvironment(),
      cwd: folder,
    });
    if (code !== 0) throw new Error(`${program} has failed: ${stdout}${stderr}`);
  };
  for (const directory of [fresh, old]) rmSync(directory, { recursive: true, force: true });
  // Data checksums are the default from Postgres 18 on. pg_upgrade needs the same setting in both data folders.
  const checksums = from.major < 18 ? ['--no-data-checksums'] : [];
  await execute('initdb', [
    `--pgdata=${fresh}`,
    '--encoding=UTF8',
    '--locale=C',
    '--auth=trust',
    ...checksums,
  ]);
  appendFileSync(join(fresh, 'postgresql.conf'), `\ninclude_if_exists = 'pgquorum.conf'\n`);
  copyFileSync(join(dataDir, 'pgquorum.conf'), join(fresh, 'pgquorum.conf'));
  // pg_upgrade connects through a socket in its working folder.
  appendFileSync(join(dataDir, 'pg_hba.conf'), 'local all postgres trust\n');
  await execute('pg_upgrade', [
    `--old-bindir=${from.folder}`,
    `--old-datadir=${dataDir}`,
    `--new-datadir=${fresh}`,
  ]);
  renameSync(dataDir, old);
  renameSync(fresh, dataDir);
}
