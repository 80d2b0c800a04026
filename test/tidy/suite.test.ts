/** Holds the budgets of `npm test` and of CI, and checks how CI chooses its files (scripts/suite.mjs). */
import { execFileSync } from 'node:child_process';
import { mkdtempSync, readdirSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { pathToFileURL } from 'node:url';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { projectFiles } from './tree.ts';

/** The budgets are in the seconds of test/times.json. A slow machine takes one and a half times as long. */
const guardSecondsMax = 160;
const dueSecondsMax = 1600;

interface Job {
  readonly group: string;
  readonly path: string;
  readonly seconds?: number;
}

interface Suite {
  readonly listed: string[];
  readonly furtherSubjects: Record<string, string[]>;
  allJobs(): Job[];
  recordedTimes(): Record<string, object>;
  secondsOf(jobs: Job[]): number;
  wallSecondsOf(jobs: Job[]): number;
  slownessOf(results: (Job & { tookSeconds: number })[]): number;
  partsOf(jobs: Job[], count: number): Job[][];
  dueJobs(jobs: Job[], run: number): Job[];
  subjectsOf(path: string): string[];
  furtherJobs(
    jobs: Job[],
    options: { run: number; changed: string[]; seconds: number },
  ): Record<'chosen' | 'unfitting', Job[]>;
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
const pathsOf = (list: readonly { path: string }[]): string[] => list.map(({ path }) => path);

test('each other file in test/ has a recorded time: `npm run test:times <name>` records it', () => {
  const unrecorded = jobs.filter(({ path, seconds }) => path.startsWith('test/') && seconds === undefined);
  expect(pathsOf(unrecorded)).toEqual(['test/tidy/suite.test.ts']);
});

test('the lists and the times name only files that exist', () => {
  const named = [...suite.listed, ...Object.values(suite.recordedTimes()).flatMap(Object.keys)];
  expect(named.filter((path) => !pathsOf(jobs).includes(path))).toEqual([]);
});

test('`npm test` is within its budget', () => {
  expect(suite.wallSecondsOf(guard)).toBeLessThanOrEqual(guardSecondsMax);
});

test.each([0, 1, 2, 3])('the files that are due in run %i of CI are within its budget', (run) => {
  expect(suite.wallSecondsOf(suite.dueJobs(jobs, run))).toBeLessThanOrEqual(dueSecondsMax);
});

test('any four runs of CI in a row have every file but the soaks, and each has the chaos run', () => {
  const tests = pathsOf(files).filter((path) => path.endsWith('.test.ts') && !path.startsWith('test/soak/'));
  for (const first of [0, 1, 6, 1003]) {
    const due = [0, 1, 2, 3].map((later) => suite.dueJobs(jobs, first + later));
    expect(new Set(pathsOf([...guard, ...due.flat()]))).toEqual(new Set(tests));
    for (const ofRun of due) expect(pathsOf(ofRun)).toContain('test/guarantees/chaos.test.ts');
  }
});

test('CI fills its time with changed tests, then with changed subjects, and then with other files', () => {
  const otherJobs = jobs.filter(({ group }) => group === 'others').map((job) => ({ ...job, seconds: 3 }));
  const notDue = pathsOf(otherJobs.filter((job) => suite.dueJobs([job], 0).length === 0));
  const backups = notDue.filter((path) => path.startsWith('test/backup/'));
  const changed = [notDue.at(-1)!, 'libs/features/backup/take/backup-job.ts'];
  const roomy = suite.furtherJobs(otherJobs, { run: 0, changed, seconds: 100 });
  expect(roomy.chosen).toHaveLength(100);
  expect(pathsOf(roomy.chosen.slice(1, 1 + backups.length)).toSorted()).toEqual(backups);
  expect(roomy.unfitting).toEqual([]);
  const tight = suite.furtherJobs(otherJobs, { run: 0, changed, seconds: 3 });
  expect(tight.chosen[0]!.path).toBe(changed[0]);
  expect(tight.unfitting).toHaveLength(backups.length - 2);
  expect(suite.furtherJobs(jobs, { run: 0, changed, seconds: -1 }).chosen).toEqual([]);
});

test('a changed fixture concerns the tests of other subjects that import it', () => {
  const changed = ['test/guarantees/failpoints/killing.ts'];
  const concerned = [0, 1].flatMap((run) => suite.furtherJobs(jobs, { run, changed, seconds: 0 }).unfitting);
  expect(pathsOf(concerned)).toContain('test/resync/resync.test.ts');
  expect(pathsOf(concerned)).not.toContain('test/search/filters.test.ts');
});

test('each source of the product has a subject in test/', () => {
  const subjects = readdirSync(join(projectRoot, 'test'));
  const sources = pathsOf(files).filter((path) =>
    /^(apps|libs)\/(?!testing\/)(?!.*(\.test|\/index(\.\w+)?)\.ts$).*\.ts$/.test(path),
  );
  expect(sources.filter((path) => !suite.subjectsOf(path).some((name) => subjects.includes(name)))).toEqual(
    [],
  );
  expect(subjects).toEqual(expect.arrayContaining(Object.values(suite.furtherSubjects).flat()));
});

test('the parts of a matrix have each job once, and take about the same time', () => {
  const parts = suite.partsOf(jobs, 6);
  expect(pathsOf(parts.flat()).toSorted()).toEqual(pathsOf(jobs));
  const seconds = parts.map((part) => suite.secondsOf(part));
  expect(Math.max(...seconds) / Math.min(...seconds)).toBeLessThan(1.2);
});

test('a slow machine is told from one slow file', () => {
  const results = guard.map((job) => ({ ...job, tookSeconds: 2 * (job.seconds ?? 1) }));
  expect(suite.slownessOf([...results, { group: 'guard', path: 'x', seconds: 9, tookSeconds: 9000 }])).toBe(
    2,
  );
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
  runs.recordPassedRun(commit('c'), env);
  expect(runs.currentRun(env, folder)).toMatchObject({ run: 2, changed: ['b', 'c'] });
  expect(commit('d')).toMatchObject({ run: 3, changed: ['d'] });
  expect(runs.currentRun({ ...env, CI_RUN: '8', CI_BASE: 'HEAD~2' }, folder)).toMatchObject({
    run: 8,
    changed: ['c', 'd'],
  });
  expect(() => runs.currentRun({ ...env, CI_BASE: 'typo' }, folder)).toThrow('must name a commit');
  runs.recordPassedRun({ ...commit('e'), postponed: ['e.test.ts'] }, env);
  expect(commit('f')).toMatchObject({ run: 4, changed: ['e.test.ts', 'f'] });
});

test('tests have at most ten variables, and the page about testing names each', () => {
  const namesIn = (text: string): string[] => text.match(/PGQUORUM_TEST_[A-Z]\w+/g) ?? [];
  const page = files.find(({ path }) => path === 'docs/internals/testing.md')!;
  const used = new Set(files.flatMap((file) => (file === page ? [] : namesIn(file.text))));
  expect(used).toEqual(new Set(namesIn(page.text)));
  expect(used.size).toBeLessThanOrEqual(10);
});
