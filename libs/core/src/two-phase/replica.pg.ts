/** Implements `DecisionReplicas` (port.ts) with Postgres. */
import type pg from 'pg';
import { randomId } from '../platform/runtime.ts';
import { runPrepared } from '../postgres/driver/statements.pg.ts';
import { awaitAll } from '../postgres/await-all.ts';
import { sendProposal } from '../topology/index.pg.ts';
import type { Node, Nodes } from '../nodes/index.pg.ts';
import type { AbortCommand, CommitCommand } from '../topology/index.ts';
import { emitTransactionEvents } from './events.pg.ts';
import type { DecisionReplicas, SeenVerdict } from './port.ts';
import { endPrepared } from './prepared.pg.ts';
import { readWriteSet, Redoer } from './redo.pg.ts';
import {
  readDecisions,
  readEvidence,
  readHoldings,
  readOverview,
  readPlacement,
  readWriteSetBytes,
} from './survey.pg.ts';

export const postgresDecisions = (nodes: Nodes): DecisionReplicas<Node> => ({
  nodes,
  openRedoer: () => new Redoer(),
  of: (node) => ({
    decide: (command, waitMs, deadline) => node.run(deadline, (client) => decideOn(client, command, waitMs)),
    propose: (command, deadline) => node.run(deadline, (client) => sendProposal(client, randomId(), command)),
    endPrepared: (part, how, deadline) => node.run(deadline, (client) => endPrepared(client, part, how)),
    readOverview: (deadline) => node.run(deadline, readOverview),
    readEvidence: (ids, deadline) => node.run(deadline, (client) => readEvidence(client, ids)),
    readHoldings: (ids, deadline) => node.run(deadline, (client) => readHoldings(client, ids)),
    readPlacement: (deadline) => node.run(deadline, readPlacement),
    readDecisions: (wanted, deadline) => node.run(deadline, (client) => readDecisions(client, wanted)),
    readWriteSet: (part, deadline) => node.run(deadline, (client) => readWriteSet(client, part)),
    readWriteSetBytes: (deadline) => node.run(deadline, readWriteSetBytes),
    emitEvents: (events, deadline) => node.run(deadline, (client) => emitTransactionEvents(client, events)),
  }),
});

const awaitStatement = {
  name: 'await decision',
  text: `select d.is_committed as "isCommitted", d.reason, t.leader
    from pgquorum.await_decision($1, $2) d, pgquorum.topology t`,
};

async function decideOn(client: pg.ClientBase, command: CommitCommand | AbortCommand, waitMs: number) {
  const [, { rows }] = await awaitAll([
    sendProposal(client, randomId(), command),
    runPrepared<SeenVerdict>(client, { ...awaitStatement, values: [command.id, waitMs] }),
  ]);
  return rows[0] ?? null;
}
