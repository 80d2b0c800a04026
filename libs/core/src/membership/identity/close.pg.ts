/**
 * Closes a node to writes of users. After that, only replication can write there.
 *
 * This uses a trigger on each version table, because every write of a user also writes a version in the same
 * transaction. Creating the trigger waits for the transactions that have written versions. All later transactions run
 * the trigger, whatever their snapshot is. So when the triggers are committed, everything that users ever wrote on the
 * node is already in the WAL.
 */
import type pg from 'pg';
import { listCollections } from '../../tables/catalog.pg.ts';
import { versionTable } from '../../tables/trigger.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { quoteText } from '../../postgres/identifier.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import { sessionRole } from '../../postgres/rights.pg.ts';

const lockMs = 1000;
const triggerName = 'pgquorum_refuse';

type Step = (client: pg.Client) => Promise<void>;

/**
 * Closes the node to writes of users, who then get an error with the text `why`. Throws `table_busy` while a long
 * transaction that has written to a table is open. `check` runs first, in the same transaction. May be repeated.
 */
export async function closeNode(client: pg.Client, node: string, why: string, check?: Step): Promise<void> {
  await alone(client, `node ${node} cannot be closed to writes yet`, async () => {
    await check?.(client);
    const role = await sessionRole(client);
    for (const { table } of await listCollections(client)) {
      const versions = versionTable(table);
      const there = await client.query(
        'select from pg_trigger where tgrelid = $1::regclass and tgname = $2',
        [versions, triggerName],
      );
      if (there.rows.length > 0) continue;
      await client.query(
        `create trigger ${triggerName} before insert
          or update on ${versions} for each statement execute function
          pgquorum.refuse_write(${quoteText(role)}, ${quoteText(why)})`,
      );
      await client.query(`alter table ${versions} enable always trigger ${triggerName}`);
    }
  });
}

/** A late schema change has stopped the replication from this node for ever (docs/internals/writer.md). */
export const closeLateNode = (client: pg.Client, node: string): Promise<void> =>
  closeNode(client, node, 'it has a schema change that the next writer lacks, and must be removed');

/**
 * Opens the node to writes of users again, if `isWanted`, which runs in the same transaction, returns true. Throws
 * `table_busy` while somebody holds a lock on a table. May be repeated.
 */
export async function openNode(
  client: pg.Client,
  node: string,
  isWanted: () => Promise<boolean>,
): Promise<void> {
  await alone(client, `node ${node} cannot be opened to writes yet`, async () => {
    if (!(await isWanted())) return;
    const { rows } = await client.query<{ versions: string }>(
      'select t.tgrelid::regclass::text as versions from pg_trigger t where t.tgname = $1 and not t.tgisinternal ' +
        'order by 1',
      [triggerName],
    );
    for (const { versions } of rows) await client.query(`drop trigger ${triggerName} on ${versions}`);
  });
}

/** Whether `closeNode` has closed the node with this reason. */
export async function isClosedBecause(client: pg.Client, why: string): Promise<boolean> {
  const { rows } = await client.query(
    `select from pg_trigger t where t.tgname = $1 and position(convert_to($2, 'UTF8') in t.tgargs) > 0`,
    [triggerName, why],
  );
  return rows.length > 0;
}

async function alone(client: pg.Client, busy: string, work: () => Promise<void>): Promise<void> {
  try {
    await transaction(client, async () => {
      await client.query(`set local lock_timeout = ${lockMs}`);
      await work();
    });
  } catch (cause) {
    if (hasCondition(cause, 'lock_not_available')) throw new PgquorumError('table_busy', busy, { cause });
    throw cause;
  }
}
