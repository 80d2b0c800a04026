/**
 * Decides which test files run when, from the lists in this file and the times in test/times.json. test.mjs runs them,
 * and test/tidy/suite.test.ts holds the budgets. docs/internals/testing.md describes the runs.
 *
 * A job is one run of one file. Each job belongs to a group, and Jest is started once for each group.
 */
import { createHash } from 'node:crypto';
import { existsSync, readFileSync, writeFileSync } from 'node:fs';
import { dirname, join, relative } from 'node:path';
import { mistakes } from './mistakes.mjs';
import { filesBelow, projectRoot } from './prepare.mjs';

const pathsOf = (...names) => names.map((name) => `test/${name}.test.ts`);

/** One path through each way to use the product. */
const mainPaths = pathsOf(
  'writes/writes', // HTTP
  'api/grpc',
  'changelog/replication', // SQL, directly and through Kafka
  'search/search',
  'backup/restore',
  'documents/readme', // the command line
);

/** These files check the generated files and the registries. Like those in test/tidy, they are house rules. */
const houseRules = pathsOf('documents/docs', 'api/error-codes', 'health/problem-codes');

/** These files measure short times, where a wait for the processor would count too. */
const timed = pathsOf(
  'regions/control',
  'regions/local',
  'regions/quorum-writes',
  'regions/reads-and-patches',
  'gateway/breaker',
  'gateway/large-requests',
);

const onlyDelayed = pathsOf('capture/reread', 'apply/batches');
const alsoDelayed = pathsOf('apply/commit', 'changelog/feed');
const chaos = pathsOf('guarantees/chaos', 'guarantees/chaos-drawn');
/** These files try something else each time, so every run of CI has them. */
const drawing = [...chaos, ...pathsOf('regress/suite')];

/** The files that the lists name. */
export const listed = [...mainPaths, ...houseRules, ...timed, ...onlyDelayed, ...alsoDelayed, ...drawing];

/** The groups in the order in which they run, and how many files of each run at once on two cores. */
export const groups = {
  /** `npm test`. Random tests play a fifth of their histories. */
  guard: { atOnce: 4 },
  others: { atOnce: 3 },
  /** With random pauses before each statement. These jobs mostly wait, so they run beside `others`. */
  delayed: { atOnce: 2 },
  timed: { atOnce: 1 },
  /**
   * Each container changes the network interfaces, and Chromium then aborts its requests. The kernel shares the
   * processors among containers, so a cluster in one container would starve beside Compose's ten.
   */
  containers: { atOnce: 1 },
  chaos: { atOnce: 1 },
};

const textOf = (path) => readFileSync(join(projectRoot, path), 'utf8');

const isInGuard = (path) =>
  /^(apps|libs|test\/(simulation|tidy|harness\/checkers))\//.test(path) ||
  [...mainPaths, ...houseRules].includes(path) ||
  mistakes.some(({ testFile }) => testFile === path);

function groupsOf(path) {
  if (isInGuard(path)) return /\bhistories\(/.test(textOf(path)) ? ['guard', 'others'] : ['guard'];
  if (chaos.includes(path)) return ['chaos'];
  if (timed.includes(path)) return ['timed'];
  if (path.startsWith('test/containers/')) return ['containers'];
  if (onlyDelayed.includes(path)) return ['delayed'];
  return alsoDelayed.includes(path) ? ['others', 'delayed'] : ['others'];
}

const timesFile = join(projectRoot, 'test/times.json');

/** The seconds of each file, by group. */
export const recordedTimes = () => (existsSync(timesFile) ? JSON.parse(readFileSync(timesFile, 'utf8')) : {});

/** `seconds` is undefined for a job without a recorded time. The soaks have commands of their own. */
export function allJobs() {
  const times = recordedTimes();
  return ['apps', 'libs', 'test']
    .flatMap((folder) => filesBelow(join(projectRoot, folder)))
    .map((file) => relative(projectRoot, file))
    .filter((path) => path.endsWith('.test.ts') && !path.startsWith('test/soak/'))
    .toSorted()
    .flatMap((path) => groupsOf(path).map((group) => ({ group, path, seconds: times[group]?.[path] })));
}

/** How long these jobs take on two cores, by their recorded times. */
export const secondsOf = (jobs) =>
  jobs.reduce(
    (sum, { group, seconds = 1 }) => sum + (group === 'delayed' ? 0 : seconds / groups[group].atOnce),
    0,
  );

/** How many times as long as recorded the typical job has taken. It is 1 if too few long jobs have run to tell. */
export function slownessOf(results) {
  const ratios = results
    .filter(({ seconds }) => seconds >= 3)
    .map(({ seconds, tookSeconds }) => tookSeconds / seconds)
    .toSorted((a, b) => a - b);
  return ratios.length < 10 ? 1 : ratios[ratios.length >> 1];
}

/** Keeps the scale of the recorded times, so that the budgets mean the same whichever machine has measured. */
export function recordTimes(results, slowness) {
  const times = Object.fromEntries(Object.keys(groups).map((group) => [group, {}]));
  for (const { group, path, seconds } of allJobs()) {
    const result = results.find((found) => found.group === group && found.path === path);
    times[group][path] =
      result === undefined ? seconds : Math.ceil((10 * result.tookSeconds) / slowness) / 10;
  }
  writeFileSync(timesFile, `${JSON.stringify(times, null, 2)}\n`);
}

/** Divides the jobs into parts that take about the same time. */
export function partsOf(jobs, count) {
  const parts = Array.from({ length: count }, () => []);
  for (const job of jobs.toSorted((a, b) => secondsOf([b]) - secondsOf([a])))
    parts.reduce((least, part) => (secondsOf(part) < secondsOf(least) ? part : least)).push(job);
  return parts;
}

const turns = 4;
/** The byte of a path's hash that gives its turn. If one turn outgrows the budget, another byte may divide better. */
const turnByte = 43;

/** In how many runs a file is due. That depends only on its path, so a new file or time takes no file's turn away. */
function runsUntilDue(path, run) {
  const turn = createHash('sha512').update(path).digest().readUInt8(turnByte) % turns;
  return (turn + turns - (run % turns)) % turns;
}

/** The jobs that the run of CI with this number does after the guard, however long they take. */
export const dueJobs = (jobs, run) =>
  jobs.filter(
    ({ group, path }) => drawing.includes(path) || (group !== 'guard' && runsUntilDue(path, run) === 0),
  );

/** A folder is tested in the folder of test/ with the same name, and in those that this table names. */
export const furtherSubjects = {
  access: ['security'],
  api: ['gateway'],
  client: ['api'],
  clashes: ['attach', 'schemas'],
  collections: ['capture', 'merging'],
  columns: ['merging'],
  'dead-letters': ['apply'],
  docker: ['containers'],
  'docker-compose.yml': ['containers', 'deployment'],
  Dockerfile: ['containers'],
  docs: ['documents'],
  embedded: ['deployment'],
  events: ['changelog', 'conflicts'],
  exports: ['imports'],
  files: ['imports'],
  folding: ['crdt'],
  gateway: ['api'],
  identity: ['servers'],
  indexes: ['search'],
  library: ['documents'],
  migrations: ['postgres', 'upgrade', 'uninstall'],
  model: ['apply', 'conflicts'],
  nodes: ['gateway', 'regions'],
  'package-lock.json': ['deployment'],
  'package.json': ['deployment'],
  'pg-upgrade': ['servers'],
  platform: ['gateway'],
  proto: ['api', 'upgrade'],
  raft: ['cluster'],
  reads: ['writes', 'regions'],
  replication: ['apply', 'resync'],
  replicator: ['guarantees'],
  routing: ['gateway', 'writes'],
  schema: ['schemas', 'collections'],
  scripts: ['deployment'],
  tenants: ['security'],
  testing: ['harness', 'postgres'],
  wal: ['capture'],
  writers: ['leases'],
  writes: ['regions'],
};

/** The folders of test/ that a change of this file concerns. A test file concerns only itself. */
export function subjectsOf(path) {
  if (path.endsWith('.test.ts')) return [];
  const names = path.split('/');
  if (names[0] === 'test') return names[1] === 'harness' ? ['harness', 'guarantees'] : [names[1]];
  return names.flatMap((name) => [name, ...(furtherSubjects[name] ?? [])]);
}

/** The files that this file imports by a relative path. */
const importsOf = (path) =>
  [...textOf(path).matchAll(/ from '(\.[^']+)'/g)].map(([, target]) => join(dirname(path), target));

/**
 * Chooses jobs that are not due, for the time that is left: first the changed test files, then the files of the changed
 * subjects or with a changed import, and then others. `unfitting` has the jobs of the first two kinds for which there
 * is no time.
 */
export function furtherJobs(jobs, { run, changed, seconds }) {
  const subjects = new Set(changed.flatMap(subjectsOf));
  const isConcerned = (path) =>
    (path.startsWith('test/') && subjects.has(path.split('/')[1])) ||
    importsOf(path).some((imported) => changed.includes(imported));
  const concerned = new Set(jobs.map(({ path }) => path).filter(isConcerned));
  const urgencyOf = ({ path }) => (changed.includes(path) ? 2 : Number(concerned.has(path)));
  // If two files are equally urgent, prefer the file that is halfway between its last turn and its next.
  const distanceOf = ({ path }) => Math.abs(runsUntilDue(path, run) - turns / 2);
  const due = dueJobs(jobs, run);
  const candidates = jobs
    .filter((job) => job.group !== 'guard' && !due.includes(job))
    .toSorted((a, b) => urgencyOf(b) - urgencyOf(a) || distanceOf(a) - distanceOf(b));
  const chosen = [];
  for (const job of candidates) if (wallSecondsOf([...chosen, job]) <= seconds) chosen.push(job);
  return { chosen, unfitting: candidates.filter((job) => urgencyOf(job) > 0 && !chosen.includes(job)) };
}

/** Like `secondsOf`, but a group takes at least as long as its longest job. */
export function wallSecondsOf(jobs) {
  const ofGroup = (name) => {
    const own = jobs.filter(({ group }) => (group === 'delayed' ? 'others' : group) === name);
    return Math.max(secondsOf(own), ...own.map(({ seconds = 1 }) => seconds));
  };
  return Object.keys(groups).reduce((sum, name) => sum + ofGroup(name), 0);
}
