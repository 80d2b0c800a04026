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
