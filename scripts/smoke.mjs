#!/usr/bin/env node
/**
 * `npm run smoke [-- --user <name>]` does what a new user does, in a copy of the source tree: `npm start` without any
 * data, a write through HTTP that SQL sees on another node, a clean stop, a second start, and a start after `kill -9`
 * of all processes. With --user, which needs root, everything runs under that account. Each check prints a line, and
 * the last line is `N passed, N failed`.
 */
import { execFileSync, spawn, spawnSync } from 'node:child_process';
import {
  chmodSync,
  chownSync,
  cpSync,
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  readdirSync,
  readlinkSync,
  realpathSync,
  rmSync,
  statSync,
} from 'node:fs';
import { createRequire } from 'node:module';
import { tmpdir } from 'node:os';
import { basename, join, relative } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';
import { projectRoot } from './prepare.mjs';

/**
 * Time limits for a start. Exceeding `max` fails the test. A missed `goal` is only reported, because goals apply to a
 * machine without other load. The goal for the first start assumes a warm package cache, which another user's account
 * does not have here.
 */
const firstStartMs = { goal: 60_000, max: 240_000 };
const laterStartMs = { goal: 6_000, max: 30_000 };
/**
 * How often a later start is tried at most if it takes too long. Other load on the machine can only make a start
 * slower, so the fastest one counts.
 */
const laterStartsMax = 4;
const stopMsMax = 20_000;
const leftOut = new Set(['node_modules', 'dist', '.git', '.pgquorum', 'coverage']);

const at = process.argv.indexOf('--user');
const user = at < 0 ? undefined : process.argv[at + 1];
const account = user === undefined ? undefined : { uid: idOf('-u'), gid: idOf('-g') };
const sum = { passed: 0, failed: 0 };
/** The account of the user and the account that runs Postgres for root must be able to enter this folder. */
const work = realpathSync(mkdtempSync(join(tmpdir(), 'pgquorum-smoke-')));
chmodSync(work, 0o755);
const tree = join(work, 'pgquorum');

function idOf(flag) {
  return Number(execFileSync('id', [flag, user], { encoding: 'utf8' }));
}

function expect(what, holds, detail = '') {
  sum[holds ? 'passed' : 'failed'] += 1;
  process.stdout.write(
    `${holds ? 'ok    ' : 'FAILED'} ${what}${holds || detail === '' ? '' : `: ${detail}`}\n`,
  );
  return holds;
}

/** Runs npm and its children in a separate process group, as a terminal does. */
function npmStart() {
  const env = {
    ...process.env,
    PGQUORUM_HTTP_PORT: '0',
    PGQUORUM_GRPC_PORT: '0',
    PGQUORUM_SQL_PORT: '0',
    ...(account && { HOME: work, npm_config_cache: join(work, '.npm'), USER: user }),
  };
  const startedAt = performance.now();
  const child = spawn('npm', ['start'], {
    cwd: tree,
    env,
    detached: true,
    stdio: ['ignore', 'pipe', 'pipe'],
    ...account,
  });
  const run = { child, output: '', readyMs: undefined, code: undefined };
  run.ended = new Promise((resolve) =>
    child.once('close', (code, signal) => resolve((run.code = code ?? signal))),
  );
  run.ready = new Promise((resolve) => {
    const heard = (chunk) => {
      run.output += chunk;
      if (run.readyMs !== undefined || !/^pgquorum ready.*\n/m.test(run.output)) return;
      run.readyMs = performance.now() - startedAt;
      resolve(true);
    };
    child.stdout.on('data', heard);
    child.stderr.on('data', heard);
    void run.ended.then(() => resolve(false));
  });
  return run;
}

async function started(what) {
  const run = npmStart();
  const limit = AbortSignal.timeout(5 * 60_000);
  const ready = await Promise.race([
    run.ready,
    new Promise((resolve) => limit.addEventListener('abort', () => resolve(false))),
  ]);
  if (!expect(`${what} gets ready`, ready, run.output.slice(-3000))) {
    await stopped(run);
    throw new Error(`${what} did not get ready`);
  }
  return run;
}

function expectWithin(what, msMax, readyMs) {
  const shown = readyMs.map((ms) => (ms / 1000).toFixed(1)).join(', ');
  expect(`${what} is ready within ${msMax / 1000} s (${shown} s)`, Math.min(...readyMs) < msMax);
}

const reportSlow = (what, goalMs) =>
  process.stdout.write(`slow   ${what} misses the goal of ${goalMs / 1000} s\n`);

/**
 * Runs the second start, and repeats it while it is too slow. Returns the last run. With --user the goal is not
 * checked, only the maximum.
 */
async function secondStart() {
  const wantedMs = account === undefined ? laterStartMs.goal : laterStartMs.max;
  const readyMs = [];
  for (;;) {
    const run = await started('the second start');
    readyMs.push(run.readyMs);
    if (run.readyMs < wantedMs || readyMs.length === laterStartsMax) {
      expectWithin('the second start', laterStartMs.max, readyMs);
      if (run.readyMs >= laterStartMs.goal) reportSlow('the second start', laterStartMs.goal);
      expect('no loop warns that it waits', !/ waits: /.test(run.output), run.output.slice(-2000));
      return run;
    }
    await stopCleanly(run, 'it');
  }
}

/** Sends Ctrl-C twice to the whole process group. */
async function stopped(run) {
  for (let press = 0; press < 2; press++) {
    try {
      process.kill(-run.child.pid, 'SIGINT');
    } catch (cause) {
      if (cause.code !== 'ESRCH') throw cause;
    }
    await delay(50);
  }
  await Promise.race([run.ended, delay(stopMsMax)]);
}

/** Processes that run in the copy or were started from it. */
function processesOfTree() {
  return readdirSync('/proc')
    .filter((name) => /^\d+$/.test(name) && Number(name) !== process.pid)
    .filter((pid) => {
      try {
        return (
          readlinkSync(`/proc/${pid}/cwd`).startsWith(work) ||
          readFileSync(`/proc/${pid}/cmdline`, 'utf8').includes(work)
        );
      } catch {
        return false;
      }
    })
    .map(Number);
}

async function stopCleanly(run, what) {
  await stopped(run);
  expect(`Ctrl-C ends ${what} with exit code 0`, run.code === 0, `${run.code}\n${run.output.slice(-2000)}`);
  const deadline = Date.now() + 2000;
  while (processesOfTree().length > 0 && Date.now() < deadline) await delay(20);
  const left = processesOfTree();
  expect(
    'no process is left',
    left.length === 0,
    left
      .map((pid) => `${pid} ${readFileSync(`/proc/${pid}/cmdline`, 'utf8').replaceAll('\0', ' ')}`)
      .join('; '),
  );
}

const clusterFile = () => join(tree, '.pgquorum/cluster.json');
const cluster = () => JSON.parse(readFileSync(clusterFile(), 'utf8'));

async function call(method, path, body) {
  const request = { method, headers: { 'content-type': 'application/json' }, body: JSON.stringify(body) };
  const answer = await fetch(`${cluster().http}${path}`, request);
  return { status: answer.status, text: await answer.text() };
}

async function connected(connectionString) {
  const pg = createRequire(join(tree, 'package.json'))('pg');
  const client = new pg.Client({ connectionString });
  await client.connect();
  return client;
}

/**
 * Waits until each node has the row with this id. Returns the names of the nodes that still lack it after the time
 * limit.
 */
async function seenBySql(id, table = 'smoke') {
  const deadline = Date.now() + 10_000;
  const missing = new Set(cluster().nodes.map((node) => node.name));
  while (missing.size > 0 && Date.now() < deadline) {
    for (const node of cluster().nodes.filter((candidate) => missing.has(candidate.name))) {
      const client = await connected(node.url);
      const { rows } = await client
        .query(
          `select (select rolsuper from pg_roles where rolname = current_user) as super from ${table} where id = $1`,
          [id],
        )
        .catch((cause) => {
          if (cause.code !== '42P01') throw cause;
          return { rows: [] }; // the table has not arrived yet
        });
      await client.end();
      if (rows.length === 1 && rows[0].super === false) missing.delete(node.name);
    }
    await delay(50);
  }
  return [...missing];
}

async function checkWrites() {
  expect('cluster.json is for its owner only', (statSync(clusterFile()).mode & 0o777) === 0o600);
  expect('the nodes live in the data folder', existsSync(join(tree, '.pgquorum/nodes/n1/data')));
  expect('cluster.json names three nodes', cluster().nodes.length === 3);
  const made = await call('PUT', '/v1/collections/smoke', { dimension: 3 });
  expect('a collection is made', made.status === 201, `${made.status} ${made.text}`);
  const written = await call('POST', '/v1/collections/smoke/vectors?consistency=one', {
    vectors: [{ id: 'first', embedding: [1, 2, 3], metadata: { from: 'http' } }],
  });
  expect('a vector is written through HTTP', written.status === 200, `${written.status} ${written.text}`);
  expect(
    'SQL sees it on every node, as a role that is no superuser',
    (await seenBySql('first')).length === 0,
  );
  const moved = await call('POST', '/v1/cluster/writer/move', { to: 'n2', timeoutMs: 120_000 });
  expect('the writer moves', moved.status === 200, `${moved.status} ${moved.text}`);
  const client = await connected(cluster().sql);
  await client.query(`insert into smoke (id) values ('through the port')`);
  await client.end();
  expect('a row is written through the SQL port', (await seenBySql('through the port')).length === 0);
}

async function checkOwnTable(what, before = '') {
  const client = await connected(cluster().sql);
  await client.query(`${before} create extension if not exists vector;
    create table own (id text primary key, embedding vector(3)); insert into own values ('${what}')`);
  await client.end();
  expect(`${what} is on every node, with its row`, (await seenBySql(what, 'own')).length === 0);
}

async function main() {
  cpSync(projectRoot, tree, {
    recursive: true,
    filter: (from) => !leftOut.has(basename(from)) || relative(projectRoot, from).includes('/'),
  });
  if (account) {
    execFileSync('chown', ['-R', `${account.uid}:${account.gid}`, work]);
    chownSync(work, account.uid, account.gid);
  }
  process.stdout.write(`npm start ${user === undefined ? 'as this account' : `as ${user}`} in ${tree}\n`);
  const first = await started('the first start');
  expectWithin('the first start', firstStartMs.max, [first.readyMs]);
  expect('it says which Postgres it took', /^Postgres [\d.]+ from /m.test(first.output), first.output);
  expect(
    'it prints the URL of the SQL port',
    / SQL postgres:\/\/pgquorum@127/.test(first.output),
    first.output,
  );
  expect('nothing is warned of', !/warning/i.test(first.output), first.output.slice(-2000));
  if (account === undefined && first.readyMs >= firstStartMs.goal)
    reportSlow('the first start', firstStartMs.goal);
  await checkWrites();
  expect(
    'it names the role for own tables',
    /role pgquorum creates .* replicated/.test(first.output),
    first.output,
  );
  await checkOwnTable('a table of the user');
  const other = npmStart();
  await other.ended;
  expect(
    'another start in the same folder says that it is running already',
    other.code !== 0 && /already running/.test(other.output),
    other.output,
  );
  await stopCleanly(first, 'the first start');

  const second = await secondStart();
  expect('the second start finds the data again', (await seenBySql('first')).length === 0);
  for (const pid of processesOfTree()) spawnSync('kill', ['-9', String(pid)]);
  await second.ended;

  const third = await started('a start after kill -9 of everything');
  expectWithin('a start after kill -9 of everything', laterStartMs.max * 2, [third.readyMs]);
  expect('it finds the data again', (await seenBySql('first')).length === 0);
  await checkOwnTable(
    'a table after a reset of the schema',
    'drop schema public cascade; create schema public;',
  );
  await stopCleanly(third, 'it');
}

try {
  mkdirSync(tree);
  await main();
} catch (cause) {
  expect('the smoke test runs to its end', false, cause.stack);
} finally {
  for (const pid of processesOfTree()) spawnSync('kill', ['-9', String(pid)]);
  if (sum.failed === 0) rmSync(work, { recursive: true, force: true });
  else if (existsSync(work)) process.stdout.write(`kept: ${work}\n`);
}
process.stdout.write(`${sum.passed} passed, ${sum.failed} failed\n`);
process.exitCode = sum.failed > 0 ? 1 : 0;
