/** Changes that a node could not apply. */
import { z } from 'zod';
import type { DeadLetterPage, InspectedDeadLetter, ReplayResult } from '#core/conflicts/index.pg.ts';
import type { DeadLetterView } from '#core/replication/index.ts';
import { operations } from '../operation.ts';
import { answer, emptyBody, filters, nothing, page, pageQuery, shows, time } from '../schemas.ts';

const deadLetterFields = {
  id: z.string(),
  node: z.string(),
  origin: z.string(),
  log: z.string().describe('wal or kafka.'),
  lsn: z.string().nullable().describe('WAL position of the commit on the origin.'),
  collection: z.string(),
  key: z.string(),
  change: z.string().nullable().describe('Id of the change, as in the header `id` of the change log.'),
  code: z.string().nullable(),
  sqlstate: z.string().nullable(),
  message: z.string(),
  commitTime: time.nullable(),
  at: time,
  tries: z.int().describe('Number of failed replays.'),
  triedAt: time.nullable(),
  bytes: z.int(),
};
export const deadLetter = shows<DeadLetterView>()(z.object(deadLetterFields).meta({ id: 'DeadLetter' }));
export const inspectedDeadLetter = shows<InspectedDeadLetter>()(
  z
    .object({
      ...deadLetterFields,
      payload: z.record(z.string(), z.unknown()).describe('The message pgquorum.v1.Change.'),
    })
    .meta({ id: 'InspectedDeadLetter' }),
);
export const deadLetterPage = shows<DeadLetterPage>()(
  page(deadLetter)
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

const byId = z.object({ id: z.string().regex(/^[a-z][a-z0-9_-]{0,31}\.[1-9]\d{0,18}$/) });

export const deadLetterOperations = operations('dead letters', {
  listDeadLetters: {
    summary: 'Changes that could not be applied, newest first.',
    guide: 'operating/repair.md#dead-letters',
    http: 'GET /v1/dead-letters',
    rpc: 'Replication/ListDeadLetters',
    client: 'deadLetters.list',
    // Needs `cluster:admin`, because dead letters may contain rows of any collection.
    needs: ['cluster:admin'],
    query: z
      .strictObject({
        node: filters.text.optional().describe('The node that stores the dead letter.'),
        origin: filters.text.optional(),
        collection: filters.collection.optional(),
        key: filters.text.optional(),
        sqlstate: z
          .string()
          .regex(/^[0-9A-Z]{2,5}$/, 'must be a SQLSTATE, or the first two characters of one')
          .optional(),
        since: filters.time.optional(),
        until: filters.time.optional(),
        ...pageQuery,
      })
      .meta({ id: 'DeadLetterQuery' }),
    answers: answer('A page.', deadLetterPage),
  },
  getDeadLetter: {
    summary: 'A dead letter with its change.',
    http: 'GET /v1/dead-letters/{id}',
    rpc: 'Replication/GetDeadLetter',
    client: 'deadLetters.get',
    needs: ['cluster:admin'],
    params: byId,
    answers: answer('The dead letter.', inspectedDeadLetter),
  },
  replayDeadLetter: {
    summary: 'Tries to apply the change again.',
    http: 'POST /v1/dead-letters/{id}/replay',
    rpc: 'Replication/ReplayDeadLetter',
    client: 'deadLetters.replay',
    needs: ['cluster:admin'],
    audit: { action: 'letters.replay', fields: ['id'] },
    params: byId,
    body: emptyBody,
    bodyOptional: true,
    answers: answer('The result.', replayed),
  },
  discardDeadLetter: {
    summary: 'Discards the dead letter. Its change is not applied.',
    http: 'DELETE /v1/dead-letters/{id}',
    rpc: 'Replication/DiscardDeadLetter',
    client: 'deadLetters.discard',
    needs: ['cluster:admin'],
    audit: { action: 'letters.discard', fields: ['id'] },
    params: byId,
    answers: nothing,
  },
});
