#!/usr/bin/env node
/**
 * Plants the mistakes of mistakes.mjs one by one in a temporary copy of the project, and prints which test caught each.
 *
 *   npm run test:mistakes                 all of them
 *   npm run test:mistakes fenced tie-     those whose name or guarantee has one of these words
 *
 * A mistake is caught if its test passes on the unchanged code, and with the mistake fails at an `expect` or an
 * `eventually`.
 */
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import {
  chmodSync,
  cpSync,
  existsSync,
  mkdtempSync,
  readFileSync,
  realpathSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from 'node:fs';
import { tmpdir } from 'node:os';
import { basename, join, relative } from 'node:path';
import { stripVTControlCharacters } from 'node:util';
import { mistakes } from './mistakes.mjs';
import { buildIfStale, installIfMissing, projectRoot, requireNode } from './prepare.mjs';

const notCopied = new Set(['node_modules', '.git', '.pgquorum', '.cache', 'coverage']);
/** How the failures of `expect` and of `eventually` begin. */
const assertion = /^Error: (expect\(|not within \d+ ms)/;

const words = process.argv.slice(2).map((word) => word.toLowerCase());
const has = (word) => (mistake) => `${mistake.guarantee.toLowerCase()} ${mistake.name}`.includes(word);
const unknown = words.filter((word) => !mistakes.some(has(word)));
if (unknown.length > 0) {
  const names = mistakes.map(({ name }) => name);
  process.stderr.write(`there is no mistake ${unknown.join(', ')}; there are ${names.join(', ')}\n`);
  process.exit(2);
}
const chosen = mistakes.filter((mistake) => words.length === 0 || words.some((word) => has(word)(mistake)));

requireNode();
await installIfMissing();
await buildIfStale();
const work = realpathSync(mkdtempSync(join(tmpdir(), 'pgquorum-mistakes-')));
const copy = join(work, 'project');
let running;
process.on('exit', () => {
  running?.kill();
  rmSync(work, { recursive: true, force: true, maxRetries: 5 });
});
for (const signal of ['SIGINT', 'SIGTERM']) process.on(signal, () => process.exit(130));
// Postgres may run under another account, which must be able to enter the folder.
chmodSync(work, 0o755);
cpSync(projectRoot, copy, { recursive: true, filter: (path) => !notCopied.has(relative(projectRoot, path)) });
symlinkSync(join(projectRoot, 'node_modules'), join(copy, 'node_modules'));

process.stderr.write('running the tests without mistakes\n');
const unchanged = await runTests(chosen);
process.stderr.write(
  `${chosen.filter((mistake) => unchanged(mistake).failures.length > 0).length} of them failed\n`,
);
const outcomes = [];
for (const mistake of chosen) {
  const beganMs = performance.now();
  const { isCaught, why } = await judge(mistake);
  process.stderr.write(`${mistake.name}: ${isCaught ? 'caught: ' : ''}${why}\n`);
  outcomes.push({ ...mistake, isCaught, why, seconds: Math.round((performance.now() - beganMs) / 1000) });
}
report();

async function judge(mistake) {
  const missed = (why) => ({ isCaught: false, why });
  const without = unchanged(mistake);
  if (without.failures.length > 0) return missed(`the test fails without it: ${without.failures[0]}`);
  const path = join(copy, mistake.file);
  const source = readFileSync(path, 'utf8');
  const parts = source.split(mistake.text);
  if (parts.length !== 2) return missed(`its text occurs ${parts.length - 1} times`);
  // Each wait in the test may take much longer than the whole test took without the mistake. Otherwise a timeout on a
  // slow machine would count as catching the mistake.
  const env = { PGQUORUM_TEST_WAIT_MS: String(3 * without.durationMs + 20_000) };
  const run = async () => (await runTests([mistake], env))(mistake).failures;
  writeFileSync(path, parts.join(mistake.replacement));
  let failures = await run();
  // The programs that a test starts run from dist/. Few tests start a program, and a build is slow. So dist/ is rebuilt
  // with the mistake only if the test has passed without a build.
  const needsBuild = failures.length === 0;
  if (needsBuild) {
    await build();
    failures = await run();
  }
  writeFileSync(path, source);
  if (needsBuild) await build();
  if (failures.length === 0) return missed('it survived');
  const why = failures.find((failure) => assertion.test(failure));
  return why === undefined ? missed(`no assertion failed: ${failures[0]}`) : { isCaught: true, why };
}

async function build() {
  const { code, output } = await inCopy([
    '--eval',
    "import('./scripts/prepare.mjs').then((it) => it.buildIfStale())",
  ]);
  if (code !== 0) throw new Error(output);
}

/** Runs only the tests of these mistakes. Returns a function that gives the result for one of them. */
async function runTests(selected, env = {}) {
  const patternOf = ({ test }) =>
    `(^| )${test.replaceAll(/[.*+?^${}()|[\]\\]/g, '\\$&').replaceAll(/%[si]/g, '.+')}$`;
  const results = join(work, 'results.json');
  rmSync(results, { force: true });
  const { output } = await inCopy(
    [
      'node_modules/jest/bin/jest.js',
      '--runInBand',
      // A test that has failed may leave connections open.
      '--forceExit',
      `--cacheDirectory=${join(work, 'cache')}`,
      '--json',
      `--outputFile=${results}`,
      `--testNamePattern=${selected.map(patternOf).join('|')}`,
      '--runTestsByPath',
      ...new Set(selected.map(({ testFile }) => testFile)),
    ],
    // No mistake needs Kafka, and some of the files would fetch it.
    { PGQUORUM_TEST_SKIP: 'kafka', ...env },
  );
  const files = existsSync(results) ? JSON.parse(readFileSync(results, 'utf8')).testResults : [];
  return (mistake) => {
    const file = files.find(({ name }) => name === join(copy, mistake.testFile));
    const ran = (file?.assertionResults ?? []).filter(
      ({ fullName, status }) => status !== 'pending' && new RegExp(patternOf(mistake)).test(fullName),
    );
    const messages =
      ran.length === 0
        ? [`the test has not run: ${file?.message ?? output}`]
        : ran.flatMap((result) => result.failureMessages);
    return { failures: messages.map(oneLine), durationMs: Math.max(...ran.map(({ duration }) => duration)) };
  };
}

async function inCopy(args, env = {}) {
  const options = { cwd: copy, env: { ...process.env, ...env }, stdio: ['ignore', 'pipe', 'pipe'] };
  running = spawn(process.execPath, args, options);
  let output = '';
  for (const stream of [running.stdout, running.stderr]) stream.on('data', (data) => (output += data));
  const [code] = await once(running, 'close');
  return { code, output };
}

function oneLine(message) {
  const lines = stripVTControlCharacters(message).split('\n');
  return lines
    .filter((line) => !/^\s+at /.test(line))
    .join(' ')
    .replaceAll(/\s+/g, ' ')
    .slice(0, 400);
}

function report() {
  const rows = [
    ['guarantee', 'mistake', 'in', 'seconds', 'caught by'],
    ...outcomes.map(({ guarantee, name, file, seconds, isCaught, testFile, test }) => [
      guarantee,
      name,
      basename(file),
      String(seconds),
      isCaught ? `${testFile}: ${test}` : 'NOTHING',
    ]),
  ];
  const widths = rows[0].map((_, at) => Math.max(...rows.map((row) => row[at].length)));
  const missed = outcomes.filter(({ isCaught }) => !isCaught);
  const lines = [
    ...rows.map((row) =>
      row
        .map((cell, at) => cell.padEnd(widths[at]))
        .join('  ')
        .trimEnd(),
    ),
    '',
    ...missed.map(({ name, why }) => `failed: ${name}: ${why}`),
    `${outcomes.length - missed.length} passed, ${missed.length} failed`,
  ];
  process.stdout.write(`${lines.join('\n')}\n`);
  process.exitCode = missed.length > 0 ? 1 : 0;
}
