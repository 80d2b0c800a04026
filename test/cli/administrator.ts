/** Runs the scripts that `pgquorum init` writes, as the administrator of a server does. */
import { join } from 'node:path';
import { withDatabase } from '#local-cluster/database.pg.ts';
import { run, type RunOptions } from '#local-cluster/process.ts';
import type { TestNode, TestServer } from '#testing/servers.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';

async function runPsql(args: readonly string[], options: RunOptions): Promise<string> {
  const program = join((await testInstallation(18)).folder, 'psql');
  const { code, stdout, stderr } = await run(program, ['--no-psqlrc', ...args], options);
  if (code !== 0) throw new Error(`psql ended with code ${code}: ${stderr}`);
  return stdout;
}

export async function psql(server: Pick<TestNode, 'superUrl'>, input: string): Promise<void> {
  await runPsql(['--set=ON_ERROR_STOP=on', withDatabase(server.superUrl, 'postgres')], { input });
}

/** Types the psql commands that init has printed in `cwd`. Returns what each script has printed. */
export async function runScripts(
  printed: string,
  cwd: string,
  servers: readonly Pick<TestServer, 'superUrl' | 'port'>[],
): Promise<string[]> {
  const said: string[] = [];
  for (const [, words, port] of printed.matchAll(/^ {2}psql (-h \S+ -p (\d+) .*)$/gm)) {
    const { superUrl } = servers.find((server) => server.port === Number(port))!;
    const env = { ...process.env, PGPASSWORD: new URL(superUrl).password };
    said.push(await runPsql(words!.split(' '), { cwd, env }));
  }
  return said;
}
