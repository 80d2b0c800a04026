import { expect, test } from '@jest/globals';
import type { Health, Overview } from '#client/index.ts';
import { sentence } from './sentence.ts';

function withDown(totalNodes: number, ...down: string[]): string {
  const health = { status: 'degraded', healthyNodes: totalNodes - down.length, totalNodes, problems: [] };
  const nodes = down.map((name) => ({ name, status: 'down' }));
  return sentence(health as unknown as Health, nodes as unknown as Overview['nodes']);
}

test('the sentence promises writes only while most nodes are up', () => {
  expect(withDown(3, 'n3')).toBe('n3 is down, and 2 nodes still take writes.');
  expect(withDown(3, 'n2', 'n3')).toBe(
    'n2 and n3 are down, so writes at QUORUM can fail. Writes at ONE and by SQL go on.',
  );
  expect(withDown(2, 'n2')).toContain('writes at QUORUM can fail');
});

test('the sentence promises no writes while shards are unavailable', () => {
  const unavailable = [{ fails: ['writes'], collections: ['docs'], shards: [1], what: '' }];
  const health = { status: 'degraded', healthyNodes: 2, totalNodes: 3, problems: [], unavailable };
  const nodes = [{ name: 'n3', status: 'down' }];
  expect(sentence(health as unknown as Health, nodes as unknown as Overview['nodes'])).toBe(
    'Some requests fail, and n3 is down.',
  );
});
