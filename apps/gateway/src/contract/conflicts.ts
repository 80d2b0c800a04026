/** Contracts of the routes about conflict records and dead letters. */
import { z } from 'zod';
import { kinds, states } from '#core/data/conflicts/query.ts';
import type { ResolveResult } from '#core/data/conflicts/resolve-call.pg.ts';
import type { RestoreResult } from '#core/data/conflicts/restorer.pg.ts';
import type { ConflictCount } from '#core/data/conflicts/conflict-store.pg.ts';
import type { ConflictView } from '#core/data/conflicts/view.ts';
import type { LetterView } from '#core/replication/dead-letters/letter.ts';
import type { ReplayResult } from '#core/data/dead-letters/replay.pg.ts';
import type { InspectedLetter, LetterPage } from '#core/data/dead-letters/dead-letter-store.pg.ts';
import {
  answer,
  collectionParam,
  emptyBody,
  ifMatch,
  leaseHeader,
  nothing,
  page,
  pageQuery,
  shows,
  time,
  uuid,
  type RouteContract,
} from './route.ts';
import { levelQuery, reached, token } from './vectors.ts';
import { accepted, embeddingInput, metadata, version } from './versions.ts';

export const conflict = shows<ConflictView>()(
  z
    .object({
      id: z.string(),
      collection: z.string(),
      key: z.string(),
      shard: z.int(),
      kind: z.string(),
      state: z.string(),
      loser: z.object({ version, deleted: z.boolean(), row: z.unknown() }),
      winner: z.object({
        text: z.string(),
        origin: z.string(),
        counter: z.string(),
        hlc: z.string(),
        clock: z.record(z.string(), z.string()).nullable(),
      }),
      current: z.object({ version, deleted: z.boolean() }).nullable(),
      noise: z.boolean().nullable(),
      decidedBy: z.string(),
      reason: z.string(),
      attempt: z
        .object({
          at: z.string(),
          resolver: z.string(),
          version: z.string().nullable(),
          error: z.string(),
          tries: z.int(),
          node: z.string(),
        })
        .nullable(),
      foundAt: time,
      stateAt: time,
      stateHlc: z.string(),
      stateOrigin: z.string(),
    })
    .meta({ id: 'Conflict' }),
);

export const conflictCount = shows<ConflictCount>()(
  z.object({ collection: z.string(), state: z.string(), kind: z.string(), count: z.int() }),
);

const settled = {
  id: z.string(),
  collection: z.string(),
  key: z.string(),
  deleted: z.boolean(),
  version,
  coordinator: z.string(),
  acks: z.array(z.string()),
  reached,
  token,
};
export const restored = shows<RestoreResult>()(
  z
    .object({
      ...settled,
      replaced: z
        .string()
        .nullable()
        .describe('The id of the conflict record for the row that was replaced.'),
    })
    .meta({ id: 'RestoredConflict' }),
);
export const resolved = shows<ResolveResult>()(
  z.object({ ...settled, resolved: z.array(z.string()) }).meta({ id: 'ResolvedConflict' }),
);

const letterFields = {
  id: z.string(),
  node: z.string(),
  origin: z.string(),
  log: z.string(),
  lsn: z.string().nullable(),
  collection: z.string(),
  key: z.string(),
  change: z.string().nullable(),
  code: z.string().nullable(),
  sqlstate: z.string().nullable(),
  message: z.string(),
  commitTime: time.nullable(),
  at: time,
  tries: z.int(),
  triedAt: time.nullable(),
  bytes: z.int(),
};
export const letter = shows<LetterView>()(z.object(letterFields).meta({ id: 'DeadLetter' }));
export const inspectedLetter = shows<InspectedLetter>()(
  z
    .object({ ...letterFields, payload: z.record(z.string(), z.unknown()) })
    .meta({ id: 'InspectedDeadLetter' }),
);
export const letterPage = shows<LetterPage>()(
  page(letter)
    .extend({ unreachable: z.array(z.string()).optional() })
    .meta({ id: 'DeadLetterPage' }),
);
export const replayed = shows<ReplayResult>()(
  z
    .object({
      id: z.string(),
      node: z.string(),
      collection: z.string(),
      key: z.string(),
      outcome: z.enum(['written', 'seen', 'conflict']),
    })
    .meta({ id: 'ReplayedDeadLetter' }),
);

const recordFilter = {
  key: z.string().optional(),
  state: z.enum(states).meta({ id: 'ConflictState' }).optional(),
  kind: z.enum(kinds).meta({ id: 'ConflictKind' }).optional(),
  origin: z.string().optional().describe('The node that accepted the losing write.'),
  since: time.optional(),
  until: time.optional(),
};
const filter = {
  collection: collectionParam.optional(),
  ...recordFilter,
  noise: z.boolean().optional(),
};

const byId = z.object({ id: uuid });
const conflicts = { tag: 'conflicts' } as const;

export const resolution = z
  .strictObject({
    metadata: metadata.optional(),
    embedding: embeddingInput.nullable().optional(),
    deleted: z.boolean().optional(),
  })
  .meta({ id: 'Resolution' });

export const conflictSelection = z.strictObject({ collection: collectionParam, ...recordFilter }).meta({
  id: 'ConflictSelection',
  description: 'If `state` is missing, the request applies to open conflicts.',
});

const conflictRoutesOnly: readonly RouteContract[] = [
  {
    ...conflicts,
    method: 'get',
    path: '/v1/conflicts',
    id: 'listConflicts',
    summary: 'Conflict records, newest first.',
    query: z.strictObject({ ...filter, ...pageQuery }).meta({ id: 'ConflictQuery' }),
    answers: answer('A page.', page(conflict).meta({ id: 'ConflictPage' })),
  },
  {
    ...conflicts,
    method: 'get',
    path: '/v1/conflicts/count',
    id: 'countConflicts',
    summary: 'The number of conflict records.',
    query: z.strictObject(filter),
    answers: answer(
      'The numbers by collection, state and kind.',
      z.object({ items: z.array(conflictCount), total: z.int() }).meta({ id: 'ConflictCounts' }),
    ),
  },
  {
    ...conflicts,
    method: 'post',
    path: '/v1/conflicts/restore',
    id: 'restoreConflicts',
    summary: 'Restores many conflicts of a collection: for each key, the latest losing row.',
    body: conflictSelection,
    answers: accepted,
  },
  {
    ...conflicts,
    method: 'post',
    path: '/v1/conflicts/resolve',
    id: 'resolveConflicts',
    summary: 'Resolves many open conflicts of a collection. The rows do not change.',
    body: conflictSelection,
    answers: accepted,
  },
  {
    ...conflicts,
    method: 'get',
    path: '/v1/conflicts/{id}',
    id: 'getConflict',
    summary: 'A conflict record.',
    params: byId,
    answers: answer('The record.', conflict),
  },
  {
    ...conflicts,
    method: 'post',
    path: '/v1/conflicts/{id}/restore',
    id: 'restoreConflict',
    summary:
      'Writes the losing row again, whatever the current row is. The row that it replaces becomes a conflict record.',
    params: byId,
    query: levelQuery,
    headers: ifMatch.extend(leaseHeader.shape),
    body: emptyBody,
    bodyOptional: true,
    answers: answer('The written row.', restored),
  },
  {
    ...conflicts,
    method: 'post',
    path: '/v1/conflicts/{id}/resolve',
    id: 'resolveConflict',
    summary: 'Resolves the open conflicts of a key, and can write a new row.',
    params: byId,
    query: levelQuery,
    headers: ifMatch.extend(leaseHeader.shape),
    body: resolution,
    bodyOptional: true,
    answers: answer('The written row.', resolved),
  },
];

const byLetter = z.object({ id: z.string().regex(/^[a-z][a-z0-9_-]{0,31}\.[1-9]\d{0,18}$/) });
const letters = { tag: 'dead letters' } as const;

const letterRoutes: readonly RouteContract[] = [
  {
    ...letters,
    method: 'get',
    path: '/v1/dead-letters',
    id: 'listDeadLetters',
    summary: 'Changes that could not be applied, newest first.',
    query: z
      .strictObject({
        node: z.string().optional().describe('The node that stores the dead letter.'),
        origin: z.string().optional(),
        collection: collectionParam.optional(),
        key: z.string().optional(),
        sqlstate: z
          .string()
          .regex(/^[0-9A-Z]{2,5}$/)
          .optional(),
        since: time.optional(),
        until: time.optional(),
        ...pageQuery,
      })
      .meta({ id: 'DeadLetterQuery' }),
    answers: answer('A page.', letterPage),
  },
  {
    ...letters,
    method: 'get',
    path: '/v1/dead-letters/{id}',
    id: 'getDeadLetter',
    summary: 'A dead letter with its change.',
    params: byLetter,
    answers: answer('The dead letter.', inspectedLetter),
  },
  {
    ...letters,
    method: 'post',
    path: '/v1/dead-letters/{id}/replay',
    id: 'replayDeadLetter',
    summary: 'Tries to apply the change again.',
    params: byLetter,
    body: emptyBody,
    bodyOptional: true,
    answers: answer('The result.', replayed),
  },
  {
    ...letters,
    method: 'delete',
    path: '/v1/dead-letters/{id}',
    id: 'discardDeadLetter',
    summary: 'Discards the dead letter. Its change is not applied.',
    params: byLetter,
    answers: nothing,
  },
];

export const conflictRoutes: readonly RouteContract[] = [...conflictRoutesOnly, ...letterRoutes];
