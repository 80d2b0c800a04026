#!/usr/bin/env node
/**
 * Commands for developers: `node scripts/dev.mjs <command>`. Each is also an npm script. If packages are not installed,
 * the commands print what to do.
 */
import { readdirSync } from 'node:fs';
import { join } from 'node:path';
import { parseArgs } from 'node:util';
import { buildIfStale, projectRoot, requireInstalled, runHere } from './prepare.mjs';
import { runPgquorum } from './run.mjs';
import { runWatching } from './watch.mjs';

const tool = (path, ...args) => runHere(process.execPath, [join('node_modules', path), ...args]);
/** Checks only files that changed since the last run. */
const prettier = (...args) =>
  tool(
    'prettier/bin/prettier.cjs',
    '--log-level',
    'warn',
    '--cache',
    '--cache-strategy',
    'content',
    ...args,
    '.',
  );
const typecheck = (project, cache) =>
  tool(
    'typescript/bin/tsc',
    '-p',
    project,
    '--incremental',
    '--tsBuildInfoFile',
    `node_modules/.cache/${cache}.tsbuildinfo`,
  );

const commands = {
  build: async () => {
    await buildIfStale();
    // Type declarations for programs that use the package. Nothing in this project needs them.
    return tool('typescript/bin/tsc', '-p', 'tsconfig.types.json', '--noCheck');
  },
  typecheck: async () =>
    Math.max(
      await typecheck('.', 'typecheck'),
      await typecheck('apps/console', 'console'),
      // Some errors appear only in the declarations, such as an inferred type that has no name.
      await tool('typescript/bin/tsc', '-p', 'tsconfig.types.json', '--noCheck', '--noEmit'),
    ),
  lint: () => tool('oxlint/bin/oxlint', '--type-aware', '--deny-warnings'),
  format: () => prettier('--write'),
  'format:check': () => prettier('--check'),
  check: async () => {
    const codes = [];
    for (const name of ['lint', 'typecheck', 'format:check']) codes.push(await announced(name));
    codes.push(await runHere(process.execPath, ['scripts/test.mjs', 'tidy']));
    return Math.max(...codes);
  },
  bench,
  soak,
  regress,
  /** The arguments go to Jest: `-t Airflow` chooses one application, and `-t 'the port'` the failovers. */
  'soak:applications': async (args) => {
    await buildIfStale();
    return runHere(
      process.execPath,
      ['node_modules/jest/bin/jest.js', '--runInBand', 'test/soak/applications', ...args],
      { env: { PGQUORUM_TEST_WAIT_MS: String(5 * 60_000), ...process.env } },
    );
  },
  dev: (args) =>
    runWatching({ script: 'scripts/start.mjs', args, folders: ['apps', 'libs', 'migrations'], stops: true }),
  /** Runs the command line program, built from the current sources. */
  pgquorum: async (args) => {
    await buildIfStale();
    return runPgquorum(args);
  },
};

/** Runs all benchmarks, or only the given ones. */
async function bench(names) {
  const files = readdirSync(join(projectRoot, 'bench')).filter((file) => file.endsWith('.bench.ts'));
  const all = files.map((file) => file.replace(/\.bench\.ts$/, '')).sort();
  const unknown = names.filter((name) => !all.includes(name));
  if (unknown.length > 0) {
    process.stderr.write(`there is no benchmark ${unknown.join(', ')}; there are ${all.join(', ')}\n`);
    return 2;
  }
  await buildIfStale();
  const failed = [];
  for (const name of names.length > 0 ? names : all) {
    // These run twice: with a vector index, and then without one. BENCH_INDEX selects only one of the two runs.
    const runsTwice = ['lone-changes', 'peer-drain', 'trigger-cost'].includes(name);
    const asked = process.env.BENCH_INDEX;
    for (const index of asked === undefined && runsTwice ? ['default', 'none'] : [asked]) {
      process.stderr.write(`\n=== ${name}\n`);
      const args = ['--enable-source-maps', `dist/bench/${name}.bench.js`];
      const env = { PGQUORUM_TEST_WAIT_MS: String(5 * 60_000), ...process.env, BENCH_INDEX: index };
      if ((await runHere(process.execPath, args, { env })) !== 0)
        failed.push(index === 'none' ? `${name}.no-index` : name);
    }
  }
  process.stderr.write(failed.length > 0 ? `\nfailed: ${failed.join(', ')}\n` : '\nall limits are met\n');
  return failed.length > 0 ? 1 : 0;
}

/** The long run with all kinds of load and faults: docs/internals/chaos.md. */
async function soak(args) {
  const seed = process.env.PGQUORUM_TEST_SEED ?? String(Math.floor(Math.random() * 2 ** 31));
  const options = { minutes: { type: 'string', default: '60' }, seed: { type: 'string', default: seed } };
  const { values, positionals } = parseArgs({ args, options, strict: false });
  const isNumber = (text) => /^\d+$/.test(text);
  const argumentNames = [...Object.keys(values), ...positionals];
  if (argumentNames.length > 2 || !Object.values(values).every(isNumber) || Number(values.minutes) === 0) {
    process.stderr.write('usage: npm run soak -- [--minutes 60] [--seed <number>]\n');
    return 2;
  }
  await buildIfStale();
  const env = {
    // Six nodes and three brokers saturate two cores. A job such as a join then needs more than the usual five minutes.
    PGQUORUM_TEST_WAIT_MS: String(15 * 60_000),
    ...process.env,
    PGQUORUM_TEST_SECONDS: String(60 * values.minutes),
    PGQUORUM_TEST_SEED: values.seed,
  };
  return runHere(process.execPath, ['node_modules/jest/bin/jest.js', 'test/soak/soak.test.ts'], { env });
}

/** Plays the regression suites of Postgres and pgvector through the SQL port: docs/internals/testing.md. */
async function regress(args) {
  const options = {
    results: { type: 'string', default: join(projectRoot, '.cache/regress') },
    sources: { type: 'string' },
    mode: { type: 'string' },
    again: { type: 'string' },
    consistency: { type: 'string', default: 'quorum' },
    jobs: { type: 'string', default: '2' },
    permit: { type: 'boolean' },
    page: { type: 'boolean' },
  };
  const allowed = {
    mode: /^(keyed|unchanged)$/,
    again: /^(faulty|unequal|outdated|all)$/,
    consistency: /^(one|quorum|all)$/,
    jobs: /^[1-9]\d*$/,
  };
  const { values, positionals } = parseArgs({ args, options, strict: false });
  const isValid = ([name, value]) =>
    typeof value === options[name]?.type && (allowed[name] ?? /./).test(value);
  if (!Object.entries(values).every(isValid)) {
    process.stderr
      .write(`usage: npm run regress -- [file…] [--mode keyed|unchanged] [--again faulty|unequal|outdated|all]
  [--results <folder>] [--sources <folder>] [--consistency one|quorum|all] [--permit] [--jobs 2] [--page]\n`);
    return 2;
  }
  await buildIfStale();
  const env = {
    PGQUORUM_TEST_WAIT_MS: String(5 * 60_000),
    ...process.env,
    REGRESS_OPTIONS: JSON.stringify({ ...values, files: positionals }),
  };
  const jest = ['node_modules/jest/bin/jest.js', '--runInBand', '--reporters=summary'];
  // Without the usual setup, which would raise the priority of this run for hours.
  return runHere(process.execPath, [...jest, '--globalSetup=', 'test/soak/regress.test.ts'], { env });
}

async function announced(name) {
  process.stderr.write(`=== ${name}\n`);
  return commands[name]([]);
}

const [name = '', ...rest] = process.argv.slice(2);
if (!(name in commands)) {
  process.stderr.write(`there is no command ${name}; there are ${Object.keys(commands).join(', ')}\n`);
  process.exit(2);
}
await requireInstalled();
process.exitCode = await commands[name](rest);
