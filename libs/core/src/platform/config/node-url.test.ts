import { expect, test } from '@jest/globals';
import { editNodeUrl, hostsOf, nodeUrlMistake, tlsSettingsOf } from './node-url.ts';

test.each([
  ['postgres://me:p@ss@a/db', 'a:5432'],
  ['postgres://me@a:1,b,[::1]:3/db?user=x@y', 'a:1 b:5432 ::1:3'],
  ['postgres://a:1/db?host=b,c&port=2', 'b:2 c:2'],
  ['postgres://me@/db?host=/run/pg,c&port=2,3', '/run/pg:2 c:3'],
  ['postgres://%2Frun%2Fpg/db', '/run/pg:5432'],
  ['postgres:///db', 'from-env:5432'],
])('%s has the hosts %s', (url, expected) => {
  expect(nodeUrlMistake(url)).toBeNull();
  const hosts = hostsOf(url, { PGHOST: 'from-env' });
  expect(hosts.map(({ host, port }) => `${host}:${port}`).join(' ')).toBe(expected);
});

test.each([
  ['postgres://me:se/cret@a/db', /not a valid URL/],
  ['postgres://a:1,b:65536/db', /not a valid URL/],
  ['postgres://a%/db', /not a valid URL/],
  ['postgres:///db?host=a,b,c&port=1,2', /3 hosts and 2 ports/],
  ['postgres://a/db?sslmode=verify_full', /unknown sslmode/],
  ['postgres://a/db?ssl=1', /use sslmode/],
  ['postgres://a/db?sslmode=require&sslrootcert=system', /needs sslmode=verify-full/],
  ['postgres://a/db?sslmode=prefer&sslnegotiation=direct', /needs sslmode=require/],
])('%s is refused', (url, message) => expect(nodeUrlMistake(url)).toMatch(message));

test.each([
  ['postgres://a/db', {}, 'prefer'],
  ['postgres://127.0.0.1,a/db', {}, 'prefer'],
  ['postgres://127.0.0.1,localhost/db', {}, 'allow'],
  ['postgres://localhost/db?sslcert=a.crt', {}, 'prefer'],
  ['postgres://localhost/db', { PGSSLMODE: 'verify-ca' }, 'verify-ca'],
  ['postgres://a/db?sslmode=disable', { PGSSLMODE: 'require' }, 'disable'],
  ['postgres://a/db?ssl=true', {}, 'require'],
  ['postgres://a/db', { PGSSLROOTCERT: 'system' }, 'verify-full'],
])('%s with %j has sslmode=%s', (url, env, mode) => expect(tlsSettingsOf(url, env).mode).toBe(mode));

test('an edit keeps the list of hosts', () => {
  const edited = editNodeUrl('postgres://me@a:1,b:2/db?sslmode=require', (url) => (url.password = 'p@ss'));
  expect(edited).toBe('postgres://me:p%40ss@a:1,b:2/db?sslmode=require');
});
