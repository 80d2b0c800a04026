/**
 * Decides which test files run when. test.mjs runs them, and docs/internals/testing.md describes the runs.
 *
 * A job is one run of one file. Each job belongs to a group, and Jest is started once for each group.
 */
import { readFileSync } from 'node:fs';
import { dirname, join, relative } from 'node:path';
import { mistakes } from './mistakes.mjs';
import { filesBelow, projectRoot } from './prepare.mjs';

const pathsOf = (...names) => names.map((name) => `test/${name}.test.ts`);

/** One path through each way to use the product. */
const mainPaths = pathsOf(
  'writes/writes', // HTTP
  'api/grpc',
  'changelog/replication', // SQL, directly and through Kafka
  'features/search/search',
  'features/backup/restore',
  'documents/readme', // the command line
);

/** These files check the generated files and the registries. Like those in test/tidy, they are house rules. */
const houseRules = pathsOf('documents/docs', 'api/error-codes', 'health/problem-codes', 'features/names');

/** These files measure short times, where a wait for the processor would count too. */
const timed = pathsOf(
  'regions/control',
  'regions/local',
  'regions/quorum-writes',
  'regions/reads-and-patches',
  'regions/two-regions',
  'gateway/breaker',
  'gateway/large-requests',
);

const onlyDelayed = pathsOf('capture/reread', 'apply/batches');
const alsoDelayed = pathsOf('apply/commit', 'changelog/feed');
const chaos = pathsOf('guarantees/chaos', 'guarantees/chaos-drawn');
/** These files try something else each time, so every run of CI has them. */
const drawing = [...chaos, ...pathsOf('regress/suite')];

/** These files take two and a half to eight minutes. They start first, so that all workers end together. */
const long = pathsOf(
  'console/operations',
  'gateway/stale-reads',
  'guarantees/chaos-without-features',
  'guarantees/resizing',
  'leases/takeovers',
  'merging/lifecycle',
  'regions/idle',
  'schemas/applications',
  'schemas/clashes',
  'schemas/fuzz',
  'servers/cases',
  'shards/edges',
  'shards/sets',
);

/** The files that the lists name. */
export const listed = [mainPaths, houseRules, timed, onlyDelayed, alsoDelayed, drawing, long].flat();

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

/** The jobs in the order in which they start. The soaks have commands of their own. */
export function allJobs() {
  return ['apps', 'libs', 'test']
    .flatMap((folder) => filesBelow(join(projectRoot, folder)))
    .map((file) => relative(projectRoot, file))
    .filter((path) => path.endsWith('.test.ts') && !path.startsWith('test/soak/'))
    .toSorted()
    .toSorted((a, b) => long.includes(b) - long.includes(a))
    .flatMap((path) => groupsOf(path).map((group) => ({ group, path })));
}

/** Deals the jobs out like cards, group by group, and returns those of one part. The first part has the index 1. */
export const partOf = (jobs, index, count) =>
  Object.keys(groups)
    .flatMap((name) => jobs.filter(({ group }) => group === name))
    .filter((_, at) => at % count === index - 1);

/** The subject of a file in test/<subject>/ or test/features/<subject>/. A unit test has none. */
export const subjectOf = (path) => /^test\/(?:features\/)?([^/]+)\//.exec(path)?.[1];

/**
 * The subjects that are due in the runs 0, 1 and 2 of every four. All other files are due in run 3. If one quarter
 * takes much longer than the others, move a subject.
 */
export const quarters = [
  ['cli', 'cluster', 'documents', 'health', 'leases', 'schemas', 'search', 'verify'],
  ['api', 'backup', 'capture', 'console', 'embedding', 'gateway', 'guarantees', 'writer'],
  ['membership', 'merging', 'regions', 'servers', 'shards', 'simulation', 'transactions'],
];

function quarterOf(path) {
  const found = quarters.findIndex((subjects) => subjects.includes(subjectOf(path)));
  return found === -1 ? 3 : found;
}

/** A change concerns each subject that has the name of a folder in its path, and those that this table adds. */
export const furtherSubjects = {
  // The rooms of the core
  ddl: ['schemas', 'collections'],
  model: ['apply', 'conflicts'],
  nodes: ['gateway', 'regions'],
  platform: ['gateway'],
  quorum: ['writes', 'regions'],
  raft: ['cluster'],
  rebalancing: ['shards'],
  replication: ['apply', 'resync'],
  tables: ['collections', 'capture', 'merging'],
  topology: ['cluster'],
  'two-phase': ['transactions'],
  writer: ['sql', 'leases'],
  // Folders inside the rooms
  access: ['security'],
  clashes: ['attach', 'schemas'],
  columns: ['merging'],
  'dead-letters': ['apply'],
  folding: ['crdt'],
  identity: ['servers'],
  indexes: ['search'],
  'pg-upgrade': ['servers'],
  routing: ['gateway'],
  tenants: ['security'],
  wal: ['capture'],
  // The applications and the other libraries
  api: ['gateway'],
  client: ['api'],
  files: ['import-export'],
  gateway: ['api'],
  host: ['api', 'cli', 'gateway'],
  library: ['cluster', 'documents'],
  'local-cluster': ['deployment', 'harness'],
  proto: ['api', 'upgrade'],
  replicator: ['guarantees'],
  testing: ['harness', 'postgres'],
  // The rest of the project
  docker: ['containers'],
  'docker-compose.yml': ['containers', 'deployment'],
  Dockerfile: ['containers'],
  docs: ['documents'],
  harness: ['guarantees'],
  migrations: ['postgres', 'upgrade', 'attach'],
  'package-lock.json': ['deployment'],
  'package.json': ['deployment'],
  scripts: ['deployment'],
};

/** The subjects that a change of this file concerns. A test file concerns only itself. */
const subjectsOf = (path) =>
  path.endsWith('.test.ts')
    ? []
    : path.split('/').flatMap((name) => [name, ...(furtherSubjects[name] ?? [])]);

/** The files that this file imports by a relative path. */
const importsOf = (path) =>
  [...textOf(path).matchAll(/ from '(\.[^']+)'/g)].map(([, target]) => join(dirname(path), target));

/** The name of the only test that Jest reports for a file that has missed its `startByMs`. */
export const tooLate = 'not started before the deadline';

/**
 * The jobs of a run of CI, after the guard. First come those that are due, however long they take. Then come the
 * changed test files, and then the files with a changed subject or import. These have `startByMs`, the time after which
 * they are left out. For a long file that is five minutes before the deadline, so that it ends soon after it too.
 */
export function jobsOfRun(jobs, { run, changed, deadlineMs }) {
  const due = jobs.filter(
    ({ group, path }) => drawing.includes(path) || (group !== 'guard' && quarterOf(path) === run % 4),
  );
  const rest = jobs.filter((job) => job.group !== 'guard' && !due.includes(job));
  const subjects = new Set(changed.flatMap(subjectsOf));
  const isConcerned = ({ path }) =>
    subjects.has(subjectOf(path)) || importsOf(path).some((imported) => changed.includes(imported));
  const further = new Set([
    ...rest.filter(({ path }) => changed.includes(path)),
    ...rest.filter(isConcerned),
  ]);
  const withDeadline = (job) => ({ ...job, startByMs: deadlineMs - (long.includes(job.path) ? 300_000 : 0) });
  return [...due, ...[...further].map(withDeadline)];
}
