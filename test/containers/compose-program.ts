/** Finds Docker Compose, and runs it on docker-compose.yml. */
import { spawnSync } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { devNull } from 'node:os';
import { join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#local-cluster/process.ts';

const composePath = join(projectRoot, 'docker-compose.yml');

/** The plugin, or the separate program. */
const program = [['docker', 'compose'], ['docker-compose']].find(
  ([file, ...args]) => spawnSync(file!, [...args, 'version']).status === 0,
);

export const composeProblem =
  program === undefined ? 'Docker Compose is not installed (conda-forge: docker-compose)' : undefined;

export type Variables = Readonly<Record<string, string>>;

/** The file gets only these variables, and none from the developer's environment or `.env`. */
export function composeCommand(variables: Variables): { words: string[]; env: NodeJS.ProcessEnv } {
  const used = [...readFileSync(composePath, 'utf8').matchAll(/\$\{(\w+)/g)].map(([, name]) => name);
  const inherited = Object.entries(process.env).filter(([name]) => !used.includes(name));
  return {
    words: [...program!, '--file', composePath, '--env-file', devNull],
    env: { ...Object.fromEntries(inherited), ...variables },
  };
}

/** Returns the standard output, and throws if the command fails. */
export async function compose(args: readonly string[], variables: Variables): Promise<string> {
  const { words, env } = composeCommand(variables);
  const { code, stdout, stderr } = await run(words[0]!, [...words.slice(1), ...args], { env });
  if (code !== 0) throw new Error(`docker compose ${args.join(' ')}: ${stdout}${stderr.slice(-2000)}`);
  return stdout;
}
