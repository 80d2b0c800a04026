#!/usr/bin/env node
/**
 * Runs tests, after installing and building what is missing. The last line is the total.
 *
 *   npm test                 the daily run: under ten minutes on two cores
 *   npm run test:all         every test, once; searches are tested with 100,000 rows
 *   npm run test:rest        the files named *.slow.test.ts, without those of test:delayed
 *   npm run test:long        every test; random ones go on for hours and try all combinations
 *   npm run test:delayed     capture and apply, with random pauses before each statement
 *   npm test ddl kafka/      the test files whose path has one of these words
 *
 * `npm run test:rest -- --part=2/4` runs one of four parts of these files (jest/sequencer.mjs), and the chaos run.
 * `npm test -- --watch ddl` runs them again when a source changes. `--coverage` writes to coverage/ what has run.
 */
import { spawnSync } from 'node:child_process';
import { existsSync, mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { availableParallelism, tmpdir } from 'node:os';
import { delimiter, join, relative } from 'node:path';
import { stripVTControlCharacters } from 'node:util';
import {
  buildIfStale,
  installIfMissing,
  projectNode,
  projectRoot,
  requireNode,
  runHere,
} from './prepare.mjs';
import { runWatching } from './watch.mjs';

/** The name of a test file decides in which run it is. */
const daily = '.*(?<!\\.slow)\\.test\\.ts$';
/** The slow run also repeats the property tests, with five times as many random histories. */
const slow = '.*\\.(slow|property)\\.test\\.ts$';
/**
 * `test:delayed` runs these files with random pauses before each statement. `test:long` does so with more files
 * (`delayedLong`).
 */
const delayed = 'test/(capture/reread.slow|apply/batches.slow|apply/commit|changelog/feed)\\.test\\.ts$';
/** The chaos run needs all cores, so nothing runs beside it. Its long form has its own command. */
const chaos = 'test/guarantees/chaos\\.slow\\.test\\.ts$';
/**
 * Container tests run apart from all other tests. Each container changes the network interfaces, and Chromium then
 * aborts its requests.
 */
const containers = 'test/containers/.*\\.slow\\.test\\.ts$';
/**
 * These files run one by one. Some measure short times, where a wait for the processor would count too. The last three
 * have up to nine servers, which take all cores.
 */
const timed =
  'test/(regions/(control|local|quorum-writes|reads-and-patches)|gateway/(breaker|large-requests)|' +
  'shards/(sets|edges)|guarantees/resizing)\\.slow\\.test\\.ts$';
const rest = `(?!${delayed}|${chaos}|${containers}|${timed}|test/soak/)${slow}`;
const delayedLong = 'test/(?!simulation|fuzz|containers|guarantees|soak|tidy)';

const adyaSource = 'cargo install adya --version 0.1.0 --locked --no-default-features';

/**
 * The daily run reports if its total time, or one file's share of the time, is above these limits. Then move tests into
 * *.slow.test.ts files.
 */
const dailySecondsMax = 600;
const dailyShareMax = 0.05;

/**
 * There is one worker more than there are processors, because tests spend part of their time waiting for servers.
 */
const workers = Number(process.env.PGQUORUM_TEST_WORKERS ?? Math.min(availableParallelism() + 1, 8));

const options = process.argv.slice(2).filter((argument) => argument.startsWith('--'));
const words = process.argv.slice(2).filter((argument) => !argument.startsWith('--'));
const isLong = options.includes('--long');
const isDaily = words.length === 0 && options.every((one) => one === '--coverage');
const isPart = (option) => {
  const [, index, count] = /^--part=([1-9]\d*)\/(\d+)$/.exec(option) ?? [];
  return Number(index) <= Number(count);
};
const partOption = options.includes('--rest') && words.length === 0 ? options.find(isPart) : undefined;
const part = partOption?.slice('--part='.length);
const unknown = options.filter(
  (one) =>
    one !== partOption && !['--all', '--rest', '--long', '--delayed', '--watch', '--coverage'].includes(one),
);
if (unknown.length > 0) {
  process.stderr.write(`there is no option ${unknown.join(', ')}\n`);
  process.exit(2);
}

requireNode();
await installIfMissing();
if (options.includes('--watch')) {
  // Jest's own watch mode would not build the programs that tests start, and would keep the modules that it has loaded.
  const args = process.argv.slice(2).filter((argument) => argument !== '--watch');
  await runWatching({ script: 'scripts/test.mjs', args, folders: ['apps', 'libs', 'migrations', 'test'] });
  process.exit(0);
}
await buildIfStale();

const missing = missingTools();
const results = mkdtempSync(join(tmpdir(), 'pgquorum-results-'));
const files = [];
const tooLong = [];
try {
  for (const run of runsOf()) files.push(...(await runFiles(run)));
} finally {
  rmSync(results, { recursive: true, force: true });
}
report();

function runsOf() {
  if (words.length > 0) return [{ name: 'tests', patterns: words, isDelayed: options.includes('--delayed') }];
  const again = {
    name: 'delayed',
    patterns: [isLong ? delayedLong : delayed],
    isDelayed: true,
  };
  if (options.includes('--delayed')) return [again];
  const dailyRun = { name: 'daily', patterns: [daily] };
  // `mayBeEmpty`: with `--part`, a run that has only a few files may have none in the chosen part.
  const slowRuns = [
    { name: 'rest', patterns: [rest], part },
    { name: 'timed', patterns: [timed], part, mayBeEmpty: true, atOnce: 1 },
    { name: 'containers', patterns: [containers], part, mayBeEmpty: true },
    { name: 'chaos', patterns: [chaos] },
  ];
  if (options.includes('--rest')) return slowRuns;
  return options.includes('--all') || isLong ? [dailyRun, ...slowRuns, again] : [dailyRun];
}

/**
 * Returns what the tests need and this machine lacks, with the reason. Tests skip themselves if PGQUORUM_TEST_SKIP
 * names what they need.
 */
function missingTools() {
  const named = (process.env.PGQUORUM_TEST_SKIP ?? '').split(/[\s,]+/).filter(Boolean);
  const found = new Map([
    ['containers', isDaily ? undefined : dockerProblem()],
    ['kafka', kafkaProblem()],
    ['s3', isDaily ? undefined : programProblem(['weed', 'version'], 'SeaweedFS', 'conda-forge: seaweedfs')],
    ['age', programProblem(['age', '--version'], 'age', 'Debian: apt-get install age')],
    ['adya', isDaily ? undefined : programProblem(['adya', '--version'], 'adya', adyaSource)],
    ['grpcurl', programProblem(['grpcurl', '-version'], 'grpcurl', 'conda-forge: grpcurl')],
    ['helm', programProblem(['helm', 'version'], 'Helm', 'conda-forge: kubernetes-helm')],
    [
      'prometheus',
      programProblem(['promtool', '--version'], 'promtool', 'Debian: apt-get install prometheus'),
    ],
    [
      'systemd',
      programProblem(['systemd-analyze', '--version'], 'systemd', 'Debian: apt-get install systemd'),
    ],
    ['chromium', isDaily ? undefined : chromiumProblem()],
    ...named.map((name) => [name, 'PGQUORUM_TEST_SKIP names it']),
  ]);
  return new Map([...found].filter(([, reason]) => reason !== undefined));
}

function dockerProblem() {
  const answer = spawnSync('docker', ['version', '--format', '{{.Server.Version}}'], { timeout: 15_000 });
  if (answer.error?.code === 'ENOENT') return 'Docker is not installed (Debian: apt-get install docker.io)';
  return answer.status === 0 ? undefined : 'no Docker daemon answers';
}

function programProblem([program, ...args], name, where) {
  return spawnSync(program, args).status === 0 ? undefined : `${name} is not installed (${where})`;
}

function chromiumProblem() {
  const folders = (process.env.PATH ?? '').split(delimiter);
  const has = (name) => folders.some((folder) => existsSync(join(folder, name)));
  if (['chromium-headless-shell', 'chromium', 'chromium-browser', 'google-chrome'].some(has))
    return undefined;
  return 'Chromium is not installed (Debian: apt-get install chromium-headless-shell)';
}

function kafkaProblem() {
  const java = spawnSync('java', ['-version'], { encoding: 'utf8' });
  const major = Number(/version "(\d+)/.exec(java.stderr ?? '')?.[1] ?? 0);
  if (java.status !== 0 || major < 17)
    return 'Kafka needs Java 17 or newer (Debian: apt-get install openjdk-17-jre-headless)';
  if (existsSync(process.env.PGQUORUM_TEST_KAFKA_LIBS ?? '')) return undefined;
  if (spawnSync('mvn', ['--version']).status === 0) return undefined;
  return (
    "Maven is needed to download Kafka's jars (Debian: apt-get install maven); " +
    'or set PGQUORUM_TEST_KAFKA_LIBS to a folder with them'
  );
}

/** Returns the results of the test files. Failed files are not retried, so every failure counts. */
function runFiles(run) {
  const root = projectRoot.replaceAll(/[.*+?^${}()|[\]\\]/g, '\\$&');
  const paths = run.patterns.map((pattern) => `^${root}/${words.length > 0 ? '.*' : ''}${pattern}`);
  const coverage = options.includes('--coverage')
    ? ['--coverage', `--coverageDirectory=coverage/${run.name}`]
    : [];
  const shard = run.part === undefined ? [] : [`--shard=${run.part}`];
  const atOnce = run.atOnce ?? workers;
  return runJest(run, [`--maxWorkers=${atOnce}`, ...coverage, ...shard, '--testPathPatterns', ...paths]);
}

async function runJest({ name, patterns, isDelayed, mayBeEmpty }, selection) {
  process.stderr.write(`\n=== ${name}\n`);
  const output = join(results, 'results.json');
  rmSync(output, { force: true });
  const sequencer = '--testSequencer=./scripts/jest/sequencer.mjs';
  const jest = [
    'node_modules/jest/bin/jest.js',
    sequencer,
    '--passWithNoTests',
    '--json',
    `--outputFile=${output}`,
  ];
  const env = {
    ...process.env,
    PGQUORUM_TEST_SKIP: [...missing.keys()].join(','),
    ...(isLong ? { PGQUORUM_TEST_LONG: '1' } : {}),
    ...(isLong || options.includes('--all') ? { PGQUORUM_TEST_LARGE: '1' } : {}),
    ...(name === 'daily' ? { PGQUORUM_TEST_BRIEF: '1' } : {}),
    ...(isDelayed ? delays() : {}),
  };
  const code = await runHere(projectNode, [...jest, ...selection], { env, stdio: ['ignore', 2, 2] });
  const ended = `${name}: Jest ended with code ${code}`;
  const broken = { path: name, passed: 0, failed: [ended], skipped: [] };
  if (!existsSync(output)) return [broken];
  const { testResults } = JSON.parse(readFileSync(output, 'utf8'));
  if (testResults.length === 0)
    return mayBeEmpty ? [] : [{ ...broken, failed: [`no test file matches ${patterns.join(', ')}`] }];
  printTimes(name, testResults);
  const found = testResults.map(resultOf);
  return code === 0 || found.some(({ failed }) => failed.length > 0) ? found : [...found, broken];
}

/**
 * Set PGQUORUM_TEST_SEED to repeat the same pauses. The run is repeated exactly only if the servers answer in the same
 * order.
 */
function delays() {
  const seed = process.env.PGQUORUM_TEST_SEED ?? String(Math.floor(Math.random() * 2 ** 31));
  process.stderr.write(`delays: PGQUORUM_TEST_SEED=${seed}\n`);
  return { PGQUORUM_TEST_FAULTS: 'on', PGQUORUM_TEST_DELAYS: seed };
}

function resultOf(file) {
  const path = relative(projectRoot, file.name);
  const namesOf = (...kinds) =>
    file.assertionResults
      .filter(({ status }) => kinds.includes(status))
      .map(({ fullName }) => `${path}: ${fullName}`);
  // The end of a long output is often all that is kept of it, so each failure comes with its reason.
  const failed = file.assertionResults
    .filter(({ status }) => status === 'failed')
    .map(
      ({ fullName, failureMessages }) => `${path}: ${fullName}: ${reasonOf(failureMessages[0] ?? '', path)}`,
    );
  return {
    path,
    passed: namesOf('passed').length,
    // If a file could not be loaded, it has no failed tests.
    failed:
      failed.length === 0 && file.status === 'failed' ? [`${path}: ${reasonOf(file.message, path)}`] : failed,
    skipped: namesOf('pending', 'todo'),
  };
}

/** One line: how the message begins, and where in the test file it was thrown. */
function reasonOf(message, path) {
  const lines = stripVTControlCharacters(message).split('\n');
  const isFrame = (line) => /^\s+at /.test(line);
  const place = /:(\d+):\d+\)?$/.exec(lines.find((line) => isFrame(line) && line.includes(path)) ?? '');
  const text = lines
    .filter((line) => !isFrame(line))
    .join(' ')
    .replaceAll(/\s+/g, ' ')
    .trim();
  return `${text.slice(0, 500)}${place === null ? '' : ` (line ${place[1]})`}`;
}

function printTimes(name, testResults) {
  const seconds = ({ startTime, endTime }) => Math.round((endTime - startTime) / 1000);
  const began = Math.min(...testResults.map(({ startTime }) => startTime));
  const took = Math.round((Math.max(...testResults.map(({ endTime }) => endTime)) - began) / 1000);
  const longest = testResults.toSorted((a, b) => seconds(b) - seconds(a)).slice(0, 12);
  const list = longest.map((file) => `${relative(projectRoot, file.name)} ${seconds(file)}`).join(', ');
  process.stderr.write(`\n=== ${name} took ${took} s; the longest, in s: ${list}\n`);
  if (name !== 'daily') return;
  const sum = testResults.reduce((all, file) => all + seconds(file), 0);
  for (const file of longest.filter((one) => seconds(one) > dailyShareMax * sum))
    tooLong.push(
      `${relative(projectRoot, file.name)} took more than ${100 * dailyShareMax} % of the time of all files`,
    );
  if (took > dailySecondsMax)
    tooLong.push(`the run took ${took} s, and the README promises ${dailySecondsMax}`);
}

function report() {
  const out = (line) => process.stdout.write(`${line}\n`);
  const all = (what) => files.flatMap((file) => file[what]);
  out('');
  for (const [name, reason] of missing) out(`left out: ${name}, because ${reason}`);
  for (const name of all('skipped')) out(`skipped: ${name}`);
  for (const what of tooLong) out(`too long: ${what}`);
  for (const name of all('failed')) out(`failed: ${name}`);
  if (isDaily) out('left for npm run test:rest: the files named *.slow.test.ts');
  if (part !== undefined) out(`left out: the slow files that are not in part ${part} of the rotation`);
  const passed = files.reduce((sum, file) => sum + file.passed, 0);
  out(`${passed} passed, ${all('failed').length} failed, ${all('skipped').length} skipped`);
  process.exitCode = all('failed').length > 0 ? 1 : 0;
}
