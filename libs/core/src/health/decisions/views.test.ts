import { expect, test } from '@jest/globals';
import { newNode } from '../../topology/node-commands.ts';
import { noTopology, type TopologyNode } from '../../topology/topology.ts';
import { leaderView, unstableReasons, type ControlState, type MemberReport } from './views.ts';

const since = '2026-01-31T12:00:00.000Z';

/**
 * Three voters with n1 as the leader. `reports` and `nodes` override the defaults, by member number. A null report
 * means that the member does not answer.
 */
function state(
  reports: Record<number, Partial<MemberReport> | null> = {},
  nodes: Record<number, Partial<TopologyNode>> = {},
): ControlState {
  const members = [1, 2, 3];
  const nodeOf = (number: number): TopologyNode => ({
    ...newNode(
      { name: `n${number}`, zone: 'z', weight: 1, url: null, role: 'voter' },
      { number, spare: null },
    ),
    votes: true,
    ...nodes[number],
  });
  const usual = { index: 9, reconciled: 9, applied: 9, isRunning: true, term: 2, leader: 1, since, jobs: [] };
  return {
    topology: {
      ...noTopology,
      index: 9,
      nodes: new Map(members.map((member) => [String(member), nodeOf(member)])),
    },
    reports: members.flatMap((member) =>
      reports[member] === null ? [] : { ...usual, member, voters: members, ...reports[member] },
    ),
  };
}

const stopped = { isRunning: false };

test.each([
  ['all agree', {}, 'n1'],
  ['its member has stopped, and the others have not noticed', { 1: stopped }, null],
  ['no member runs', { 1: stopped, 2: stopped, 3: stopped }, null],
  ['it is frozen, and has a successor', { 2: { term: 3, leader: 2 }, 3: { term: 3, leader: 2 } }, 'n2'],
  ['an election has begun', { 2: { term: 3, leader: null } }, null],
  ['it cannot be asked, and a majority names it', { 1: null }, 'n1'],
  ['it cannot be asked, and only one names it', { 1: null, 2: null }, null],
])('the leader, if %s', (_name, reports, leader) => {
  expect(leaderView(state(reports))).toMatchObject({ leader, since: leader === null ? null : since });
});

test.each([
  ['nothing is under way', state(), []],
  ['a node is down', state({ 3: null }), []],
  ['nobody leads', state({ 1: { leader: null } }), ['the cluster has no leader']],
  ['a node joins', state({}, { 3: { joining: 'copying' } }), ['node n3 is joining']],
  ['a node leaves', state({}, { 3: { change: 'leaving' } }), ['node n3 is being removed']],
  ['a learner votes', state({}, { 3: { role: 'learner' } }), ['node n3 still votes']],
  ['a voter is missing', state({ 1: { applied: 10, voters: [1, 2] } }), ['node n3 does not vote yet']],
  ['leases do not count a voter yet', state({}, { 3: { votes: false } }), ['node n3 does not vote yet']],
  ['a node is behind', state({ 2: { reconciled: 8 } }), ['node n2 has not reconciled decision 9 yet']],
  ['a witness reconciles nothing', state({ 3: { reconciled: 0 } }, { 3: { role: 'witness' } }), []],
  ['a job waits', state({ 2: { jobs: [{ id: 'j', kind: 'move' }] } }), ['job j (move) is not finished']],
])('why the cluster is not stable, if %s', (_name, now, reasons) => {
  expect(unstableReasons(now)).toEqual(reasons);
});
