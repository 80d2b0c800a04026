import { expect, test } from '@jest/globals';
import { majority, NearPeers, Tickets } from './tickets.ts';

function withRounds(sets: string[][], count = 1): Tickets {
  const tickets = new Tickets('a');
  tickets.useSets(7, sets, (name) => (name === 'd' ? 'far' : 'near'));
  for (let ticket = 1; ticket <= count; ticket++)
    tickets.begin({ ticket, position: BigInt(100 * ticket), beganMs: 0 });
  return tickets;
}

test('a peer that is always behind still answers the earlier rounds', () => {
  const tickets = withRounds([['a', 'b', 'c']], 5);
  expect(tickets.advance(majority)).toBeUndefined();
  tickets.heard('b', { position: 399n, index: 7 });
  expect([tickets.advance(majority)?.ticket, tickets.advance({ level: 'all' })]).toEqual([3, undefined]);
  tickets.heard('c', { position: 200n, index: 7 });
  expect([tickets.advance(majority), tickets.advance({ level: 'all' })?.ticket]).toEqual([undefined, 2]);
});

test('copies and zones add to a level, and each need has its own answer', () => {
  const tickets = withRounds([['a', 'b', 'c', 'd']]);
  const needs = [{ level: 'one', copies: 2 }, majority, { level: 'quorum', zones: 2 }] as const;
  const answersAfter = (peer: string) => {
    tickets.heard(peer, { position: 100n, index: 7 });
    return needs.map((need) => tickets.advance(need)?.ticket);
  };
  expect(answersAfter('b')).toEqual([1, undefined, undefined]);
  expect(answersAfter('c')).toEqual([undefined, 1, undefined]);
  expect(answersAfter('d')).toEqual([undefined, undefined, 1]);
});

test('each set needs its own majority', () => {
  const tickets = withRounds([
    ['a', 'b', 'c'],
    ['a', 'c', 'd'],
  ]);
  tickets.heard('b', { position: 100n, index: 7 });
  expect(tickets.advance(majority)).toBeUndefined();
  tickets.heard('d', { position: 100n, index: 7 });
  expect(tickets.advance(majority)?.ticket).toBe(1);
});

test('a peer with a newer topology does not count, because it may have skipped the changes', () => {
  const tickets = withRounds([['a', 'b', 'c']]);
  tickets.heard('b', { position: 100n, index: 8 });
  expect(tickets.advance(majority)).toBeUndefined();
});

test('this node does not count for a shard that it has given away', () => {
  const tickets = withRounds([['b', 'c', 'd']]);
  tickets.heard('b', { position: 100n, index: 7 });
  expect(tickets.advance(majority)).toBeUndefined();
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
