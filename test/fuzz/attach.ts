/** Creates the tables of a scenario on the nodes, and attaches them. */
import { query } from '#testing/query.pg.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { supportSql } from './column-types.ts';
import type { Scenario } from './scenario.ts';
import type { Table } from './tables.ts';

/** Temporary errors: someone holds a lock, or a dropped slot is being created again. */
const passing = new Set(['table_busy', 'not_ready']);

interface Refused {
  readonly table: Table;
  readonly reason: string;
}

/**
 * Creates the tables with some rows and attaches them. Returns the tables that are collections now, and the reason
 * why others were refused.
 */
export async function attachAll(
  cluster: Cluster,
  scenario: Scenario,
): Promise<{ attached: Table[]; refused: Refused[]; jobs: string[] }> {
  const attached: Table[] = [];
  const refused: Refused[] = [];
  const jobs: string[] = [];
  await Promise.all(cluster.nodes.map((node, place) => create(node, place, scenario)));
  for (const table of scenario.tables) {
    const parent = table.references.find((reference) => !attached.includes(reference.table));
    if (parent !== undefined) {
      refused.push({ table, reason: 'refers to a table that is not attached' });
      continue;
    }
    const answer = await request(cluster, table, table.attach);
    if (answer.status === 202) {
      attached.push(table);
      jobs.push((answer.body as { job: { id: string } }).job.id);
    } else refused.push({ table, reason: reasonOf(table, answer) });
  }
  return { attached, refused, jobs };
}

async function create(node: TestNode, place: number, scenario: Scenario): Promise<void> {
  const { tables } = scenario;
  for (const statement of supportSql) await query(node, statement);
  for (const table of tables.filter(({ home }) => home === null || home === place))
    for (const statement of table.ddl)
      await query(node, statement).catch((cause: unknown) => {
        throw new Error(`${(cause as Error).message}: ${statement}`, { cause });
      });
  // Before the attach, the rows of an application are on one node only.
  for (const table of tables.filter(({ home, writer }) => (home ?? writer ?? 0) === place))
    for (const sql of scenario.rowsBefore(table)) await query(node, sql);
}

/**
 * Waits until health reports that the table was replaced, then attaches it again with one call. Returns the id of the
 * job.
 */
export async function attachAgain(cluster: Cluster, table: Table, merge: string): Promise<string> {
  await eventually(`health names ${table.name}, whose table was replaced`, async () =>
    (await cluster.client().cluster.health()).problems.some(({ what }) => what.includes(table.name)),
  );
  const { status, body } = await request(cluster, table, { ...table.attach, merge });
  if (status !== 202)
    throw new Error(`attaching ${table.name} again was answered ${status} ${JSON.stringify(body)}`);
  return (body as { job: { id: string } }).job.id;
}

function request(
  cluster: Cluster,
  table: Table,
  options: object,
): Promise<{ status: number; body: unknown }> {
  return eventually(
    `attaching ${table.name} is answered for good`,
    async () => {
      const response = await fetch(`${cluster.gateways[0]!.url}/v1/collections/${table.name}/attach`, {
        method: 'POST',
        headers: { 'content-type': 'application/json' },
        body: JSON.stringify(options),
      });
      const body = (await response.json()) as { code?: string };
      return !passing.has(body.code ?? '') && { status: response.status, body };
    },
    longWait,
  );
}

/** A refusal must name the problem and the solution. Any other response is a bug. */
function reasonOf(table: Table, { status, body }: { status: number; body: unknown }): string {
  const { code, refusals } = body as {
    code?: string;
    refusals?: { reason: string; wayOut: string }[];
  };
  const clear = refusals?.every(({ reason, wayOut }) => reason.length > 0 && wayOut.length > 0) ?? false;
  if (code !== 'attach_refused' || !clear)
    throw new Error(
      `attaching ${table.name} was answered ${status} ${JSON.stringify(body)}\n${table.ddl.join(';\n')}`,
    );
  return refusals![0]!.reason.replaceAll(/t\d_\d\w*/g, 't');
}
