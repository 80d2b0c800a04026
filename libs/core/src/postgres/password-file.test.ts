import { expect, test } from '@jest/globals';
import { passwordsIn } from './password-file.ts';

const login = { host: 'db', port: 5432, database: 'shop', role: 'me' };

test('the first line that matches counts, and so do its repetitions with another password', () => {
  const lines = ['#db:*:*:*:no', 'db:5433:*:*:no', 'db:*:*:me:old', 'broken', '*:*:*:*:no', 'db:*:*:me:new'];
  expect(passwordsIn(lines.join('\r\n'), login)).toEqual(['old', 'new']);
});

test('colons and backslashes are escaped, and localhost also means a Unix socket', () => {
  expect(passwordsIn(String.raw`\:\:1:*:*:*:a\:b\\c`, { ...login, host: '::1' })).toEqual([
    String.raw`a:b\c`,
  ]);
  expect(passwordsIn(String.raw`\*:*:*:*:a`, login)).toEqual([]);
  expect(passwordsIn('localhost:*:*:*:a', { ...login, host: '/run' })).toEqual(['a']);
});
