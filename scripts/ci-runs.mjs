/**
 * Numbers the runs of CI, and finds the files that a run has to check. The last run that passed is kept in the user's
 * cache, because CI begins with a fresh clone. So a run that fails is repeated with the same files due.
 */
import { spawnSync } from 'node:child_process';
import { existsSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { homedir } from 'node:os';
import { dirname, join } from 'node:path';
import { projectRoot } from './prepare.mjs';

const recordOf = (env) => join(env.XDG_CACHE_HOME || join(homedir(), '.cache'), 'pgquorum-ci.json');

/** CI_RUN and CI_BASE override the number of the run, and the commit that the changes are counted from. */
export function currentRun(env = process.env, folder = projectRoot) {
  const git = (...args) => {
    const { status, stdout } = spawnSync('git', args, { cwd: folder, encoding: 'utf8' });
    return status === 0 ? stdout.trim() : '';
  };
  const last = existsSync(recordOf(env)) ? JSON.parse(readFileSync(recordOf(env), 'utf8')) : undefined;
  // Machines without a record must not all begin with the same number.
  const counted = last === undefined ? git('rev-list', '--count', 'HEAD') : last.run + 1;
  const run = Number(env.CI_RUN || counted);
  if (!Number.isInteger(run) || run < 0)
    throw new Error(`CI_RUN is "${env.CI_RUN}", but must be a whole number`);
  const checked = env.CI_BASE || last?.commit;
  const common = checked && git('merge-base', checked, 'HEAD');
  if (env.CI_BASE && !common) throw new Error(`CI_BASE is "${env.CI_BASE}", but must name a commit`);
  const base = common || git('rev-list', '--first-parent', '--max-count=31', 'HEAD').split('\n').at(-1);
  const changed = git('diff', '--name-only', '--no-renames', base, '--').split('\n').filter(Boolean);
  return { run, commit: git('rev-parse', 'HEAD'), base, changed };
}

export function recordPassedRun({ run, commit }, env = process.env) {
  mkdirSync(dirname(recordOf(env)), { recursive: true });
  writeFileSync(recordOf(env), JSON.stringify({ run, commit }));
}
