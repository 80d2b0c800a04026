/** Who may log in through the port, what passes it, and what a hostile client can do to it. */
import { once } from 'node:events';
import { readFileSync, writeFileSync } from 'node:fs';
import { connect } from 'node:net';
import { networkInterfaces } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { frame, int32, requestCodes } from '#core/writer/sql-port/frames.ts';
import { portRole } from '#testing/template.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { Env } from '../harness/program.ts';
import { createPortRole, patientEnv, portPassword, portUrl } from '../harness/sql-port.ts';
import { followAdvice } from '../health/health-fixture.ts';
import { Authority } from '../security/authority.ts';
import { tlsBefore } from '../security/tls-front.ts';
import { execute, serialize, Wire } from './wire.ts';

let cluster: Cluster;
let url: string;
let authority: Authority;
let tlsEnv: Env;

beforeAll(async () => {
  const env = { ...patientEnv, PGQUORUM_SQL_ROLES: `${portRole},pgquorum,trusted` };
  cluster = await startCluster({ count: 1, servers: true, collections: ['docs'], env, started: false });
  authority = new Authority(cluster.folder, 'ca');
  const { cert, key } = authority.issue('server');
  tlsEnv = { PGQUORUM_TLS_CERT_FILE: cert, PGQUORUM_TLS_KEY_FILE: key };
  const access = join(cluster.servers[0]!.dataDir, 'pg_hba.conf');
  writeFileSync(access, `host all trusted 127.0.0.1/32 trust\n${readFileSync(access, 'utf8')}`);
  await cluster.asSuper(0, 'create role trusted login; select pg_reload_conf()');
  await cluster.start();
  await createPortRole(cluster);
  url = portUrl(cluster);
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

const changed = (parts: Partial<URL>): string => Object.assign(new URL(url), parts).href;

async function otherGateway(env: Env): Promise<AsyncDisposable & { readonly url: string }> {
  const other = await cluster.startGateway(env);
  return { ...other, url: changed({ port: String(other.gateway.sqlPort) }) };
}

test.each<[string, Record<string, string>, string, RegExp]>([
  ['a role that is not listed', { user: 'postgres' }, '28000', /PGQUORUM_SQL_ROLES/],
  ['another database', { database: 'postgres' }, '3D000', /does not serve database/],
  ['replication', { replication: 'database' }, '28000', /no replication/],
  ['a role that the server trusts', { user: 'trusted' }, '28000', /does not check this login by SCRAM/],
  [
    'a role whose password the server wants in clear',
    { user: 'pgquorum' },
    '28000',
    /does not check this login by SCRAM/,
  ],
  ['a mistyped route', { options: '-c pgquorum.route=near' }, '22023', /writer, nearest/],
  ['a mistyped level', { 'pgquorum.consistency': 'most' }, '22023', /one, quorum, all/],
  ['a setting that the server does not know', { options: '-c unknown=1' }, '42704', /unknown/],
])('the port refuses %s', async (_, parameters, sqlstate, text) => {
  using wire = Wire.begin(url, parameters);
  expect(await wire.closed()).toEqual([sqlstate]);
  const { message, hint } = wire.messages.at(-1) as { message?: string; hint?: string };
  expect(`${message} ${hint}`).toMatch(text);
});

test('a wrong password gets the error of the server, and no password is logged', async () => {
  await expect(cluster.session(changed({ password: 'barley' }))).rejects.toMatchObject({ code: '28P01' });
  expect(cluster.gateways[0]!.log).toMatch(
    /"action":"login".*"sql","client":"127.0.0.1".*password authentication failed/,
  );
  expect(cluster.gateways[0]!.log).not.toMatch(new RegExp(`barley|${portPassword}`));
});

const outward = Object.values(networkInterfaces())
  .flat()
  .find((address) => address?.family === 'IPv4' && !address.internal);

(outward === undefined ? test.skip : test)(
  'without TLS, only a client on loopback is asked for its password',
  async () => {
    // The connection stays on this machine, but comes from its other address.
    const socket = connect({
      host: '127.0.0.1',
      port: cluster.gateways[0]!.sqlPort!,
      localAddress: outward!.address,
    });
    socket.write(serialize.startup({ user: portRole, database: 'pgquorum' }));
    expect(String(Buffer.concat(await socket.toArray()))).toMatch(/^E.*only under TLS/s);
  },
);

test.each(['postgres', 'direct'])(
  'TLS works with sslnegotiation=%s, and checks client certificates',
  async (kind) => {
    await using other = await otherGateway({ ...tlsEnv, PGQUORUM_TLS_CLIENT_CA_FILE: authority.cert });
    const secure = `${other.url}?sslmode=verify-full&sslrootcert=${authority.cert}&sslnegotiation=${kind}`;
    const showing = ({ cert, key }: { cert: string; key: string }): string =>
      `${secure}&sslcert=${cert}&sslkey=${key}`;
    await using session = await cluster.session(showing(authority.issue('client')));
    const text = 'x'.repeat(3_000_000);
    expect((await session.query('select $1::text', [text])).rows).toEqual([{ text }]);
    for (const refused of [
      other.url,
      secure,
      showing(new Authority(cluster.folder, 'other').issue('stranger')),
    ])
      await expect(cluster.session(refused)).rejects.toThrow(/needs a valid client certificate/);
  },
);

test('the port uses TLS to a node whose address asks for it', async () => {
  const [node] = cluster.addresses();
  await using front = await tlsBefore(node!.url);
  const secure = Object.assign(new URL(node!.url), { port: String(front.port), search: 'sslmode=require' });
  await using other = await otherGateway({ PGQUORUM_NODES: JSON.stringify([{ ...node, url: secure.href }]) });
  await using session = await cluster.session(other.url);
  expect((await session.query(`insert into docs (id) values ('secure')`)).rowCount).toBe(1);
});

test('settings, prepared statements and notifications pass', async () => {
  await using listener = await cluster.session(url, { options: '-c work_mem=77MB -c pgquorum.port=0' });
  const settings = `select current_setting('work_mem') as memory, current_setting('pgquorum.port') <> '0' as kept`;
  expect((await listener.query(settings)).rows).toEqual([{ memory: '77MB', kept: true }]);
  await listener.query('listen news');
  await using sender = await cluster.session(url);
  const text = `insert into docs (id) values ($1) returning pg_notify('news', id)`;
  for (const id of ['first', 'zweite Ü']) {
    const [heard] = await Promise.all([
      once(listener, 'notification'),
      sender.query({ name: 'add', text, values: [id] }),
    ]);
    expect(heard).toMatchObject([{ payload: id }]);
  }
});

const stateOf = async (text: string) =>
  (
    await cluster.asSuper<{ wait_event: string | null }>(
      0,
      `select wait_event from pg_stat_activity where usename = '${portRole}' and query like '%${text}%'`,
    )
  )[0];

test('a client that does not read stops its server, and a server that does not read stops its client', async () => {
  using reader = await Wire.open(url);
  await cluster.query(0, 'create sequence sent');
  reader.query(`select nextval('sent'), repeat('x', 1000000) from generate_series(1, 200)`).socket.pause();
  await using locker = await cluster.session(0);
  await locker.query('select pg_advisory_lock(1)');
  using sender = await Wire.open(url);
  sender.query('select pg_advisory_xact_lock(1)');
  const ignored = serialize.copyData(Buffer.alloc(1_000_000));
  for (let left = 200; left > 0; left--) sender.socket.write(ignored);
  const amounts: string[] = [];
  const sent = async (): Promise<number> =>
    Number((await cluster.query(0, 'select last_value from sent'))[0]!['last_value']);
  await eventually('both stand still', async () => {
    amounts.push(`${await sent()} ${sender.socket.writableLength}`);
    return amounts.at(-1) === amounts.at(-8);
  });
  expect(await sent()).toBeLessThan(100);
  expect(sender.socket.writableLength).toBeGreaterThan(100_000_000);
  reader.socket.destroy();
  await eventually(
    'the server has ended the statement',
    async () => (await stateOf('nextval')) === undefined,
  );
  await locker.query('select pg_advisory_unlock(1)');
  await sender.query('reset all').upTo('RESET');
});

test('sessions are limited, and neither silent connections nor cancel requests count', async () => {
  const other = await cluster.startGateway({ PGQUORUM_SQL_SESSIONS_MAX: '1' });
  const limited = changed({ port: String(other.gateway.sqlPort) });
  using _silent = new Wire(limited);
  using only = await Wire.open(limited);
  await expect(cluster.session(limited)).rejects.toMatchObject({ code: '53300' });
  await only.query(`do $$ begin raise notice 'begun'; perform pg_sleep(600); end $$`).upTo('00000');
  await only.cancelAt(limited);
  await only.upTo('57014');
  await followAdvice(other, { code: 'sql_port_full' }, () => only.socket.end());
  await cluster.session(limited);
  await other[Symbol.asyncDispose]();
});

test('a gateway that stops ends its sessions, and their transactions are rolled back', async () => {
  const other = await otherGateway({});
  using idle = await Wire.open(other.url);
  using busy = await Wire.open(other.url);
  await busy.query(`begin; insert into docs (id) values ('unfinished')`).upTo('ready T');
  await other[Symbol.asyncDispose]();
  expect([await idle.closed(), await busy.closed()]).toEqual([['57P01'], ['57P01']]);
  await cluster.query(0, `insert into docs (id) values ('unfinished')`);
});

test('bad frames end their session and nothing else', async () => {
  await using other = await cluster.startGateway(tlsEnv);
  const fuzzed = changed({ port: String(other.gateway.sqlPort) });
  await using bystander = await cluster.session(fuzzed);
  const startup = serialize.startup({ user: portRole, database: 'pgquorum' });
  const bytes = fc.uint8Array({ maxLength: 40 }).map((array) => Buffer.from(array));
  const valid = fc.constantFrom(
    startup,
    serialize.password(portPassword),
    serialize.cancel(1, 2),
    ...Object.values(requestCodes).map((code) => frame('', int32(code))),
    execute('copy docs (id) from stdin'),
    serialize.query('insert into docs (id) values (gen_random_uuid())'),
    serialize.sync(),
    serialize.copyDone(),
  );
  const letter = fc.constantFrom('', '\x16', ...'QPBESHFXpdcfZ'.split(''));
  const piece = fc.oneof(
    valid,
    bytes,
    fc.tuple(letter, bytes).map(([type, body]) => frame(type, body)),
    fc.tuple(letter, fc.integer()).map(([type, length]) => Buffer.concat([Buffer.from(type), int32(length)])),
    fc
      .tuple(valid, fc.nat(), fc.nat(255))
      .map(([whole, at, byte]) => Buffer.from(whole.with(at % whole.length, byte))),
  );
  const beginnings = [[], [serialize.requestSsl()], [startup], [startup, serialize.password(portPassword)]];
  const attack = async (beginning: Buffer[], pieces: Buffer[], resets: boolean): Promise<void> => {
    const socket = connect(other.gateway.sqlPort!, '127.0.0.1').on('error', () => undefined); // a reset is an end too
    const closed = new Promise((resolve) => socket.once('close', resolve));
    await once(socket.resume(), 'connect');
    for (const step of beginning) {
      socket.write(step);
      await once(socket, 'data');
    }
    socket.write(Buffer.concat(pieces), () => (resets ? socket.resetAndDestroy() : socket.end()));
    await closed;
  };
  await fc.assert(
    fc.property(
      fc.constantFrom(...beginnings),
      fc.array(piece, { minLength: 1, maxLength: 5 }),
      fc.boolean(),
      attack,
    ),
    { numRuns: 300 },
  );
  using wire = await Wire.open(fuzzed);
  expect(await wire.send(Buffer.from('Q'), int32(-1)).closed()).toEqual(['08P01']);
  await bystander.query(`insert into docs (id) values ('bystander')`);
  const sessions = `select from pg_stat_activity where usename = '${portRole}'`;
  await eventually(
    'only the bystander is left',
    async () => (await cluster.asSuper(0, sessions)).length === 1,
  );
  expect(other.log.filter((line) => /"level":(50|"error")/.test(line))).toEqual([]);
});
