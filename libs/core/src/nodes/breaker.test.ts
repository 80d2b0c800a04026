import { expect, test } from '@jest/globals';
import { answersMax, Breaker, slowAnswerMs, steadyMs } from './breaker.ts';

const soon = 5;

test('a lost connection alone keeps nobody out, and is forgotten with the next answer', () => {
  const breaker = new Breaker();
  breaker.lost();
  expect([breaker.state, breaker.rejectsRequests]).toEqual(['suspect', false]);
  breaker.answered({ atMs: 1, tookMs: soon });
  expect(breaker.state).toBe('closed');
});

test('a node that does not answer is kept out until it does', () => {
  const breaker = new Breaker();
  breaker.failed(0);
  breaker.lost();
  expect([breaker.state, breaker.rejectsRequests]).toEqual(['open', true]);
  breaker.failed(1);
  breaker.answered({ atMs: 2, tookMs: soon });
  expect(breaker.state).toBe('closed');
});

test('a node that comes and goes has to answer more often each time, and once again when it was steady', () => {
  const breaker = new Breaker();
  let atMs = 0;
  const answersToClose = (): number => {
    breaker.failed(atMs);
    for (let answers = 1; ; answers += 1) {
      breaker.answered({ atMs, tookMs: soon });
      if (!breaker.rejectsRequests) return answers;
      expect(breaker.state).toBe('half-open');
    }
  };
  const times: number[] = [];
  for (let turn = 0; turn < 6; turn += 1) {
    times.push(answersToClose());
    atMs += steadyMs - 1;
  }
  expect(times).toEqual([1, 2, 4, answersMax, answersMax, answersMax]);
  atMs += 1;
  expect(answersToClose()).toBe(1);
});

test('an answer that breaks off begins the count anew', () => {
  const breaker = new Breaker();
  breaker.failed(0);
  breaker.answered({ atMs: 1, tookMs: soon });
  breaker.failed(2);
  breaker.answered({ atMs: 3, tookMs: soon });
  breaker.failed(4);
  breaker.answered({ atMs: 5, tookMs: soon });
  expect(breaker.state).toBe('half-open');
  breaker.answered({ atMs: 6, tookMs: soon });
  expect(breaker.state).toBe('closed');
});

test('one slow answer is nothing, two in a row are as good as none', () => {
  const breaker = new Breaker();
  const slow = slowAnswerMs + 1;
  breaker.answered({ atMs: 1, tookMs: slow });
  breaker.answered({ atMs: 2, tookMs: soon });
  breaker.answered({ atMs: 3, tookMs: slow });
  expect(breaker.state).toBe('closed');
  breaker.answered({ atMs: 4, tookMs: slow });
  expect(breaker.state).toBe('open');
  breaker.answered({ atMs: 5, tookMs: slow });
  expect(breaker.state).toBe('open');
  breaker.answered({ atMs: 6, tookMs: soon });
  expect(breaker.state).toBe('closed');
});
