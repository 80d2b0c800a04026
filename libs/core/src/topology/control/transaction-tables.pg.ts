/**
 * The decisions about transactions in the tables of one node (migrations/000014_transactions.sql). Only the node's Raft
 * member writes them, each command in one statement.
 */
import type pg from 'pg';
import { runPrepared } from '../../postgres/driver/statements.pg.ts';
import type { DecisionChanges, StoredDecisions, TransactionDecision } from '../transaction-state.ts';

type Client = Pick<pg.ClientBase, 'query'>;

/**
 * $1 is the new log index, $2 the decisions to write, $3 the ids of finished transactions. `isGone` selects the ids to
 * delete, and may use $4. The commit is asynchronous: a majority has the command on disk, and after a crash the member
 * applies it again.
 */
const storeSql = (isGone: string): string => `with moved as (
    update pgquorum.topology set transaction_index = $1 where transaction_index < $1
    returning set_config('synchronous_commit', 'off', true)
  ), given as (
    select * from jsonb_to_recordset($2) g(id uuid, index bigint, "isCommitted" boolean, reason text, key jsonb,
      parts jsonb, "redoAnswer" text, "isFinished" boolean)
    where exists (select from moved)
  ), gone as (
    delete from pgquorum.transaction_decision d where d.id ${isGone} and exists (select from moved)
  ), gone_parts as (
    delete from pgquorum.transaction_part p where p.id ${isGone} and exists (select from moved)
  ), finished as (
    update pgquorum.transaction_decision d set is_finished = true, finished_index = $1
    where d.id = any ($3::uuid[]) and not d.is_finished and exists (select from moved)
  ), finished_parts as (
    update pgquorum.transaction_part p set is_finished = true
    where p.id = any ($3::uuid[]) and exists (select from moved)
  ), put as (
    insert into pgquorum.transaction_decision as d
      (id, index, is_committed, reason, request, body_hash, is_finished, finished_index, redo_answer)
    select g.id, g.index, g."isCommitted", g.reason, (g.key ->> 'request')::uuid, g.key ->> 'bodyHash', g."isFinished",
      case when g."isFinished" then $1 end, g."redoAnswer"
    from given g
    on conflict (id) do update set index = excluded.index, is_committed = excluded.is_committed,
      reason = excluded.reason, is_finished = excluded.is_finished,
      finished_index = case when excluded.is_finished then coalesce(d.finished_index, excluded.finished_index) end
  )
  insert into pgquorum.transaction_part (id, node, collection, origin, shards, states, is_finished)
  select g.id, p.node, p.collection, p.origin, p.shards, p.states, g."isFinished"
  from given g, jsonb_to_recordset(g.parts) p(node text, collection text, origin smallint, shards integer[],
    states text[])
  on conflict (id, node, collection) do update set is_finished = excluded.is_finished`;

const change = { name: 'change decisions', text: storeSql('= any ($4::uuid[])') };
const replace = { name: 'replace decisions', text: storeSql('<> all ($4::uuid[])') };

export async function decisionsIndex(client: Client): Promise<number> {
  const { rows } = await client.query<{ index: number }>(
    'select t.transaction_index::float8 as index from pgquorum.topology t',
  );
  return rows[0]?.index ?? Infinity;
}

const readSql = `select d.id, d.index::float8 as index, d.is_committed as "isCommitted", d.reason,
    case when d.request is not null then json_build_object('request', d.request, 'bodyHash', d.body_hash) end as key,
    (select coalesce(json_agg(p), '[]') from (
      select p.node, p.origin, p.collection, p.shards, p.states from pgquorum.transaction_part p
      where p.id = d.id and d.is_committed) p) as parts,
    d.redo_answer as "redoAnswer", d.is_finished as "isFinished"
  from pgquorum.transaction_decision d order by d.index`;

export async function readAllDecisions(client: Client): Promise<TransactionDecision[]> {
  const { rows } = await client.query<TransactionDecision>(readSql);
  return rows.map(({ redoAnswer, ...decision }) => ({ ...decision, ...(redoAnswer && { redoAnswer }) }));
}

/**
 * Stores the changes of the command at `index`, unless the node has them already. The node must have all earlier
 * commands.
 */
export async function storeDecisionChanges(
  client: Client,
  index: number,
  { added, finished, forgotten }: DecisionChanges,
): Promise<void> {
  // One statement must not change a row twice. So a decision that is deleted is not also marked as finished.
  const gone = new Set(forgotten);
  const values = [index, JSON.stringify(added), finished.filter((id) => !gone.has(id)), forgotten];
  await runPrepared(client, { ...change, values });
}

/** Does nothing if the node has this state or a newer one. */
export async function storeDecisions(client: Client, { index, decisions }: StoredDecisions): Promise<void> {
  const values = [index, JSON.stringify(decisions), [], decisions.map(({ id }) => id)];
  await runPrepared(client, { ...replace, values });
}
