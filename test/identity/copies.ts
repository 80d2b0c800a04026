/** Helpers that copy a server, promote a standby, and read the identity of a node. */
import { expect } from '@jest/globals';
import { rmSync } from 'node:fs';
import { chownTo, serverAccount } from '#local-cluster/account.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import { run } from '#local-cluster/process.ts';
import { startServers, type TestServer } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';
import type { Cluster } from '../harness/cluster.ts';

export interface Identity {
  readonly number: number;
  readonly spare: number | null;
  readonly confirmed: boolean;
  readonly problem: string | null;
}

export const identityOf = async (server: TestServer): Promise<Identity> =>
  (
    await query<Identity>(
      server,
      `select number, spare, coalesce(started = pg_postmaster_start_time(), false) as confirmed,
        identity_problem as problem from pgquorum.node`,
    )
  )[0]!;

export const copyFolder = async (from: string, to: string): Promise<void> => {
  rmSync(to, { recursive: true, force: true });
  const answer = await run('cp', ['-a', from, to]);
  expect(answer.code).toBe(0);
};

/** Copies a running node. */
export async function baseBackup(server: TestServer, to: string, flags: readonly string[]): Promise<void> {
  rmSync(to, { recursive: true, force: true });
  const installation = await testInstallation(18);
  const file = `${installation.folder}/pg_basebackup`;
  const args = ['-D', to, '-d', server.superUrl, '-c', 'fast', '--no-sync', ...flags];
  const answer = await run(file, args);
  expect([answer.code, answer.stderr]).toEqual([0, '']);
  if (serverAccount() !== undefined) {
    const owned = await run('chown', ['-R', '--reference', server.dataDir, to]);
    expect(owned.code).toBe(0);
    chownTo(to, serverAccount());
  }
}

export async function promote(server: TestServer): Promise<void> {
  await withClient(server.superUrl, (client) => client.query('select pg_promote()'));
}

/** Starts a copy of a node under the same name. This simulates a node address that points to a copy by mistake. */
export async function cloneOf(
  cluster: Cluster,
  server: TestServer,
  flags: readonly string[] = [],
): Promise<TestServer> {
  const [clone] = cluster.use(await startServers({ count: 1 })).nodes as [TestServer];
  await clone.stop('immediate');
  await baseBackup(server, clone.dataDir, flags);
  await clone.start();
  return clone;
}
