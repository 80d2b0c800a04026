/**
 * Proposes the commit or abort of a transaction to the Raft log. The command goes to one node, and that node answers
 * when it has applied a decision. If the node takes long, the next node is asked. That is safe, because only the first
 * command in the log counts.
 */
import { hasRetryCode } from '../platform/errors/error.ts';
import { pause } from '../platform/runtime.ts';
import { isNodeFailure } from '../postgres/classify.ts';
import { deadlineIn, isOver, remainingMs, type Deadline } from '../postgres/deadline.ts';
import { answerTimeoutMs, sessionTimeoutMs } from '../postgres/timeouts.ts';
import type { RoutedNode, RoutedNodes } from '../nodes/index.ts';
import { livenessNamed, type AbortCommand, type CommitCommand } from '../topology/index.ts';
import type { DecisionReplicas, Verdict } from './port.ts';

const askNextMs = 1000;
const failedPauseMs = 50;

/** The Raft leader at the last decision. It is asked first, because that saves two messages. */
const leaders = new WeakMap<RoutedNodes, number | null>();

/** Returns null if no decision was seen before the deadline. The command may still be decided later. */
export async function decideTransaction(
  replicas: DecisionReplicas,
  command: CommitCommand | AbortCommand,
  deadline: Deadline,
): Promise<Verdict | null> {
  const { nodes } = replicas;
  const asked = new Map<RoutedNode, number>();
  while (!isOver(deadline)) {
    const node = nextToAsk(nodes, asked);
    const waitMs = Math.min(answerTimeoutMs(node.address, askNextMs), remainingMs(deadline));
    const withinMs = Math.min(sessionTimeoutMs(node.address, 2 * waitMs), remainingMs(deadline));
    asked.set(node, (asked.get(node) ?? 0) + 1);
    try {
      const found = await replicas.of(node).decide(command, waitMs, deadlineIn(withinMs, deadline.signal));
      if (found === null) continue;
      leaders.set(nodes, found.leader);
      return found;
    } catch (cause) {
      if (!isNodeFailure(cause) && !hasRetryCode(cause)) throw cause;
      await pause(failedPauseMs, deadline.signal);
    }
  }
  return null;
}

function nextToAsk(nodes: RoutedNodes, asked: ReadonlyMap<RoutedNode, number>): RoutedNode {
  const leader = nodes.topology.nodes.get(String(leaders.get(nodes)))?.name;
  const rank = (node: RoutedNode): number =>
    Number(!node.takesWrites) * 1000 +
    (asked.get(node) ?? 0) * 4 +
    Number((livenessNamed(nodes.topology, node.name)?.state ?? 'up') !== 'up') * 2 +
    Number(node.name !== leader);
  return nodes.all.reduce((best, node) => (rank(node) < rank(best) ? node : best));
}
