/** Checks how CI chooses its files (scripts/suite.mjs and scripts/ci-runs.mjs). */
import { execFileSync } from 'node:child_process';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { pathToFileURL } from 'node:url';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { projectFiles } from './tree.ts';

interface Job {
  readonly group: string;
  readonly path: string;
  readonly startByMs?: number;
}

interface Suite {
  readonly listed: string[];
  readonly quarters: string[][];
  readonly furtherSubjects: Record<string, string[]>;
  readonly subjectOf: (path: string) => string | undefined;
  allJobs(): Job[];
  partOf(jobs: Job[], index: number, count: number): Job[];
  jobsOfRun(jobs: Job[], options: { run: number; changed: string[]; deadlineMs: number }): Job[];
}

interface Runs {
  currentRun(env: object, folder: string): object;
  recordPassedRun(run: object, env: object): void;
}

const script = (name: string): Promise<unknown> =>
  import(pathToFileURL(join(projectRoot, 'scripts', name)).href);
const suite = (await script('suite.mjs')) as Suite;
const runs = (await script('ci-runs.mjs')) as Runs;
const jobs = suite.allJobs();
const guard = jobs.filter(({ group }) => group === 'guard');
const files = projectFiles(projectRoot);
const { subjectOf } = suite;
const pathsOf = (list: readonly { path: string }[]): string[] => list.map(({ path }) => path);

const deadlineMs = 1_000_000;
const jobsOfRun = (run: number, changed: string[] = []): Job[] =>
  suite.jobsOfRun(jobs, { run, changed, deadlineMs });

test('the lists name only files and subjects that exist', () => {
  expect(suite.listed.filter((path) => !pathsOf(jobs).includes(path))).toEqual([]);
  const subjects = [...suite.quarters, ...Object.values(suite.furtherSubjects)].flat();
  const exists = (subject: string) => jobs.some(({ path }) => subjectOf(path) === subject);
  expect(subjects.filter((subject) => !exists(subject))).toEqual([]);
});

test('any four runs of CI in a row have every file but the soaks, and each has the chaos run', () => {
  const tests = pathsOf(files).filter((path) => path.endsWith('.test.ts') && !path.startsWith('test/soak/'));
  for (const first of [0, 1, 6, 1003]) {
    const due = [0, 1, 2, 3].map((later) => jobsOfRun(first + later));
    expect(new Set(pathsOf([...guard, ...due.flat()]))).toEqual(new Set(tests));
    for (const ofRun of due) expect(pathsOf(ofRun)).toContain('test/guarantees/chaos.test.ts');
  }
});

test('if everything changes, the due files come first, and only the others have a deadline', () => {
  const due = jobsOfRun(0);
  const all = jobsOfRun(0, pathsOf(files));
  expect(all).toHaveLength(jobs.length - guard.length);
  expect(all.slice(0, due.length)).toEqual(due);
  expect(all.filter(({ startByMs = Infinity }) => startByMs > deadlineMs)).toEqual(due);
  expect(due.filter(({ startByMs }) => startByMs !== undefined)).toEqual([]);
});

test.each([
  ['libs/features/backup/take/backup-job.ts', 'backup', 'take'],
  ['libs/core/src/ddl/index.ts', 'schemas', 'law'],
  ['test/guarantees/failpoints/killing.ts', 'resync', 'resync'],
])('every run of CI after a change of %s has the test %s/%s', (changed, subject, name) => {
  const { path } = jobs.find((job) => job.path.endsWith(`/${subject}/${name}.test.ts`))!;
  for (const run of [0, 1, 2, 3]) expect(pathsOf(jobsOfRun(run, [changed]))).toContain(path);
});

test('a changed test file comes before the changed subjects, and other files are not added', () => {
  const changed = ['libs/features/backup/take/backup-job.ts', 'test/writer/late.test.ts'];
  const [first, ...further] = pathsOf(jobsOfRun(0, changed).slice(jobsOfRun(0).length));
  expect(first).toBe('test/writer/late.test.ts');
  expect(new Set(further.map(subjectOf))).toEqual(new Set(['backup', 'features']));
});

test('the tests of a feature have its name as their subject', () => {
  expect(subjectOf('test/features/backup/take.test.ts')).toBe('backup');
});

test('each room, feature, library and application has a subject', () => {
  const folders = pathsOf(files).flatMap(
    (path) => /^(?:apps|libs\/core\/src|libs\/features|libs)\/([^/]+)\/.*\.ts$/.exec(path)?.[1] ?? [],
  );
  const isTested = (name: string) =>
    name in suite.furtherSubjects || jobs.some(({ path }) => subjectOf(path) === name);
  expect([...new Set(folders)].filter((name) => !isTested(name))).toEqual([]);
});

test('the parts of a matrix have each job once', () => {
  const parts = [1, 2, 3, 4, 5, 6].flatMap((index) => suite.partOf(jobs, index, 6));
  expect(pathsOf(parts).toSorted()).toEqual(pathsOf(jobs).toSorted());
});

test('a run of CI gets the next number and the changes since the last run that passed', () => {
  using stack = new DisposableStack();
  const folder = stack.adopt(mkdtempSync(join(tmpdir(), 'pgquorum-runs-')), (path) =>
    rmSync(path, { recursive: true }),
  );
  const env = { XDG_CACHE_HOME: folder };
  const git = (...args: string[]) =>
    execFileSync('git', ['-c', 'user.name=a', '-c', 'user.email=a', ...args], {
      cwd: folder,
      env: { PATH: process.env['PATH'] },
      stdio: 'pipe',
    });
  const commit = (name: string): object => {
    writeFileSync(join(folder, name), name);
    git('add', name);
    git('commit', '-m', name);
    return runs.currentRun(env, folder);
  };
  git('init');
  runs.recordPassedRun(commit('a'), env);
  expect(commit('b')).toMatchObject({ run: 2, changed: ['b'] });
  const afterFailure = commit('c');
  expect(afterFailure).toMatchObject({ run: 2, changed: ['b', 'c'] });
  runs.recordPassedRun(afterFailure, env);
  expect(runs.currentRun(env, folder)).toMatchObject({ run: 3, changed: [] });
  expect(commit('d')).toMatchObject({ run: 3, changed: ['d'] });
  expect(runs.currentRun({ ...env, CI_RUN: '8', CI_BASE: 'HEAD~2' }, folder)).toMatchObject({
    run: 8,
    changed: ['c', 'd'],
  });
  expect(() => runs.currentRun({ ...env, CI_BASE: 'typo' }, folder)).toThrow('must name a commit');
});

test('tests have at most ten variables, and the page about testing names each', () => {
  const namesIn = (text: string): string[] => text.match(/PGQUORUM_TEST_[A-Z]\w+/g) ?? [];
  const page = files.find(({ path }) => path === 'docs/internals/testing.md')!;
  const used = new Set(files.flatMap((file) => (file === page ? [] : namesIn(file.text))));
  expect(used).toEqual(new Set(namesIn(page.text)));
  expect(used.size).toBeLessThanOrEqual(10);
});
