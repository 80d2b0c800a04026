import { expect, test } from '@jest/globals';
import { newNode } from '../../topology/node-commands.ts';
import type { MemberStatus } from '../../topology/member-status.ts';
import { noTopology } from '../../topology/topology.ts';
import type { NodeDetails, NodeFacts } from '../status/report.ts';
import { controlFindings, needsWitnesses } from './control-problems.ts';
import type { Evidence, ExaminedNode } from './evidence.ts';
import { oncePerCause } from './findings.ts';
import { writerFindings } from './writer-problems.ts';

const nowMs = 1_000_000_000;
const limits = {
  failureTimeoutMs: 5000,
  electionTimeoutMs: 1500,
  transactionInDoubtMaxMs: 30_000,
  lostWritesMax: 10,
  consistencyLevel: 'quorum' as const,
  lagReadyMaxMs: 1000,
  clockDriftMaxMs: 500,
  walBudgetBytes: 0,
};
const ago = (ms: number): string => new Date(nowMs - ms).toISOString();
const hourMs = 3_600_000;

const nodeOf = (number: number) =>
  newNode({ name: `n${number}`, zone: 'z', weight: 1, url: null, role: 'voter' }, { number, spare: null });
const topology: NodeFacts['topology'] = {
  ...noTopology,
  index: 9,
  nodes: new Map([1, 2, 3].map((member) => [String(member), nodeOf(member)])),
};

const control = (member: number, facts: Partial<MemberStatus> = {}): MemberStatus => ({
  name: `n${member}`,
  member,
  index: 9,
  reconciled: 9,
  applied: 9,
  isRunning: true,
  leader: 1,
  since: ago(hourMs),
  voters: [1, 2, 3],
  nowMs,
  cluster: 'c',
  term: 1,
  learners: [],
  unwritable: null,
  restartedMs: null,
  ...facts,
});

type Given = Partial<MemberStatus> & { readonly heartbeatMs?: number; readonly undoneSinceMs?: number };

const evidenceOf = (...all: Given[]): Evidence => ({
  limits,
  edges: [],
  nodes: all.map(({ heartbeatMs = nowMs, undoneSinceMs, ...facts }, at): ExaminedNode => ({
    name: `n${at + 1}`,
    number: at + 1,
    zone: 'z',
    problem: null,
    clockOffsetMs: null,
    undoneSinceMs,
    facts: { nowMs, heartbeatMs, joining: false, unwritable: null, topology } as NodeFacts,
    member: control(at + 1, facts),
    details: { behind: [] } as unknown as NodeDetails,
  })),
});
const codes = (evidence: Evidence): string[] => controlFindings(evidence, []).map(({ code }) => code);
const ofThree = (facts: Given): string[] => codes(evidenceOf(facts, facts, facts));

test('an election is a problem only when it lasts', () => {
  expect(ofThree({ leader: null, since: ago(4000) })).toEqual([]);
  expect(ofThree({ leader: null, since: ago(6000) })).toEqual(['no_leader']);
});

test('replicators that have just started are no problem, however long ago the servers started and decided', () => {
  const behind = { restartedMs: nowMs - hourMs, undoneSinceMs: nowMs - hourMs };
  expect(ofThree({ ...behind, leader: null, since: ago(100) })).toEqual([]);
  expect(ofThree({ ...behind, isRunning: false })).toEqual([]);
  expect(new Set(ofThree(behind))).toEqual(new Set(['member_waiting', 'topology_behind']));
});

test('the leader that frozen replicators have last reported does not count', () => {
  const frozen = { heartbeatMs: nowMs - 60_000 };
  expect(controlFindings(evidenceOf(frozen, frozen, frozen), [])).toMatchObject([
    { code: 'no_leader', cause: 'no_replicator', sinceMs: frozen.heartbeatMs },
  ]);
});

test('a leader counts if it agrees, or cannot be asked', () => {
  expect(codes(evidenceOf({ leader: null }, {}, {}))).toEqual(['no_leader']);
  expect(codes(evidenceOf({ leader: 3 }, { leader: 3 }))).toEqual([]);
});

test('a witness is asked only if the majority depends on it, and then it counts', () => {
  expect(needsWitnesses(evidenceOf({}, {}))).toBe(false);
  expect(needsWitnesses(evidenceOf({}))).toBe(true);
  expect(codes({ ...evidenceOf({}), witnesses: [control(3)] })).toEqual([]);
  expect(codes({ ...evidenceOf({}), witnesses: [] })).toEqual(['too_few_voters']);
});

test('without a majority, health does not promise that writes at quorum go on', () => {
  expect(controlFindings({ ...evidenceOf({}), witnesses: [] }, [])).toMatchObject([
    { what: expect.stringContaining('requests at quorum fail unless most replicas are up') },
  ]);
});

test('a voter that cannot write is not said to lack its replicator', () => {
  const waiting = { leader: null, restartedMs: nowMs - hourMs };
  const evidence = evidenceOf({ leader: null }, waiting, { leader: null, unwritable: 'read_only' });
  const readOnly = { cause: 'read_only', why: 'n3 is read-only', next: 'let n3 write' } as const;
  expect(
    controlFindings(evidence, [{ code: 'node_read_only', node: 'n3', what: '', ...readOnly }]),
  ).toMatchObject([{ code: 'member_waiting', cause: 'read_only', next: readOnly.next }]);
});

test('shards that get no writer while nothing can be decided are an effect of that', () => {
  const waiting = { leader: null, restartedMs: nowMs - hourMs };
  const evidence = evidenceOf({ leader: null }, waiting, { leader: null, isRunning: false });
  const leased = [{ collection: 'docs', index: 9, shards: 1, leases: [], open: [], nowMs }];
  const nodes = evidence.nodes.map((node) => ({ ...node, details: { ...node.details!, leased } }));
  const ofControl = controlFindings(evidence, []);
  expect(oncePerCause([...ofControl, ...writerFindings({ ...evidence, nodes }, ofControl)])).toMatchObject([
    { code: 'member_waiting', what: expect.stringContaining('shards of docs take no writes') },
  ]);
});
