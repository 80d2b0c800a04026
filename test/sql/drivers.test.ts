/**
 * Other people's drivers through the port. Each program prints all notices that it gets, and `committed <word>` after
 * a commit. The test then counts at once how many ids begin with that word on the other node. There are two nodes, so a
 * majority is both. They are far enough apart that the rows would be missing if the port did not wait.
 */
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type pg from 'pg';
import { run } from '#local-cluster/process.ts';
import { mavenJars } from '#local-cluster/maven.ts';
import { pgbouncerPath, startPgBouncer } from '#testing/pgbouncer.ts';
import { pythonWith } from '#testing/python-packages.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { skipped } from '#testing/variables.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { createPortRole, patientEnv, portUrl, writerPlace } from '../harness/sql-port.ts';
import { Authority } from '../security/authority.ts';

const programs = join(import.meta.dirname, 'drivers');
const pgBin = (await testInstallation(18)).folder;
const jdbc = { group: 'org.postgresql', name: 'postgresql', version: '42.7.15' };
/** The test command names what this machine lacks, and says why. */
const available = (driver: string): boolean => !skipped.has(driver);
const python = await pythonWith('psycopg', ['psycopg[binary]==3.3.11']);
if (python.kind === 'unavailable') process.stderr.write(`skipped: psycopg (${python.reason})\n`);

/** This message of the application shows that a program would print the messages of our triggers too. */
const greeting = 'INFO:  hello';

let cluster: Cluster;
let otherNode: pg.Client;
let plainUrl: string;
let secureUrl: string;

beforeAll(async () => {
  cluster = await startCluster({
    count: 2,
    regions: true,
    collections: ['docs'],
    env: patientEnv,
    // On a busy machine, the port would warn of late commits.
    tuning: { sqlCommitLateMs: 3_600_000 },
  });
  await createPortRole(cluster);
  await cluster.everywhere(
    `create procedure greet() language plpgsql as $$ begin raise info 'hello'; end $$`,
  );
  await cluster.ready();
  const writer = await writerPlace(cluster);
  otherNode = await cluster.session(1 - writer);
  const authority = new Authority(cluster.folder, 'ca');
  const { cert, key } = authority.issue('server');
  const tlsEnv = { PGQUORUM_TLS_CERT_FILE: cert, PGQUORUM_TLS_KEY_FILE: key };
  const { gateway } = await cluster.startGateway(tlsEnv, writer);
  plainUrl = portUrl(cluster);
  secureUrl = Object.assign(new URL(plainUrl), {
    port: String(gateway.sqlPort),
    search: `sslmode=verify-full&sslrootcert=${authority.cert}`,
  }).href;
  cluster.regions.shape({ roundTripMs: 80 });
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

async function withCount(line: string): Promise<string> {
  const word = /^committed (\w+)$/.exec(line)?.[1];
  if (word === undefined) return line;
  return `${word}: ${(await otherNode.query('select from docs where id ^@ $1', [word])).rowCount}`;
}

/** Runs a program on an empty table, and returns the lines of both its outputs. */
async function linesOf(command: readonly string[], input = ''): Promise<string[]> {
  await using session = await cluster.session(plainUrl);
  await session.query('delete from docs');
  using child = spawn('sh', ['-c', 'exec "$@" 2>&1', 'sh', ...command]);
  const closed = once(child, 'close');
  child.stdin.end(input);
  const lines = [];
  for await (const line of createInterface(child.stdout)) lines.push(await withCount(line));
  if ((await closed)[0] !== 0) throw new Error(`${command[0]} has failed:\n${lines.join('\n')}`);
  return lines;
}

(pgbouncerPath === undefined ? test.skip : test)(
  'commits wait behind PgBouncer in transaction mode',
  async () => {
    await using bouncer = await startPgBouncer(plainUrl, 'transaction');
    const script = String.raw`insert into docs (id) values ('pooled');
    \warn committed pooled
    begin; set local pgquorum.consistency = 'all'; insert into docs (id) values ('local'); commit;
    \warn committed local
  `;
    const psql = [join(pgBin, 'psql'), '--no-psqlrc', '--quiet', bouncer.url];
    expect(await linesOf(psql, script)).toEqual(['pooled: 1', 'local: 1']);
  },
);

test('psql commits, and copies in both directions', async () => {
  const script = String.raw`call greet();
    insert into docs (id) values ('alone');
    \warn committed alone
    begin; insert into docs (id) values ('transaction'); commit;
    \warn committed transaction
    \copy docs (id) from program 'seq -f copy%g 300'
    \warn committed copy
    \copy (select id from docs) to program 'grep -c copy'
    \copy (insert into docs (id) values ('returning') returning 'committed ' || id) to stdout
  `;
  expect(await linesOf([join(pgBin, 'psql'), '--no-psqlrc', '--quiet', plainUrl], script)).toEqual([
    greeting,
    'alone: 1',
    'transaction: 1',
    'copy: 300',
    '300',
    'returning: 1',
  ]);
});

test.each([
  ['simple', 'begin;', 'end;'],
  ['extended', 'begin;', 'end;'],
  ['prepared', 'begin;', 'end;'],
  ['prepared', '\\startpipeline', '\\endpipeline'],
])('pgbench commits in the %s protocol, after %s', async (protocol, begin, end) => {
  const insert = `insert into docs (id) values ('turn' || :turn || gen_random_uuid());`;
  const script = String.raw`\set turn :turn + 1
    ${begin}
    ${insert} call greet(); ${insert}
    ${end}
    \shell printf 'committed turn%s\n' :turn
  `;
  const options = [
    '--no-vacuum',
    '--file=-',
    '--transactions=2',
    '--define=turn=0',
    `--protocol=${protocol}`,
  ];
  const lines = await linesOf([join(pgBin, 'pgbench'), ...options, plainUrl], script);
  expect(lines.filter((line) => /^(turn\d|[A-Z]+|pgbench):/.test(line))).toEqual([
    greeting,
    'turn1: 2',
    greeting,
    'turn2: 2',
  ]);
});

test('node-postgres commits in a pool and after a savepoint, under TLS', async () => {
  expect(await linesOf([process.execPath, join(programs, 'node-postgres.mjs'), secureUrl])).toEqual([
    greeting,
    'pool: 6',
    'savepoint: 1',
  ]);
});

(python.kind === 'available' ? test : test.skip)(
  'psycopg pipelines, copies and cancels, under TLS',
  async () => {
    if (python.kind === 'unavailable') throw new Error(python.reason);
    expect(await linesOf([python.python, '-u', join(programs, 'with_psycopg.py'), secureUrl])).toEqual([
      greeting,
      'prepared: 1',
      'read pipeline',
      'pipeline: 300',
      'transaction: 2',
      'copy: 300',
      'read 300',
      'INFO:  sleeping',
      'cancelled',
    ]);
  },
);

(available('jdbc') ? test : test.skip)('JDBC prepares, batches and fetches in parts, under TLS', async () => {
  const found = await mavenJars(`jdbc-${jdbc.version}`, [jdbc]);
  if (found.kind === 'unavailable') throw new Error(found.reason);
  const { host, pathname, search, username, password } = new URL(secureUrl);
  // By default, the driver gives a busy machine only seconds to connect.
  const url = `jdbc:postgresql://${host}${pathname}${search}&connectTimeout=600&sslResponseTimeout=600000`;
  const java = ['java', '-XX:TieredStopAtLevel=1', '-Xlog:disable', '-cp', join(found.jars, '*')];
  const lines = await linesOf([...java, join(programs, 'Jdbc.java'), url, username, password]);
  // Java reports the options that it finds in the environment.
  expect(lines.filter((line) => !line.includes('Picked up'))).toEqual([
    greeting,
    'prepared: 6',
    'prepared on the server: true',
    'batch: 300',
    'read 30',
    'fetch: 30',
  ]);
});

(available('pgx') ? test : test.skip)('pgx batches, copies and listens, under TLS', async () => {
  const program = join(cluster.folder, 'pgx');
  const options = { cwd: programs, env: { ...process.env, CGO_ENABLED: '0' } };
  const { code, stderr } = await run('go', ['build', '-buildvcs=false', '-o', program, '.'], options);
  if (code !== 0) throw new Error(`Go cannot build the program: ${stderr}`);
  expect(await linesOf([program, secureUrl])).toEqual([
    greeting,
    'batch: 300',
    'copy: 300',
    'transaction: 1',
    'heard transaction',
    'returning: 1',
  ]);
});
