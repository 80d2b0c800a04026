import { expect, test } from '@jest/globals';
import { requesterOf, largeShare, ownerOf, Shares, type Requester } from './shares.ts';

const key = (name: string, tenant: string | null = null): Requester => ({ principal: `key:${name}`, tenant });

/** Takes places until one is refused. */
function fill(shares: Shares, max: number, callerAt: (at: number) => Requester): number {
  let taken = 0;
  for (; shares.admits(callerAt(taken), max); taken += 1) shares.take(callerAt(taken));
  return taken;
}

test('each caller takes half of what the others have left', () => {
  const shares = new Shares();
  expect(['a', 'b', 'c', 'd', 'e', 'f'].map((name) => fill(shares, 16, () => key(name)))).toEqual([
    8, 4, 2, 1, 1, 0,
  ]);
});

test('neither more keys nor more tenants get a caller all places', () => {
  expect(fill(new Shares(), 16, (at) => key(`${at}`, 'acme'))).toBe(8);
  expect(fill(new Shares(), 16, (at) => key('app', `${at}`))).toBe(12);
  expect(fill(new Shares(largeShare), 8, (at) => key('app', `${at}`))).toBe(7);
  expect(fill(new Shares(largeShare), 2, () => key('app'))).toBe(1);
});

test('callers that cannot be told apart may take all places', () => {
  expect(fill(new Shares(), 16, () => ({ principal: 'anonymous', tenant: null }))).toBe(16);
});

test('the caller with the fewest places is next', () => {
  const shares = new Shares();
  for (const name of ['a', 'a', 'b']) shares.take(key(name));
  expect(shares.next(['a', 'b'], key, 16)).toBe('b');
});

test('an owner tells its principal', () => {
  expect(requesterOf(ownerOf('jwt:a/b', 'acme'), 'acme')).toEqual({ principal: 'jwt:a/b', tenant: 'acme' });
});
