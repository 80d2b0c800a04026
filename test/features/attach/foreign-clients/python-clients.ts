/**
 * External clients: SQLAlchemy with Alembic, Django, and the pgvector stores of LangChain and mem0. requirements.txt
 * lists the packages.
 */
import { readFileSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#local-cluster/process.ts';
import { pythonWith } from '#testing/python-packages.ts';

const folder = join(projectRoot, 'test/features/attach/foreign-clients');
const packages = readFileSync(join(folder, 'requirements.txt'), 'utf8').split('\n').filter(Boolean);

const clients = pythonWith('clients', packages);

/** Returns why the clients cannot run here, or undefined if they can. */
export async function pythonClientsProblem(): Promise<string | undefined> {
  const found = await clients;
  return found.kind === 'unavailable' ? found.reason : undefined;
}

export type Step = readonly [
  module: 'orm' | 'store' | 'named_store' | 'django_shop' | 'django_site' | 'memories' | 'migrating',
  verb: string,
  url: string,
  ...rest: (string | number | boolean)[],
];

/** Runs the steps one after the other in one process, and returns the result of each. */
export async function runClients(...steps: readonly Step[]): Promise<unknown[]> {
  const found = await clients;
  if (found.kind === 'unavailable') throw new Error(found.reason);
  const { python } = found;
  const answer = await run(python, [join(folder, 'run.py'), JSON.stringify(steps)], {
    timeoutMs: 120_000,
    env: {
      ...process.env,
      PYTHONPYCACHEPREFIX: join(dirname(python), '../pycache'),
    },
  });
  if (answer.code !== 0) throw new Error(answer.stderr.slice(-2000));
  return JSON.parse(answer.stdout) as unknown[];
}
