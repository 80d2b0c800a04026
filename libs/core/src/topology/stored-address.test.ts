import { expect, test } from '@jest/globals';
import { passwordOf } from '../platform/config/url-password.ts';
import { openAddress, storedAddress } from './stored-address.ts';

const listed = [{ url: 'postgres://other:its@n0/db' }, { url: 'postgres://me:a%40b%3Ac@n1/db' }];

test.each([
  ['postgres://me:secret@a:1,b:2/db?sslmode=require', 'postgres://me@a:1,b:2/db?sslmode=require'],
  ['postgres://me:se@cr:et@n4/db', 'postgres://me@n4/db'],
  ['postgres://me:secret@/db?host=/run&pass%77ord=secret', 'postgres://me@/db?host=/run'],
  ['postgres://n4/db?user=me&password=secret', 'postgres://n4/db?user=me'],
])('%s is stored without its password', (url, bare) => {
  expect(storedAddress(url, false)).toBe(bare);
  expect(openAddress(bare, listed)).toBe(bare);
  const stored = storedAddress(url, true);
  expect(stored).not.toMatch(/se@?cr/);
  expect(passwordOf(openAddress(stored, listed))).toBe('a@b:c');
  expect(openAddress(stored, [listed[0]!])).toBe(bare);
});

test('the passphrase of a key is not stored, and comes from a listed node with the same key', () => {
  const stored = storedAddress('postgres://me@n4/db?sslpassword=secret&sslkey=/k', true);
  expect(stored).toBe('postgres://me@n4/db?sslkey=/k');
  const keys = ['sslkey=/other&sslpassword=no', 'sslkey=/k&sslpassword=yes'];
  const nodes = keys.map((parameters) => ({ url: `postgres://me@n1/db?${parameters}` }));
  expect(openAddress(stored, nodes)).toBe(`${stored}&sslpassword=yes`);
});
