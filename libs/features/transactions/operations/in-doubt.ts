/** Transactions as an operator sees them. */
import { z } from 'zod';
import { doubtStates } from '#core/health/index.ts';
import { operations } from '#api/operation.ts';
import { answer, emptyBody, seesCluster, time } from '#api/schemas.ts';

const id = z.string().describe('The id of the transaction, up to its dot.');

const inDoubt = z
  .object({
    id,
    state: z.enum(doubtStates),
    since: time,
    ageMs: z.number(),
    nodes: z.array(z.string()).describe('The nodes whose parts are not finished.'),
    collections: z.array(z.string()),
    waitsFor: z.string().describe('Why it is not finished, for people.'),
    next: z.string().describe('Tells the operator the next step.'),
  })
  .meta({ id: 'TransactionInDoubt' });

const open = z
  .object({
    id,
    caller: z.string(),
    since: time,
    ageMs: z.number(),
    expiresAt: time,
    nodes: z.array(z.string()).describe('The nodes on which it has a connection.'),
  })
  .meta({ id: 'OpenTransaction' });

export const inDoubtOperations = operations('transactions', {
  listTransactions: {
    summary: 'The transactions that are in doubt in the cluster, and those that are open in this gateway.',
    guide: 'guides/transactions.md#transactions-in-doubt',
    http: 'GET /v1/transactions',
    rpc: 'Transactions/ListTransactions',
    client: 'transactions.list',
    needs: seesCluster,
    topology: true,
    answers: answer(
      'The oldest first.',
      z
        .object({
          inDoubt: z.array(inDoubt).describe('For more than a second. At most the oldest 200 of each node.'),
          open: z.array(open),
          unreachable: z.array(z.string()).describe('Nodes that could not be asked.'),
        })
        .meta({ id: 'TransactionList' }),
    ),
  },
  resolveTransaction: {
    summary: 'Finishes a transaction in doubt as the cluster has decided. Without a decision, it is aborted.',
    guide: 'guides/transactions.md#resolving-one-by-hand',
    http: 'POST /v1/transactions/{transaction}/resolve',
    rpc: 'Transactions/ResolveTransaction',
    client: 'transactions.resolve',
    repeatable: true,
    needs: ['cluster:admin'],
    topology: true,
    audit: { action: 'transactions.resolve', fields: ['transaction'] },
    params: z.object({ transaction: z.string() }),
    body: emptyBody,
    bodyOptional: true,
    answers: answer(
      'It is finished on all nodes that answer.',
      z
        .object({
          id,
          outcome: z.enum(['committed', 'aborted']),
          unreachable: z
            .array(z.string())
            .describe('If they have a part, they finish it when they are back.'),
        })
        .meta({ id: 'ResolvedTransaction' }),
    ),
  },
});
