/**
 * Creates a slot when a cluster is created or when a slot was lost.
 *
 * The server finishes a slot only after all transactions that were running have ended. This includes prepared
 * transactions, which may have been forgotten. So this module reports which transaction the server waits for, and the
 * caller can cancel.
 */
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { every } from '../../platform/loops.ts';
import { pause } from '../../platform/runtime.ts';
import { withConnection } from '../../postgres/connect.pg.ts';

export interface SlotWait {
  readonly node: NodeAddress;
  readonly signal?: AbortSignal | undefined;
  /** If creating takes longer than usual, this is called with a description of the blocking transaction. */
  readonly onWaiting?: ((what: string) => void | Promise<void>) | undefined;
}

export interface NewSlot {
  readonly lsn: string;
  /** `lsn` as a number. */
  readonly position: bigint;
}

export const reportEveryMs = 3000;

/** Creates a logical slot. From Postgres 17 on, it is a failover slot, so a standby can keep a copy of it. */
export async function createSlot(client: pg.Client, slot: string, wait: SlotWait): Promise<NewSlot> {
  const server = await client.query(`select where current_setting('server_version_num')::integer >= 170000`);
  const failover = server.rowCount === 1 ? ', failover => true' : '';
  const { rows } = await watchSlotCreation(client, wait, () =>
    client.query<{ lsn: string; position: string }>(
      `select lsn::text, (lsn - '0/0'::pg_lsn)::bigint::text as position
        from pg_create_logical_replication_slot($1, 'pgoutput'${failover})`,
      [slot],
    ),
  );
  return { lsn: rows[0]!.lsn, position: BigInt(rows[0]!.position) };
}

/**
 * Runs `create`, which creates a slot on `client`. Meanwhile reports the blocking transaction, and cancels the creation
 * if the signal aborts.
 */
export async function watchSlotCreation<T>(
  client: pg.Client,
  wait: SlotWait,
  create: () => Promise<T>,
): Promise<T> {
  const backend = await client.query<{ pid: number }>('select pg_backend_pid() as pid');
  const done = new AbortController();
  const watching = watch(backend.rows[0]!.pid, wait, done.signal);
  try {
    return await create();
  } finally {
    done.abort();
    await watching;
  }
}

async function watch(pid: number, { node, signal, onWaiting }: SlotWait, done: AbortSignal): Promise<void> {
  const ask = async (text: string): Promise<string | undefined> => {
    const options = { application: 'pgquorum new slot', answerWithinMs: reportEveryMs };
    const asking = withConnection(node, options, (client) => client.query<{ what: string }>(text, [pid]));
    return asking.then(
      ({ rows }) => rows[0]?.what,
      () => undefined, // the connection that creates the slot has the same problem and reports it
    );
  };
  const end = signal === undefined ? done : AbortSignal.any([done, signal]);
  let reported: string | undefined;
  await pause(reportEveryMs, end);
  await every({ everyMs: reportEveryMs, signal: end }, async () => {
    const what = await ask(waitedFor);
    if (what !== undefined && what !== reported)
      await onWaiting?.(
        `node ${node.name}: the new slot is created when all transactions that are now open have ended; ${what}`,
      );
    reported = what;
  });
  // Cancel the backend after an abort. Otherwise the server would continue to create the slot, and the slot would be in
  // use at the next start.
  if (!done.aborted) await ask('select pg_cancel_backend($1)::text as what');
}

/**
 * SQL: a text that names the process or the prepared transaction with this xid. The health check derives its advice
 * from this text (health/problems/causes.ts).
 */
export const transactionTextSql = (xid: string): string => `coalesce(
  (select format('the prepared transaction %L in database %I is neither committed nor rolled back', p.gid, p.database)
  from pg_prepared_xacts p where p.transaction = ${xid}),
  (select format('process %s has an open transaction', h.pid) from pg_locks h
  where h.locktype = 'transactionid' and h.granted and h.mode = 'ExclusiveLock' and h.transactionid = ${xid}))`;

const waitedFor = `select ${transactionTextSql('l.transactionid')} as what
from pg_locks l where l.pid = $1 and l.locktype = 'transactionid' and not l.granted`;
