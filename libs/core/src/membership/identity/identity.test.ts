import { describe, expect, test } from '@jest/globals';
import { judge, type LocalIdentity, type Memory } from './identity.ts';

const local = (other: Partial<LocalIdentity> = {}): LocalIdentity => ({
  number: 1,
  confirmed: false,
  timeline: '00000001',
  timelineNow: '00000001',
  sinceLsn: 1000n,
  nonces: new Set(['t1', 't2']),
  oldestNonceLsn: 800n,
  ...other,
});
const memory = (other: Partial<Memory> = {}): Memory => ({
  peer: 'n2',
  remembered: sent('t2', 60_000),
  readLsn: 1000n,
  retired: false,
  isGuardian: true,
  ...other,
});
const sent = (nonce: string, agoMs: number, lsn = 900n, number = 1) => ({ number, nonce, lsn, agoMs });
const kindOf = (of: LocalIdentity, memories: readonly Memory[]): string =>
  judge(of, memories, { guardians: 2, aliveMs: 5000 }).kind;

describe('a database that was started', () => {
  test('is the same when it has every remembered nonce and all of the WAL that was read', () => {
    expect(kindOf(local(), [memory(), memory({ peer: 'n3', remembered: null, readLsn: null })])).toBe('same');
  });

  test('was restored when it lacks a nonce that any of the others remembers', () => {
    expect(kindOf(local(), [memory(), memory({ remembered: sent('t9', 60_000) })])).toBe('changed');
  });

  test('was restored when it lacks a later nonce, however old a clock makes that nonce look', () => {
    expect(kindOf(local(), [memory(), memory({ remembered: sent('t9', 3_600_000) })])).toBe('changed');
  });

  test('is the same when who remembers a nonce that it has forgotten has gone back', () => {
    expect(kindOf(local(), [memory({ remembered: sent('t0', 200_000, 700n) }), memory()])).toBe('same');
    expect(
      kindOf(local({ confirmed: true }), [memory({ remembered: sent('t0', 200_000, 700n) }), memory()]),
    ).toBe('same');
    expect(kindOf(local(), [memory({ remembered: sent('t9', 200_000, 1001n) })])).toBe('changed');
    expect(kindOf(local({ oldestNonceLsn: null }), [memory({ remembered: sent('t9', 200_000) })])).toBe(
      'changed',
    );
  });

  test('was restored if others have read more than it had at its first write, even if it has overtaken them', () => {
    expect(kindOf(local(), [memory({ readLsn: 1001n })])).toBe('changed');
    expect(kindOf(local(), [memory({ remembered: sent('t2', 60_000, 1001n) })])).toBe('changed');
  });

  test('is not judged by what others remember of the number that it had before', () => {
    expect(kindOf(local(), [memory({ remembered: sent('t9', 60_000, 5000n, 4) }), memory()])).toBe('same');
  });

  test('was promoted when its timeline is another one', () => {
    expect(kindOf(local({ timelineNow: '00000002' }), [memory()])).toBe('changed');
  });

  test('is a copy of what others have replaced when its number is retired there', () => {
    expect(kindOf(local(), [memory({ retired: true })])).toBe('changed');
  });

  test('is confirmed only by a node that gets its nonces and has one, or by all that get them', () => {
    expect(kindOf(local(), [memory({ isGuardian: false })])).toBe('unknown');
    expect(kindOf(local(), [memory({ remembered: null })])).toBe('unknown');
    const stale = memory({ remembered: sent('deleted', 90_000), readLsn: null });
    expect(kindOf({ ...local(), oldestNonceLsn: 950n }, [stale])).toBe('unknown');
    expect(kindOf(local(), [memory({ remembered: null }), memory({ remembered: null })])).toBe('same');
    expect(kindOf(local(), [memory({ isGuardian: false, remembered: sent('lost', 60_000, 5000n) })])).toBe(
      'changed',
    );
  });

  test('waits while nobody answers, unless there is nobody', () => {
    expect(kindOf(local(), [])).toBe('unknown');
    expect(judge(local(), [], { guardians: 0, aliveMs: 5000 }).kind).toBe('same');
  });

  test('does not take the place of one that is alive under its name', () => {
    expect(kindOf(local(), [memory({ remembered: sent('t9', 100) })])).toBe('other-alive');
  });
});

describe('a database that is confirmed', () => {
  test('stays so while others read on', () => {
    expect(kindOf(local({ confirmed: true }), [memory({ readLsn: 5000n })])).toBe('same');
  });

  test('notices a clone that has sent nonces since, whether it is alive or gone', () => {
    expect(kindOf(local({ confirmed: true }), [memory({ remembered: sent('t9', 100) })])).toBe('other-alive');
    expect(kindOf(local({ confirmed: true }), [memory({ remembered: sent('t9', 60_000) })])).toBe('changed');
  });
});
