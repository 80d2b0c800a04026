/**
 * Lists the transactions in doubt for an operator. Unlike status, it lists up to 200 per node, with their collections.
 */
import { askUp } from '../two-phase/index.pg.ts';
import type { Nodes } from '../nodes/index.pg.ts';
import { whyInDoubt } from './problems/transaction-problems.ts';
import type { StatusBoard } from './status.pg.ts';
import { transactionsInDoubt, type InDoubtFacts } from './status/in-doubt.ts';
import { inDoubtSql } from './status/report.pg.ts';

const listedPerNodeMax = 200;

const listSql = `select ${inDoubtSql(listedPerNodeMax, { withCollections: true })} as "inDoubt"`;

export async function listInDoubt(nodes: Nodes, board: StatusBoard) {
  const answers = await askUp(nodes.all, (client) => client.query<{ inDoubt: InDoubtFacts | null }>(listSql));
  const all = transactionsInDoubt([...answers].map(([{ name }, { rows }]) => ({ name, facts: rows[0]! })));
  const problems = all.length === 0 ? [] : (await board.health()).problems;
  const inDoubt = all.map((transaction) => {
    const { sinceMs, parts: _, ...shown } = transaction;
    const { why, next } = whyInDoubt(transaction, problems);
    return { ...shown, since: new Date(sinceMs).toISOString(), waitsFor: why, next };
  });
  return { inDoubt, unreachable: nodes.all.filter((node) => !answers.has(node)).map(({ name }) => name) };
}
