/** Health reports certificates that expire soon. The test servers are built without TLS, so a proxy speaks it. */
import { X509Certificate } from 'node:crypto';
import { readFileSync, writeFileSync } from 'node:fs';
import { expect, test } from '@jest/globals';
import { certificatesInFiles } from '#core/health/certificates.pg.ts';
import { expiriesOf } from '#core/health/problems/certificate-problems.ts';
import { secretsOf } from '#core/platform/secrets/secrets.ts';
import { temporaryFolder } from '../features/backup/target-contract.ts';
import { startCluster } from '../harness/cluster.ts';
import { Authority } from '../security/authority.ts';
import { tlsBefore } from '../security/tls-front.ts';
import { settingsFor } from '../support/gateway-fixture.ts';
import { metricIn } from '../support/metric-lines.ts';
import { followAdvice, healthOf } from './health-fixture.ts';

const dayMs = 86_400_000;
const endOf = (file: string): number => Date.parse(new X509Certificate(readFileSync(file)).validTo);

test('the certificates of a connection to a node are a problem until they are renewed', async () => {
  await using cluster = await startCluster({ count: 1, started: 'nodes' });
  const authority = new Authority(cluster.folder, 'ca');
  const server = authority.issueExpiring('server');
  const client = authority.issueExpiring('client');
  const current = () => ({ cert: readFileSync(server.cert), key: readFileSync(server.key) });
  const { port } = cluster.outlasting(await tlsBefore(cluster.nodes[0]!.url, current));
  const search = `sslmode=verify-full&sslrootcert=${authority.cert}&sslcert=${client.cert}&sslkey=${client.key}`;
  const url = Object.assign(new URL(cluster.nodes[0]!.url), { hostname: '127.0.0.1', port, search }).href;
  const env = { PGQUORUM_NODES: JSON.stringify([{ name: 'n1', zone: 'z1', url }]) };

  // A command such as `pgquorum status` asks only once, before any new login.
  await using fresh = await cluster.startGateway(env, undefined, { loginCheckMs: dayMs });
  const { problems } = await healthOf(fresh);
  expect(problems.filter(({ code }) => code === 'certificate_expires').map(({ what }) => what)).toEqual([
    `a certificate of the server of node n1 is valid only until ${new Date(endOf(server.cert)).toISOString()}`,
    `a certificate of sslcert for node n1 is valid only until ${new Date(endOf(client.cert)).toISOString()}`,
  ]);
  const metrics = (await fresh.send('GET', '/metrics')).body as string;
  const expiry = (certificate: string, soon: string) =>
    metricIn(metrics, 'pgquorum_certificate_expiry_timestamp_seconds', { certificate, node: 'n1', soon })! *
    1000;
  expect([expiry('server', 'true'), expiry('sslcert', 'true'), expiry('sslrootcert', 'false')]).toEqual(
    [server, client, authority].map(({ cert }) => endOf(cert)),
  );

  await using gateway = await cluster.startGateway(env, undefined, { loginCheckMs: 200 });
  await followAdvice(gateway, { code: 'certificate_expires', node: 'n1' }, ({ says }) => {
    says(/renew the certificate/);
    for (const name of ['server', 'client']) authority.issue(name);
  });
});

test('an authority in a file counts unless it was renewed, or has expired beside a valid one', () => {
  using folder = temporaryFolder();
  const authority = new Authority(folder.path, 'ca');
  const old = readFileSync(authority.issueExpiring('one').cert, 'utf8');
  const { cert, key } = authority.issue('gateway');
  const soonOf = (bundle: string, nowMs = Date.now()): string[] => {
    const file = `${folder.path}/bundle`;
    writeFileSync(file, bundle);
    const env = {
      PGQUORUM_TLS_CERT_FILE: cert,
      PGQUORUM_TLS_KEY_FILE: key,
      PGQUORUM_TLS_CLIENT_CA_FILE: file,
    };
    const secrets = secretsOf(
      settingsFor([{ name: 'n1', zone: 'z1', url: 'postgres://localhost/db' }], 'c', env),
    );
    secrets.tls('server');
    return expiriesOf(certificatesInFiles(secrets, nowMs), nowMs).flatMap(({ use, isSoon }) =>
      isSoon ? use : [],
    );
  };
  const issued = (name: string): string => readFileSync(authority.issue(name, 400).cert, 'utf8');
  expect(soonOf(old + issued('other'))).toEqual(['PGQUORUM_TLS_CLIENT_CA_FILE']);
  expect(soonOf(old + issued('one'))).toEqual([]);
  expect(soonOf(old + issued('other'), Date.now() + 11 * dayMs)).toEqual(['PGQUORUM_TLS_CERT_FILE']);
});

test.each([
  [90, 7, false],
  [90, 5, true],
  [1, 0.3, false],
  [3650, 31, false],
  [3650, 29, true],
  [90, -1, true],
])('of %d days, %d are left: expires soon is %s', (days, left, isSoon) => {
  const certificate = { use: 'server', serial: '1', fromMs: (left - days) * dayMs, untilMs: left * dayMs };
  expect(expiriesOf([certificate], 0)).toMatchObject([{ isSoon }]);
});
