import { expect, test } from '@jest/globals';
import { parseRights } from '#core/platform/access/rights.ts';
import { actions } from '#core/platform/errors/actions.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { Identity } from './identity.ts';
import { TopologyGate } from './topology-gate.ts';

const as = (grants: string): Identity => ({ principal: 'key:x', rights: parseRights(grants) });
const gate = new TopologyGate(
  () => ['n1', 'n-2'],
  () => ['docs_v2', 'vector'],
);
const blind = as('vectors:read;cluster:read');

test('fields that name nodes are left out, wherever answers have them, and texts name none', () => {
  const answer = {
    results: [
      {
        id: 'n1',
        coordinator: 'n1',
        acks: ['n1'],
        version: { text: '1.7', origin: 'n1', clock: { 1: '7' } },
      },
      { id: 'b', error: { code: 'timeout', detail: 'node n-2 did not answer' } },
    ],
    problems: ['n1 to n-2: paused', 'node n10 is none'],
    created: ['n1'],
    unreachable: ['n-2'],
  };
  expect(gate.show(answer, blind)).toEqual({
    results: [
      { id: 'n1', version: { text: '1.7', clock: { 1: '7' } } },
      { id: 'b', error: { code: 'timeout', detail: 'node (hidden) did not answer' } },
    ],
    problems: ['(hidden) to (hidden): paused', 'node n10 is none'],
  });
  expect(gate.show(answer, as('topology:read'))).toBe(answer);
});

test('actions that name a node are left out, and a harmless one remains', () => {
  const naming = [actions.replay('n1.7'), actions.prefer('docs', 'n-2'), actions.declareLost('n1')];
  const shown = (...more: object[]) => gate.show({ problems: [{ actions: [...naming, ...more] }] }, blind);
  expect(shown(actions.lag())).toEqual({ problems: [{ actions: [actions.lag()] }] });
  expect(shown(actions.resume())).toEqual({ problems: [{ actions: [actions.status(), actions.resume()] }] });
});

test('a problem of the cluster keeps its code and cause, and names no node', () => {
  const kept = { code: 'edge_lagging', cause: 'lock' };
  const texts = (node: string) => ({ what: `to ${node}: lags`, why: `on ${node}`, next: `look at ${node}` });
  expect(gate.show({ problems: [{ ...kept, node: 'n1', origin: 'n-2', ...texts('n1') }] }, blind)).toEqual({
    problems: [{ ...kept, ...texts('(hidden)') }],
  });
});

test('what is unavailable names no node', () => {
  const on = (node: string) => ({
    unavailable: [{ collections: ['docs'], what: `reads on ${node} are old` }],
  });
  expect(gate.show(on('n1'), blind)).toEqual(on('(hidden)'));
});

test('the report of attach keeps its numbers and keys, and names no node', () => {
  const report = (node: string) => ({
    nodes: [{ node, rows: 5, onlyHere: 2, wins: 1 }],
    shared: 3,
    differing: 1,
    samples: [{ key: 'n1', nodes: [node], winner: node }],
  });
  expect(gate.show({ rows: report('n-2') }, blind)).toEqual({ rows: report('(hidden)') });
});

test('what callers have stored is left as it is', () => {
  const stored = {
    id: 'a',
    metadata: { node: 'n1', detail: 'n1', results: [{ acks: ['n1'] }] },
    embedding: [1],
  };
  expect(gate.show({ ...stored, node: 'n1', created: true }, blind)).toEqual({ ...stored, created: true });
});

test('errors keep their code and lose the names', () => {
  const error = new PgquorumError('consistency_not_met', 'n1 has it, n-2 has not', {
    extra: { receipt: { id: 'a', acks: ['n1'], required: 2 } },
  });
  expect(gate.showError(error, blind)).toMatchObject({
    code: 'consistency_not_met',
    detail: '(hidden) has it, (hidden) has not',
    extra: { receipt: { id: 'a', required: 2 } },
  });
  expect(Object.keys(gate.showError(error, blind).extra['receipt'] as object)).not.toContain('acks');
  expect(gate.showError(error, as('topology:read'))).toBe(error);
});
