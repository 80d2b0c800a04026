import { expect, test } from '@jest/globals';
import type { HealthProblem } from '../../../libs/client/index.ts';
import { allProblemsText, statusText, type Status } from './status-text.ts';
import { forTerminal } from '#host/cli/text.ts';

const nowMs = Date.parse('2026-01-31T12:05:00Z');
const names = ['n1', 'n2', 'n3', 'n4', 'n5', 'n6', 'n7'].map((name) => `frankfurt-${name}`);

const problem = (more: Partial<HealthProblem>): HealthProblem => ({
  code: 'edge_down',
  what: 'something is wrong',
  since: '2026-01-31T12:00:00Z',
  cause: 'other',
  why: 'unknown',
  next: 'wait',
  actions: [],
  ...more,
});

const unreachable = (node: string): HealthProblem =>
  problem({
    code: 'node_unreachable',
    node,
    what: `node ${node} cannot be reached`,
    cause: 'connection',
    why: `the server of node ${node} refuses connections`,
    next: `start it, or run pgquorum nodes remove ${node} --lost`,
    actions: [
      { label: 'Check', command: 'pgquorum doctor', destroys: false },
      { label: 'Give up', command: `pgquorum nodes remove ${node} --lost`, destroys: true },
    ],
  });

/** Makes `count` problems, each with a different cause. */
const others = (count: number, words: number): HealthProblem[] =>
  Array.from({ length: count }, (_, at) => {
    const text = `${'x'.repeat(at + 1)} ${'word '.repeat(words)}`;
    return problem({
      what: `what ${text}`,
      why: `why ${text}`,
      next: `next ${text}`,
      actions: unreachable('a').actions,
    });
  });

const statusOf = (problems: HealthProblem[]): Status => ({
  health: {
    status: 'degraded',
    healthyNodes: 4,
    totalNodes: 7,
    problems,
    archive: { backup: 'b', reachedAt: '2026-01-31T12:04:50Z', lagMs: 10_000 },
  },
  nodes: names.map((id, at) => ({ id, status: at < 3 ? 'down' : 'alive' })),
  lagMs: 1200,
});

const linesOf = (problems: HealthProblem[], width = 100): string[] =>
  forTerminal(statusText(statusOf(problems), { width, nowMs }), false).split('\n');

test('problems with one cause are shown once, with the cause and the next command', () => {
  expect(linesOf(names.slice(0, 3).map(unreachable)).slice(3)).toEqual([
    '',
    'node frankfurt-n1 cannot be reached (5 min ago)',
    '  also:  2 alike: frankfurt-n2, frankfurt-n3',
    '  why:   the server of node frankfurt-n1 refuses connections',
    '  next:  start it, or run pgquorum nodes remove frankfurt-n1 --lost',
    '  run:   pgquorum doctor',
    '',
    '3 problems. To see all in full: pgquorum status --all',
  ]);
});

test('any number of problems of any length fits a screen, and --all has every one', () => {
  for (const count of [1, 2, 3, 5, 9, 60])
    for (const words of [1, 25, 400])
      for (const width of [80, 100]) {
        const problems = others(count, words);
        const lines = linesOf([problems[0]!, ...problems], width);
        expect(lines.length).toBeLessThanOrEqual(22);
        expect(lines.filter((line) => line.length > width)).toEqual([]);
        expect(lines).toContain('  run:   pgquorum doctor');
        const hidden = Number(/(\d+) not shown/.exec(lines.at(-1)!)?.[1] ?? 0);
        expect(lines.filter((line) => line.startsWith('what x')).length + hidden).toBe(count);
        expect(allProblemsText(statusOf(problems)).match(/what x/g)).toHaveLength(count);
      }
});

test('what callers cannot do comes first, and the screen still holds the first problem', () => {
  const status = statusOf(others(3, 400));
  const unavailable = (['reads', 'writes', 'decisions', 'current_reads'] as const).map((kind) => ({
    fails: [kind],
    collections: [],
    what: `${kind} fail`,
  }));
  const lostWrites = [{ collection: 'accounts', count: 465, perMinute: 93, tolerated: false }];
  const whole = { ...status, health: { ...status.health, unavailable, lostWrites } };
  const lines = forTerminal(statusText(whole, { width: 80, nowMs }), false).split('\n');
  expect(lines.slice(1, 4)).toEqual([
    'reads fail',
    'writes fail',
    'also unavailable: decisions, current reads',
  ]);
  expect(lines).toContain('writes lost in conflicts, per minute: accounts 93');
  expect(lines).toContain('  run:   pgquorum doctor');
  expect(lines.length).toBeLessThanOrEqual(22);
  expect(allProblemsText(whole)).toContain('decisions fail\ncurrent_reads fail');
});

test('aliases and read-only collections have a line each', () => {
  const health = {
    status: 'healthy',
    healthyNodes: 1,
    totalNodes: 1,
    problems: [],
  } as unknown as Status['health'];
  const aliases = ['a', 'b', 'c', 'd'].map((name) => ({ name, collection: 'docs' }));
  const text = statusText(
    { health, nodes: [], lagMs: null, aliases, readOnly: ['old'] },
    { width: 80, nowMs },
  );
  expect(forTerminal(text, false)).toContain(
    'aliases: a -> docs, b -> docs, c -> docs, and 1 more\nread-only: old',
  );
});
