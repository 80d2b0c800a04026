/** Events about transactions in doubt. A node stores each event only once, even if several processes report it. */
import type pg from 'pg';
import type { TransactionEvent } from './port.ts';

/**
 * The most events that a node stores per minute. After the loss of a node, thousands of transactions may be redone. The
 * metrics still count all of them.
 */
const perMinuteMax = 100;

const keySql = `(body ->> 'transaction'), (body ->> 'happened'), coalesce(body ->> 'replica', '')`;

const emitSql = `insert into pgquorum.event as e (type, body)
  select 'transaction', body from (
    select distinct on (${keySql}) body, place from jsonb_array_elements($1) with ordinality g(body, place)) once
  order by place limit greatest(0, ${perMinuteMax} - (select count(*) from pgquorum.event o
    where o.type = 'transaction' and o.at > statement_timestamp() - interval '1 minute'))
  on conflict (${keySql}) where type = 'transaction' do update set body = excluded.body where e.body <> excluded.body`;

export async function emitTransactionEvents(
  client: Pick<pg.ClientBase, 'query'>,
  events: readonly TransactionEvent[],
): Promise<void> {
  await client.query(emitSql, [JSON.stringify(events.slice(0, perMinuteMax))]);
}

/** SQL: why the last attempt to settle the transaction on this node has failed, or null. */
export const lastFailureSql = (id: string): string => `(select e.body ->> 'problem' from pgquorum.event e
  where e.type = 'transaction' and e.body ->> 'transaction' = ${id}::text and e.body ->> 'happened' = 'failed'
    and coalesce(e.body ->> 'replica', '') = (select own.number::text from pgquorum.node own))`;
