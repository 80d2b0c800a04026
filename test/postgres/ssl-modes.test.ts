/** `sslmode` means what it means in libpq. The test servers are built without TLS, so a proxy speaks it for them. */
import { once } from 'node:events';
import { copyFileSync, mkdtempSync, readFileSync, rmSync } from 'node:fs';
import net from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createServer as createTlsServer } from 'node:tls';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { frame, requestCodes } from '#core/writer/sql-port/frames.ts';
import { createPool, withConnection } from '#core/postgres/connect.pg.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { Authority } from '../security/authority.ts';

const application = 'pgquorum test';
const stack = new AsyncDisposableStack();
const folder = stack.adopt(mkdtempSync(join(tmpdir(), 'pgquorum-tls-')), (it) =>
  rmSync(it, { recursive: true }),
);
const authority = new Authority(folder, 'ours');
const stranger = new Authority(folder, 'stranger');
/** It is valid for 127.0.0.1, and not for 127.1, which is the same address. */
const certificate = authority.issue('server');
let target: URL;

beforeAll(async () => {
  target = new URL(stack.use(await freshNodes({ count: 1 })).nodes[0]!.url);
});
afterAll(() => stack.disposeAsync());

/** `host`, `hostssl` and `hostnossl` admit what they admit in pg_hba.conf. `clientcert` asks for a certificate. */
type Kind = 'no TLS' | 'host' | 'hostssl' | 'hostnossl' | 'clientcert';

async function startFront(kind: Kind) {
  const admitted: string[] = [];
  const serve = (client: net.Socket, how: 'plain' | 'TLS'): void => {
    client.on('error', () => undefined); // the client may close first
    if (kind === (how === 'TLS' ? 'hostnossl' : 'hostssl'))
      return void client.resume().end(frame('E', 'SFATAL', 'C28000', `Mno entry for ${how}`, ''));
    admitted.push(how);
    const server = net.connect(Number(target.port), target.hostname).on('error', () => client.destroy());
    client.pipe(server).pipe(client);
    client.on('close', () => server.destroy());
  };
  const options = {
    cert: readFileSync(certificate.cert),
    key: readFileSync(certificate.key),
    ...(kind === 'clientcert' && { ca: readFileSync(authority.cert), requestCert: true }),
  };
  const secure = createTlsServer(options, (client) => serve(client, 'TLS'));
  const front = net.createServer((client) => {
    client.on('error', () => undefined); // the client may close first
    client.once('data', (first: Buffer) => {
      client.pause();
      const asks = first.readInt32BE(4) === requestCodes.tls;
      // The first byte of a handshake.
      const isDirect = first[0] === 0x16;
      if (asks) client.write(kind === 'no TLS' ? 'N' : 'S');
      else client.unshift(first);
      if (isDirect || (asks && kind !== 'no TLS')) secure.emit('connection', client);
      else serve(client, 'plain');
    });
  });
  await once(front.listen(0, '127.0.0.1'), 'listening');
  const { port } = front.address() as net.AddressInfo;
  return {
    admitted,
    urlWith: (search: string) => Object.assign(new URL(target), { hostname: '127.0.0.1', port, search }).href,
    [Symbol.dispose]: () => void front.close(),
  };
}

test.each<[Kind, string, RegExp]>([
  ['host', 'sslmode=disable', /^plain$/],
  ['hostssl', 'sslmode=disable', /no entry for plain/],
  ['host', '', /^plain$/],
  ['hostssl', '', /^TLS$/],
  ['host', 'sslmode=allow', /^plain$/],
  ['hostssl', 'sslmode=allow', /^TLS$/],
  ['hostssl', 'sslmode=allow&database=none&user=nobody', /nobody/],
  ['host', 'sslmode=prefer', /^TLS$/],
  ['no TLS', 'sslmode=prefer', /^plain$/],
  ['hostnossl', 'sslmode=prefer', /^plain$/],
  ['host', 'sslmode=prefer&sslrootcert=STRANGER', /^plain$/],
  ['hostssl', 'sslmode=prefer&sslrootcert=STRANGER', /handshake has failed/],
  ['host', 'sslmode=require', /^TLS$/],
  ['host', 'sslmode=require&sslnegotiation=direct', /^TLS$/],
  ['no TLS', 'sslmode=require', /does not offer TLS/],
  ['hostnossl', 'sslmode=require', /no entry for TLS/],
  ['host', 'sslmode=require&sslrootcert=STRANGER', /handshake has failed/],
  ['host', 'sslmode=require&sslrootcert=OURS&host=127.1', /^TLS$/],
  ['host', 'sslmode=require&sslrootcert=/none', /sslrootcert cannot be read/],
  ['host', 'sslmode=verify-ca', /needs sslrootcert/],
  ['host', 'sslmode=verify-ca&sslrootcert=STRANGER', /handshake has failed/],
  ['host', 'sslmode=verify-ca&sslrootcert=OURS&host=127.1', /^TLS$/],
  ['host', 'sslmode=verify-full&sslrootcert=OURS', /^TLS$/],
  ['host', 'sslmode=verify-full&sslrootcert=OURS&host=127.1', /ALTNAME_INVALID/],
  ['host', 'sslmode=verify-full', /handshake has failed/],
  ['host', 'sslrootcert=system', /handshake has failed/],
])('server: %s, URL: ?%s, outcome: %s', async (kind, search, expected) => {
  using front = await startFront(kind);
  const url = front.urlWith(search.replace('OURS', authority.cert).replace('STRANGER', stranger.cert));
  const outcome = await withConnection({ url }, { application }, (client) => client.query('select')).then(
    () => front.admitted.join(),
    (cause: Error) => cause.message,
  );
  expect(outcome).toMatch(expected);
});

test('a pool reads the files anew for each connection', async () => {
  using front = await startFront('clientcert');
  const files = Object.fromEntries(
    ['sslrootcert', 'sslcert', 'sslkey'].map((name) => [name, join(folder, name)]),
  );
  const install = (root: Authority, issuer: Authority): void => {
    const { cert, key } = issuer.issue('client');
    copyFileSync(root.cert, files['sslrootcert']!);
    copyFileSync(cert, files['sslcert']!);
    copyFileSync(key, files['sslkey']!);
  };
  install(stranger, authority);
  const url = front.urlWith(new URLSearchParams({ sslmode: 'verify-full', ...files }).toString());
  await using stack = new AsyncDisposableStack();
  const pool = stack.adopt(createPool({ url }, { application, max: 1 }), (it) => it.end());
  await expect(pool.query('select')).rejects.toThrow(/handshake has failed/);
  install(authority, stranger);
  await expect(pool.query('select')).rejects.toThrow();
  install(authority, authority);
  await pool.query('select');
  expect(front.admitted).toEqual(['TLS']);
});
