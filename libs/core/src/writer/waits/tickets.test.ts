import { expect, test } from '@jest/globals';
import { NearPeers, Tickets } from './tickets.ts';

function withRounds(sets: string[][], count = 1): Tickets {
  const tickets = new Tickets('a');
  tickets.useSets(7, sets);
  for (let ticket = 1; ticket <= count; ticket++)
    tickets.begin({ ticket, position: BigInt(100 * ticket), beganMs: 0 });
  return tickets;
}

test('a peer that is always behind still answers the earlier rounds', () => {
  const tickets = withRounds([['a', 'b', 'c']], 5);
  expect(tickets.advance('quorum')).toBeUndefined();
  tickets.heard('b', { position: 399n, index: 7 });
  expect([tickets.advance('quorum')?.ticket, tickets.advance('all')]).toEqual([3, undefined]);
  tickets.heard('c', { position: 200n, index: 7 });
  expect([tickets.advance('quorum'), tickets.advance('all')?.ticket]).toEqual([undefined, 2]);
});

test('each set needs its own majority', () => {
  const tickets = withRounds([
    ['a', 'b', 'c'],
    ['a', 'c', 'd'],
  ]);
  tickets.heard('b', { position: 100n, index: 7 });
  expect(tickets.advance('quorum')).toBeUndefined();
  tickets.heard('d', { position: 100n, index: 7 });
  expect(tickets.advance('quorum')?.ticket).toBe(1);
});

test('a peer with a newer topology does not count, because it may have skipped the changes', () => {
  const tickets = withRounds([['a', 'b', 'c']]);
  tickets.heard('b', { position: 100n, index: 8 });
  expect(tickets.advance('quorum')).toBeUndefined();
});

test('this node does not count for a shard that it has given away', () => {
  const tickets = withRounds([['b', 'c', 'd']]);
  tickets.heard('b', { position: 100n, index: 7 });
  expect(tickets.advance('quorum')).toBeUndefined();
});

test('only a near majority is asked, until it keeps a caller waiting or its time is over', () => {
  const near = new NearPeers();
  near.noteAnswer(['b'], 0, 70);
  expect(near.peers).toBeUndefined();
  near.noteAnswer(['b'], 100, 105);
  near.noteAnswer(['b', 'c'], 110, 115);
  expect([near.check(260, 200), near.peers]).toEqual([40, ['b']]);
  expect([near.check(300, 200), near.peers]).toEqual([0, undefined]);
  near.noteAnswer(['c'], 300, 305);
  expect([near.check(20_000, 20_000), near.peers]).toEqual([0, undefined]);
});

test('the farther the peers are, the less often a round begins', () => {
  const near = new NearPeers();
  const overlapsMs = [70, 210, 5000].map((tookMs) => {
    near.noteAnswer(['b'], 0, tookMs);
    return near.overlapMs;
  });
  expect(overlapsMs).toEqual([12, 15, 20]);
});
