import { expect, test } from '@jest/globals';
import fc from 'fast-check';
import { sealAddress } from '../control/seal-address.ts';
import { openAddress } from './sealed-address.ts';

const at = (name: string, password: string) => ({
  url: `postgres://pgquorum:${encodeURIComponent(password)}@${name}:5432/db?sslmode=require`,
});

test('each password of the other nodes opens an address, and no other one does', () => {
  const { url } = at('n4', 'secret of n4');
  const sealed = sealAddress(url, [at('n1', 'one'), at('n2', 'two'), at('n3', 'two')]);
  expect(sealed).toMatch(/^postgres:\/\/pgquorum:sealed-[^@]+@n4:5432\/db\?sslmode=require$/);
  expect(sealed).not.toContain('secret');
  expect(openAddress(sealed, [at('n1', 'one')])).toBe(url);
  expect(openAddress(sealed, [at('n5', 'other'), at('n3', 'two')])).toBe(url);
  expect(openAddress(sealed, [at('n1', 'changed')])).toBe(sealed);
});

test('any password comes back as it was', () => {
  fc.assert(
    fc.property(fc.string({ unit: 'grapheme', minLength: 1 }), (password) => {
      const opened = openAddress(sealAddress(at('n4', password).url, [at('n1', 'one')]), [at('n1', 'one')]);
      expect(decodeURIComponent(new URL(opened).password)).toBe(password);
    }),
    { numRuns: 10 },
  );
});

test('a password in the query is sealed too', () => {
  const url = 'postgres:///db?host=/tmp&password=secret';
  const sealed = sealAddress(url, [at('n1', 'one')]);
  expect(sealed).not.toContain('secret');
  expect(new URL(openAddress(sealed, [at('n1', 'one')])).searchParams.get('password')).toBe('secret');
});

test('an address without a password stays as it is, and so does one that nothing can seal', () => {
  expect(sealAddress('postgres://pgquorum@n4/db', [at('n1', 'one')])).toBe('postgres://pgquorum@n4/db');
  expect(sealAddress(at('n4', 'secret').url, [{ url: 'postgres://pgquorum@n1/db' }])).toBe(
    at('n4', 'secret').url,
  );
});
