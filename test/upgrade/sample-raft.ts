/**
 * The values from which the golden files of Raft were made. They have the types of the code. So if a type changes, they
 * have to change too, and then differ from the golden files.
 */
import type { Command } from '#core/topology/decide.ts';
import type { LeaseCommand, LeaseStep } from '#core/topology/lease-state.ts';
import type { Proposal } from '#core/topology/machine-state.ts';
import type { TransactionCommand } from '#core/topology/transaction-state.ts';
import type { CollectionDefinition, CollectionTable } from '#core/tables/definition.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { noMembers } from '#core/raft/core/membership.ts';
import type { Entry, MessageBody, Snapshot } from '#core/raft/core/message.ts';
import type { Envelope } from '#core/raft/core/recovery.ts';

const at = '2025-01-02T03:04:05.678Z';
const uuid = (number: number) => `00000000-0000-8000-8000-${String(number).padStart(12, '0')}`;

const definition: CollectionDefinition = {
  dimension: 3,
  metric: 'cosine',
  vectorType: 'vector',
  shards: 2,
  writes: 'any',
  conflicts: { strategy: 'lww' },
  index: { type: 'hnsw', m: 8, efConstruction: 16 },
};
const tableOf = (name: string): CollectionTable => ({
  collection: name,
  schema: 'public',
  table: name,
  key: [{ name: 'id', type: 'text' }],
  shards: 2,
});
const create = (name: string, replicas: string[][] = []) =>
  ({ kind: 'create-collection', name, revision: 0, table: tableOf(name), definition, replicas }) as const;
const add = (name: string, role: 'voter' | 'witness' = 'voter') =>
  ({
    kind: 'add-node',
    name,
    role,
    zone: 'eu',
    weight: 1,
    url: `postgres://${name}/db`,
    attempt: name,
  }) as const;

/** Only the last command is refused. */
const commands: readonly Command[] = [
  add('a'),
  add('b'),
  add('c'),
  add('w', 'witness'),
  { kind: 'note-vote', name: 'a', votes: true, after: 4 },
  { kind: 'cancel-join', name: 'd', attempt: 'd' },
  ...['a', 'b', 'c'].map((name) => ({ kind: 'activate-node', name }) as const),
  { kind: 'describe-node', name: 'b', zone: 'us' },
  { kind: 'begin-removal', name: 'b', lost: false, job: uuid(3) },
  { kind: 'demote-node', name: 'b', job: uuid(3) },
  { kind: 'promote-node', name: 'b', compared: ['a', 'c'] },
  { kind: 'draw-number', name: 'b', number: 20 },
  { kind: 'renumber-node', name: 'b', number: 20, former: [4] },
  { kind: 'begin-removal', name: 'c', lost: false, job: uuid(1) },
  { kind: 'cancel-removal', name: 'c', job: uuid(1) },
  { kind: 'begin-removal', name: 'c', lost: true, job: uuid(2) },
  { kind: 'remove-node', name: 'c', job: uuid(2) },
  { kind: 'forget-address', name: 'c' },
  create('docs', [['a'], ['b']]),
  {
    kind: 'change-collection',
    name: 'docs',
    revision: 1,
    definition: { ...definition, index: { type: 'none' } },
  },
  {
    kind: 'change-shard',
    collection: 'docs',
    shard: 0 as ShardNumber,
    epoch: 1,
    replicas: ['a'],
    next: ['b'],
  },
  ...(['hold-shards', 'release-shards'] as const).map((kind) => ({
    kind,
    name: 'a',
    shards: [{ collection: 'docs', shard: 1 as ShardNumber, epoch: 1 }],
  })),
  { kind: 'open-edges', edges: [{ nodes: ['a', 'b'], kind: 'full' }] },
  { kind: 'close-edges', edges: [{ nodes: ['a', 'b'], kind: 'full' }] },
  { kind: 'place-nodes', names: ['b'], from: null, to: 'asked' },
  { kind: 'change-collections', commands: [create('old'), create('other')] },
  {
    kind: 'drop-collection',
    name: 'old',
    revision: 1,
    epoch: 30,
    losers: { schema: 'public', name: 'losers' },
  },
  {
    kind: 'change-aliases',
    changes: [{ alias: 'current', collection: 'docs', from: 'current', mayHide: false }],
  },
  {
    kind: 'follow-schema',
    changes: [
      { number: 1, collections: [{ name: 'new', epoch: 0, live: { table: tableOf('new'), definition } }] },
    ],
  },
  {
    kind: 'raise-horizons',
    name: 'docs',
    epoch: 0,
    horizons: { 1: { clock: { 1: 7 }, hlc: '114688000000000000' } },
  },
  { kind: 'note-liveness', name: 'b', state: 'suspect', was: 'up' },
  { kind: 'transfer-leadership', name: 'a' },
  { kind: 'resume', names: ['a'] },
  { kind: 'set', name: 'sample', revision: 0, value: { some: ['json'] } },
  { kind: 'set', name: 'sample', revision: 0, value: null },
  { kind: 'set-all', commands: [{ kind: 'set', name: 'other', revision: 0, value: 1 }] },
];

/** The log index of the first lease command, which is also the epoch of the leases that it grants. */
const epoch = commands.length + 1;
const claim = (resource: string, holder: string, ticket: number): LeaseStep => ({
  kind: 'claim',
  resource,
  holder,
  ticket,
  ttlMs: 5000,
  waits: true,
  request: `${holder} ${ticket}`,
});
const steps = (session: string, number: number, ...all: LeaseStep[]): LeaseCommand => ({
  kind: 'lease-steps',
  at,
  session,
  number,
  steps: all,
});

const others: readonly (LeaseCommand | TransactionCommand)[] = [
  steps(
    '11',
    1,
    ...['kept', 'given', 'released', 'adopted'].map((resource, ticket) => claim(resource, 'a', ticket)),
  ),
  steps('12', 1, claim('given', 'b', 1), claim('kept', 'b', 2), {
    kind: 'adopt',
    resource: 'adopted',
    epoch,
    ticket: 3,
  }),
  steps(
    '11',
    2,
    { kind: 'transfer', resource: 'given', epoch, to: 'b' },
    { kind: 'release', resource: 'released', epoch },
  ),
  steps('12', 2, { kind: 'drop', resource: 'kept', ticket: 2 }),
  {
    kind: 'commit-transaction',
    id: uuid(4),
    basedOn: 0,
    key: { request: uuid(5), bodyHash: 'abcd' },
    parts: [{ node: 'a', origin: 1, collection: 'docs', shards: [0], states: ['AQID'] }],
    leases: [{ resource: 'kept', epoch }],
  },
  { kind: 'abort-transaction', id: uuid(6), reason: 'a reason' },
  { kind: 'settle-transactions', finished: [uuid(4)], forgotten: [uuid(6)] },
  { kind: 'end-sessions', at, sessions: [{ id: '11', opened: epoch }] },
];

const proposals: readonly (Proposal | TransactionCommand)[] = [
  ...commands.map((command, index) => ({ id: uuid(100 + index), by: 'an operator', at, command })),
  ...others,
];
const context = Buffer.from('context');

export const sampleEntries: readonly Entry[] = [
  ...proposals.map((proposal) => ({ kind: 'data', data: Buffer.from(JSON.stringify(proposal)) }) as const),
  { kind: 'membership', change: { steps: [{ kind: 'voter', node: 3 }], way: 'single', context } } as const,
  { kind: 'refused', context } as const,
].map((proposal, before) => ({ index: before + 1, term: 2, ...proposal }));

const position = { index: 7, term: 2 };
const snapshot: Snapshot = {
  ...position,
  membership: { ...noMembers, voters: [1, 3], learners: [5] },
  data: context,
};
const bodies: { readonly [K in MessageBody['kind']]: Omit<Extract<MessageBody, { kind: K }>, 'kind'> } = {
  append: { previous: position, entries: sampleEntries.slice(-3), commit: 6 },
  appended: { index: 7 },
  'append-refused': { index: 8, hint: position },
  snapshot: { snapshot },
  heartbeat: { commit: 6, reads: 3 },
  'heartbeat-answer': { reads: 3 },
  'ask-vote': { isPreVote: true, last: position, isTransfer: false },
  vote: { isPreVote: false, isGranted: true },
  'take-over': {},
  transfer: { target: 5 },
  propose: { proposals: [{ kind: 'data', data: context }] },
  read: { request: 'r' },
  'read-answer': { request: 'r', index: 7 },
};
const ends = { from: 1, to: 3 };
const head = { ...ends, starts: { 3: 2 } };

export const sampleEnvelopes: readonly Envelope[] = [
  ...Object.entries(bodies).map(([kind, body]): Envelope => ({
    ...head,
    kind: 'message',
    message: { ...ends, term: 2, ...({ kind, ...body } as MessageBody) },
  })),
  { ...head, kind: 'ask-past' },
  {
    ...head,
    kind: 'past',
    past: { term: 2, last: position, committed: position, changedAt: 0, voters: [[1, 3]] },
    claimed: position,
  },
];
