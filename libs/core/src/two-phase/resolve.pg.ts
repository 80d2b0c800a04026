/**
 * Settles one transaction on an operator's request, without waiting for the timeouts of recovery. It needs no
 * replicator.
 */
import { PgquorumError } from '../platform/errors/error.ts';
import { TopologyStore } from '../topology/index.pg.ts';
import type { Nodes } from '../nodes/index.pg.ts';
import { settleTransactions } from './settle.pg.ts';
import { endingOf } from './part-progress.ts';
import { askUp, readEvidence, readOverview } from './survey.pg.ts';

export interface Resolved {
  readonly id: string;
  readonly outcome: 'committed' | 'aborted';
  readonly unreachable: readonly string[];
}

const idPattern = /^([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})(?:\.[0-9a-f]{16})?$/;
const settledWithinMs = 10_000;

/**
 * Only proposes an abort, which the Raft log ignores if the transaction is already decided. So no decision is ever
 * overridden.
 */
export async function resolveTransaction(nodes: Nodes, idText: string, by: string): Promise<Resolved> {
  const id = idPattern.exec(idText)?.[1];
  if (id === undefined)
    throw new PgquorumError('transaction_not_found', 'this is not the id of a transaction');
  // A part is prepared before its decision, so read the prepared parts first.
  const overviews = await askUp(nodes.all, readOverview);
  const unreachable = nodes.all.filter((node) => !overviews.has(node)).map(({ name }) => name);
  await using store = new TopologyStore(nodes.all);
  let isCommitted = await outcomeOf(nodes, id);
  if (isCommitted === undefined) {
    if (![...overviews.values()].some(({ prepared }) => prepared.some((part) => part.id === id)))
      throw notFound(id, unreachable);
    await store.decideTransaction({ kind: 'abort-transaction', id, reason: `${by} has resolved it` });
    isCommitted = await outcomeOf(nodes, id);
  }
  if (isCommitted === undefined)
    throw new PgquorumError(
      'replicas_unavailable',
      'no node that has the decision answers: repeat the request',
    );
  await settleTransactions(nodes, { only: id, withinMs: settledWithinMs });
  return { id, outcome: isCommitted ? 'committed' : 'aborted', unreachable };
}

/** Whether the transaction commits. Undefined if no reachable node knows. */
async function outcomeOf(nodes: Nodes, id: string): Promise<boolean | undefined> {
  const answers = await askUp(nodes.all, (client) => readEvidence(client, [id]));
  const ending = endingOf([...answers.values()].flat());
  return ending === null ? undefined : ending === 'commit';
}

const notFound = (id: string, unreachable: readonly string[]): PgquorumError =>
  unreachable.length === 0
    ? new PgquorumError('transaction_not_found', `transaction ${id} is not in doubt on any node`)
    : new PgquorumError(
        'replicas_unavailable',
        `transaction ${id} is not in doubt on the nodes that answer, and ${unreachable.join(', ')} cannot be asked`,
      );
