#!/usr/bin/env node
/**
 * Runs tests, after installing and building what is missing. The last line is the total. suite.mjs says which files
 * belong to which run.
 */
import { spawnSync } from 'node:child_process';
import { existsSync, mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { availableParallelism, tmpdir } from 'node:os';
import { delimiter, join, relative } from 'node:path';
import { parseArgs, stripVTControlCharacters } from 'node:util';
import { currentRun, recordPassedRun } from './ci-runs.mjs';
import { buildIfStale, installIfMissing, projectRoot, requireNode, runHere } from './prepare.mjs';
import { allJobs, groups, jobsOfRun, partOf, tooLate } from './suite.mjs';
import { runWatching } from './watch.mjs';

const usage = `usage:
  npm test                      the guard
  npm test raft kafka/          the files whose path has one of these words
  npm run test:all              every file; with -- --part=2/6, one of six parts
  npm run test:long [word…]     the long form of random tests, which takes hours
  npm run test:delayed word…    these files, with random pauses before each statement
  npm run test:ci               what CI runs after the guard; after -- --minutes=20 it starts only due files
options, after --: --watch, --coverage, --workers=<number>, -t <pattern of test names>
`;

const adyaSource = 'cargo install adya --version 0.1.0 --locked --no-default-features';
/** In CI, the chaos run skips to its last acts after this time of faults. */
const chaosSeconds = 240;

const { options, words } = parseCommandLine();
const isGuard = words.length === 0 && !(options.all || options.long || options.ci);
const jobs = chosenJobs();

requireNode();
await installIfMissing();
if (options.watch) {
  // Jest's own watch mode would not build the programs that tests start, and would keep the modules that it has loaded.
  const args = process.argv.slice(2).filter((argument) => argument !== '--watch');
  await runWatching({ script: 'scripts/test.mjs', args, folders: ['apps', 'libs', 'migrations', 'test'] });
  process.exit(0);
}
await buildIfStale();

const missing = missingTools();
const notes = [...missing].map(([name, reason]) => `left out: ${name}, because ${reason}`);
// The parts together must run every test.
if (options.part !== undefined && process.env.CI && notes.length > 0)
  refuse(`in CI, a part must leave nothing out\n${notes.join('\n')}`);
const outputs = mkdtempSync(join(tmpdir(), 'pgquorum-results-'));
process.on('exit', () => rmSync(outputs, { recursive: true, force: true }));
report(await (options.ci ? runAsCi() : runJobs(jobs)));

function refuse(reason) {
  process.stderr.write(`${reason}\n${usage}`);
  process.exit(2);
}

function parseCommandLine() {
  const flags = ['all', 'long', 'delayed', 'ci', 'watch', 'coverage'];
  const known = Object.fromEntries([
    ...flags.map((name) => [name, { type: 'boolean' }]),
    ...['part', 'minutes', 'workers'].map((name) => [name, { type: 'string' }]),
    ['name', { type: 'string', short: 't' }],
  ]);
  // npm keeps the options before `--` for itself, and passes them on only as variables.
  for (const name of ['watch', 'coverage', 'part', 'minutes', 'workers'])
    if (process.env[`npm_config_${name}`] !== undefined) refuse(`put -- before --${name}`);
  try {
    const { values, positionals } = parseArgs({ options: known, allowPositionals: true });
    for (const name of ['minutes', 'workers'])
      if (!/^[1-9]\d*$/.test(values[name] ?? '1')) refuse(`--${name} must be a whole number from 1`);
    const kinds = ['all', 'long', 'delayed', 'ci'].filter((name) => values[name]);
    if (kinds.length > 1) refuse(`--${kinds[0]} and --${kinds[1]} exclude each other`);
    if (values.part !== undefined && !values.all) refuse('only test:all has parts');
    if (values.minutes !== undefined && !values.ci) refuse('only test:ci has a deadline');
    if ((values.ci || values.part) && positionals.length > 0) refuse('this run chooses its files itself');
    if (values.delayed && positionals.length === 0) refuse('name the files that are to run with pauses');
    if (values.name !== undefined && positionals.length === 0) refuse('-t needs the name of a file');
    const withoutRoot = (word) => word.replace(join(projectRoot, '/'), '').replace(/^\.\//, '');
    return { options: values, words: positionals.map(withoutRoot) };
  } catch (cause) {
    return refuse(cause.message.split('. ')[0]);
  }
}

function isNamed({ path }) {
  return words.length === 0 || words.some((word) => path.includes(word));
}

function chosenJobs() {
  const all = allJobs();
  for (const word of words)
    if (!all.some(({ path }) => path.includes(word)))
      refuse(word.includes('soak') ? 'use npm run soak' : `no test file has "${word}" in its path`);
  if (options.part !== undefined) {
    const [index, count] = /^([1-9]\d*)\/(\d+)$/.exec(options.part)?.slice(1).map(Number) ?? [];
    if (!(index <= count)) refuse(`there is no part ${options.part}`);
    return partOf(all, index, count);
  }
  if (isGuard) return all.filter(({ group }) => group === 'guard');
  if (words.length === 0 && !options.long) return all;
  // Each file runs once, with all its histories.
  const named = all
    .filter((job, at) => isNamed(job) && job.path !== all[at - 1]?.path)
    .map((job) => (job.group === 'guard' ? { ...job, group: 'others' } : job));
  const withPauses = (job) => ({ ...job, group: 'delayed' });
  if (options.delayed) return named.map(withPauses);
  if (words.length > 0) return named;
  const mayBeDelayed = ({ group, path }) =>
    group === 'others' && /^test\/(?!simulation|fuzz|guarantees|tidy)/.test(path);
  return [...named, ...named.filter(mayBeDelayed).map(withPauses)];
}

/** Runs the files that are due, and until the deadline those that the changes concern. */
async function runAsCi() {
  const current = currentRun();
  const { run, base, changed } = current;
  const log = run % 2 === 1 && !missing.has('kafka') ? 'kafka' : 'wal';
  process.stderr.write(
    `CI_RUN=${run} CI_BASE=${base}: ${changed.length} changed files; chaos through ${log}\n`,
  );
  const chaos = { PGQUORUM_TEST_LOG: log, PGQUORUM_TEST_SECONDS: String(chaosSeconds) };
  const deadlineMs = performance.timeOrigin + 60_000 * (options.minutes ?? 20);
  const chosen = jobsOfRun(jobs, { run, changed, deadlineMs });
  // The due files that run alone come first. Otherwise they would add their time after the deadline.
  const isFirst = ({ group, startByMs }) => groups[group].atOnce === 1 && startByMs === undefined;
  const results = await runJobs(chosen.filter(isFirst), { chaos });
  results.push(...(await runJobs(chosen.filter((job) => !isFirst(job)))));
  const unchosen = jobs.filter(({ group }) => group !== 'guard').length - chosen.length;
  notes.push(`left out: ${unchosen} files that are not due in run ${run}, and that no change concerns`);
  const late = results.filter(({ isLate }) => isLate).map(({ path }) => path);
  if (late.length > 0)
    notes.push(`left out: these files, which the changes concern, were ${tooLate}: ${late.join(' ')}`);
  if (results.every(({ failed }) => failed.length === 0)) recordPassedRun(current);
  return results;
}

/** Returns the result of each job. Failed files are not retried, so every failure counts. */
async function runJobs(chosen, envByGroup = {}) {
  const run = (name) =>
    runGroup(
      name,
      chosen.filter(({ group }) => group === name),
      envByGroup[name],
    );
  const results = [];
  for (const name of Object.keys(groups).filter((group) => group !== 'delayed'))
    results.push(...(await Promise.all(name === 'others' ? [run(name), run('delayed')] : [run(name)])));
  return results.flat();
}

async function runGroup(name, ownJobs, ownEnv) {
  if (ownJobs.length === 0) return [];
  process.stderr.write(`\n=== ${name}: ${ownJobs.length} files\n`);
  const output = join(outputs, `${name}.json`);
  rmSync(output, { force: true });
  const { atOnce } = groups[name];
  // There are more workers than cores, because tests spend part of their time waiting for servers.
  const workers =
    atOnce === 1 ? 1 : (options.workers ?? Math.min(Math.ceil((atOnce * availableParallelism()) / 2), 8));
  const startByMs = Object.fromEntries(ownJobs.map((job) => [job.path, job.startByMs]));
  const args = [
    'node_modules/jest/bin/jest.js',
    '--testSequencer=./scripts/jest/sequencer.mjs',
    `--maxWorkers=${workers}`,
    `--testEnvironmentOptions=${JSON.stringify({ startByMs })}`,
    '--json',
    `--outputFile=${output}`,
    ...(options.coverage ? ['--coverage', `--coverageDirectory=coverage/${name}`] : []),
    ...(options.name === undefined ? [] : [`--testNamePattern=${options.name}`]),
    '--runTestsByPath',
    ...ownJobs.map(({ path }) => path),
  ];
  const env = {
    ...(name === 'guard' && { PGQUORUM_TEST_SIZE: 'brief' }),
    // Under all workloads at once, any wait may be long.
    ...((name === 'chaos' || options.long) && { PGQUORUM_TEST_WAIT_MS: '300000' }),
    ...process.env,
    PGQUORUM_TEST_SKIP: [...missing.keys()].join(';'),
    ...(options.long && { PGQUORUM_TEST_SIZE: 'long' }),
    ...(name === 'delayed' && delays()),
    ...ownEnv,
  };
  const beganSeconds = process.uptime();
  const code = await runHere(process.execPath, args, { env, stdio: ['ignore', 2, 2] });
  const files = existsSync(output) ? JSON.parse(readFileSync(output, 'utf8')).testResults : [];
  const results = files.map(resultOf);
  printTimes(name, process.uptime() - beganSeconds, results);
  const isExplained = code === 0 || results.some(({ failed }) => failed.length > 0);
  if (isExplained && results.length === ownJobs.length) return results;
  const failure = `${name}: Jest ended with code ${code}, after ${results.length} of ${ownJobs.length} files`;
  return [...results, { passed: 0, failed: [failure], skipped: [] }];
}

/**
 * Returns what the tests need and this machine lacks, with the reason. Tests skip themselves if PGQUORUM_TEST_SKIP
 * names what they need.
 */
function missingTools() {
  const named = (process.env.PGQUORUM_TEST_SKIP ?? '').split(/\s*;\s*/).filter(Boolean);
  if (named.some((name) => /,\S/.test(name)))
    refuse('separate the names in PGQUORUM_TEST_SKIP with semicolons');
  const noJava = javaProblem();
  const found = new Map([
    ['kafka', noJava],
    ['grpcurl', programProblem(['grpcurl', '-version'], 'grpcurl', 'conda-forge: grpcurl')],
    ...(isGuard
      ? []
      : [
          ['containers', dockerProblem()],
          ['s3', programProblem(['weed', 'version'], 'SeaweedFS', 'conda-forge: seaweedfs')],
          ['age', programProblem(['age', '--version'], 'age', 'Debian: apt-get install age')],
          ['adya', programProblem(['adya', '--version'], 'adya', adyaSource)],
          ['helm', programProblem(['helm', 'version'], 'Helm', 'conda-forge: kubernetes-helm')],
          [
            'prometheus',
            programProblem(['promtool', '--version'], 'promtool', 'Debian: apt-get install prometheus'),
          ],
          [
            'systemd',
            programProblem(['systemd-analyze', '--version'], 'systemd', 'Debian: apt-get install systemd'),
          ],
          ['chromium', chromiumProblem()],
          ['jdbc', noJava ?? javaCompilerProblem()],
          ['pgx', programProblem(['go', 'version'], 'Go', 'conda-forge: go')],
        ]),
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

/** A JRE has no compiler. */
function javaCompilerProblem() {
  const command = ['java', '--describe-module', 'jdk.compiler'];
  return programProblem(command, "Java's compiler", 'conda-forge: openjdk');
}

function javaProblem() {
  const java = spawnSync('java', ['-version'], { encoding: 'utf8' });
  const major = Number(/version "(\d+)/.exec(java.stderr ?? '')?.[1] ?? 0);
  if (java.status !== 0 || major < 25) return 'Java 25 or newer is not installed (conda-forge: openjdk)';
  return programProblem(
    ['mvn', '--version'],
    'Maven, which downloads the jars,',
    'Debian: apt-get install maven',
  );
}

/**
 * Set PGQUORUM_TEST_SEED to repeat the same pauses. The run is repeated exactly only if the servers answer in the same
 * order.
 */
function delays() {
  const seed = process.env.PGQUORUM_TEST_SEED ?? String(Math.floor(Math.random() * 2 ** 31));
  process.stderr.write(`delays: PGQUORUM_TEST_SEED=${seed}\n`);
  return { PGQUORUM_TEST_FAULTS: `delays=${seed}` };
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
  const isLate = file.assertionResults[0]?.title === tooLate;
  return {
    path,
    isLate,
    tookSeconds: (file.endTime - file.startTime) / 1000,
    passed: namesOf('passed').length,
    // If a file could not be loaded, it has no failed tests.
    failed:
      failed.length === 0 && file.status === 'failed' ? [`${path}: ${reasonOf(file.message, path)}`] : failed,
    skipped: isLate ? [] : namesOf('pending', 'todo'),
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

function printTimes(name, seconds, results) {
  const longest = results.toSorted((a, b) => b.tookSeconds - a.tookSeconds).slice(0, 5);
  const list = longest.map(({ path, tookSeconds }) => `${path} ${Math.round(tookSeconds)}`).join(', ');
  process.stderr.write(`\n=== ${name} took ${Math.round(seconds)} s; the longest, in s: ${list}\n`);
}

function report(results) {
  const all = (what) => results.flatMap((result) => result[what]);
  const passed = results.reduce((sum, result) => sum + result.passed, 0);
  const lines = [
    '',
    ...notes,
    ...all('skipped').map((name) => `skipped: ${name}`),
    ...all('failed').map((name) => `failed: ${name}`),
    ...(isGuard
      ? ['This was the guard. `npm test <subject>` runs more, and `npm run test:all` every file.']
      : []),
    `${passed} passed, ${all('failed').length} failed, ${all('skipped').length} skipped`,
  ];
  process.stdout.write(`${lines.join('\n')}\n`);
  const isMistyped = options.name !== undefined && passed === 0;
  process.exitCode = all('failed').length > 0 || isMistyped ? 1 : 0;
}
