/**
 * Has the Raft log decide about a transaction. The command goes to one node, and that node answers when it has applied
 * a decision. If it takes long, the next node is asked: only the first command in the log counts.
 */
import type pg from 'pg';
import { hasRetryCode } from '../../platform/errors/error.ts';
import { pause, randomId } from '../../platform/runtime.ts';
import { isNodeFailure } from '../../postgres/classify.ts';
import { deadlineIn, isOver, remainingMs, type Deadline } from '../../postgres/deadline.ts';
import { runPrepared } from '../../postgres/driver/statements.pg.ts';
import { settled } from '../../postgres/settled.ts';
import { answerTimeoutMs, sessionTimeoutMs } from '../../postgres/timeouts.ts';
import { sendProposal } from '../control/tables.pg.ts';
import type { Node } from '../nodes/node.pg.ts';
import type { Nodes } from '../nodes/nodes.pg.ts';
import { livenessNamed } from '../topology/topology.ts';
import type { AbortCommand, CommitCommand, TransactionDecision } from '../topology/transaction-state.ts';

export type Verdict = Pick<TransactionDecision, 'isCommitted' | 'reason'>;

const askNextMs = 1000;
const failedPauseMs = 50;

const awaitStatement = {
  name: 'await decision',
  text: `select d.is_committed as "isCommitted", d.reason, t.leader
    from pgquorum.await_decision($1, $2) d, pgquorum.topology t`,
};

/** The member that led at the last decision. A command that is given to the leader saves two messages. */
const leaders = new WeakMap<Nodes, number | null>();

/** Returns null if no decision was seen before the deadline. The command may still be decided then. */
export async function decideTransaction(
  nodes: Nodes,
  command: CommitCommand | AbortCommand,
  deadline: Deadline,
): Promise<Verdict | null> {
  const asked = new Map<Node, number>();
  while (!isOver(deadline)) {
    const node = nextToAsk(nodes, asked);
    const waitMs = Math.min(answerTimeoutMs(node.address, askNextMs), remainingMs(deadline));
    const withinMs = Math.min(sessionTimeoutMs(node.address, 2 * waitMs), remainingMs(deadline));
    asked.set(node, (asked.get(node) ?? 0) + 1);
    try {
      const found = await node.run(deadlineIn(withinMs, deadline.signal), (client) =>
        proposeOn(client, command, waitMs),
      );
      if (found === undefined) continue;
      leaders.set(nodes, found.leader);
      return found;
    } catch (cause) {
      if (!isNodeFailure(cause) && !hasRetryCode(cause)) throw cause;
      await pause(failedPauseMs, deadline.signal);
    }
  }
  return null;
}

function nextToAsk(nodes: Nodes, asked: ReadonlyMap<Node, number>): Node {
  const leader = nodes.topology.nodes.get(String(leaders.get(nodes)))?.name;
  const rank = (node: Node): number =>
    Number(!node.takesWrites) * 1000 +
    (asked.get(node) ?? 0) * 4 +
    Number((livenessNamed(nodes.topology, node.name)?.state ?? 'up') !== 'up') * 2 +
    Number(node.name !== leader);
  return nodes.all.reduce((best, node) => (rank(node) < rank(best) ? node : best));
}

async function proposeOn(client: pg.ClientBase, command: CommitCommand | AbortCommand, waitMs: number) {
  const [, { rows }] = await settled([
    sendProposal(client, randomId(), command),
    runPrepared<Verdict & { leader: number | null }>(client, {
      ...awaitStatement,
      values: [command.id, waitMs],
    }),
  ]);
  return rows[0];
}
