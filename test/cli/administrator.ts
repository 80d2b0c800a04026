/** Runs the scripts that `pgquorum init` prints, as the administrator of a server does. */
import { join } from 'node:path';
import { withDatabase } from '#embedded/database.pg.ts';
import { run } from '#embedded/process.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';

export async function psql(server: Pick<TestNode, 'superUrl'>, input: string): Promise<void> {
  const program = join((await testInstallation(18)).folder, 'psql');
  const args = ['--no-psqlrc', '--set=ON_ERROR_STOP=on', withDatabase(server.superUrl, 'postgres')];
  const { code, stderr } = await run(program, args, { input });
  if (code !== 0) throw new Error(`psql ended with code ${code}: ${stderr}`);
}

export const scriptsIn = (text: string): string[] =>
  text.match(/^\\set ON_ERROR_STOP on$.*?(?=\n\n)/gms) ?? [];
