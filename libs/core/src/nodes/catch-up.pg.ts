/** Waits until the nodes have each other's writes, for the tests of users (docs/guides/testing.md). */
import { deadlineIn } from '../postgres/deadline.ts';
import { detailOf } from '../postgres/sqlstate.ts';
import type { Node } from './node.pg.ts';

/** The wait is short, because it occupies a connection of each node. The caller repeats it. */
const waitMs = 2000;
const answerMs = waitMs + 6000;

/** Returns a sentence for each node that still lacks writes, or cannot be asked. */
export async function catchUp(nodes: readonly Node[]): Promise<string[]> {
  const deadline = deadlineIn(answerMs);
  const behind: string[] = [];
  const run = (node: Node, sql: string, values?: unknown[]) =>
    node
      .run(deadline, (client) => client.query<{ token: string }>(sql, values))
      .catch((cause: unknown) => void behind.push(`${node.name}: ${detailOf(cause)}`));
  const written = await Promise.all(nodes.map((node) => run(node, 'select pgquorum.write_token() as token')));
  if (behind.length > 0) return behind;
  const tokens = written.map((result) => result!.rows[0]!.token);
  await Promise.all(
    nodes.map(async (node, at) => {
      for (const token of tokens.toSpliced(at, 1))
        if (!(await run(node, 'call pgquorum.await_token($1, timeout_ms => $2)', [token, waitMs]))) return;
    }),
  );
  return behind;
}
