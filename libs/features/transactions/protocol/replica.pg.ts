/** The Postgres implementation of the port for transactions (port.ts). */
import type pg from 'pg';
import { confirmedSql, insertRecords } from '#core/changelog/index.pg.ts';
import { leaseJsonSql } from '#core/topology/index.pg.ts';
import type { Node } from '#core/nodes/index.pg.ts';
import { settingSql } from '#core/topology/index.ts';
import { markersKeptMs } from '#core/two-phase/index.ts';
import { postgresDecisions, preparedSql } from '#core/two-phase/index.pg.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { statement } from '#core/tables/write-statements.ts';
import { groupText, neededGroupsSetting, shardLeasesOf, transactionGroup } from '#core/tables/writers.ts';
import type { RequestRecord } from '#core/model/changes/change.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import { transactionWith } from '#core/postgres/transaction.pg.ts';
import { recordsOn, run, type ReplicaRouter, type ReplicaStates } from '#core/quorum/index.pg.ts';
import { requestLeases } from '#core/writer/index.pg.ts';
import { RowScanner } from '#core/rows/index.pg.ts';
import { findIds, PostgresTransaction } from './node-transaction.pg.ts';
import type { Finding, LeaseReport, OutcomeQuery, TransactionReplicas } from './port.ts';
import { TransactionSessions } from './session.pg.ts';

/** How long a query waits for a transaction that is committing. */
const lockWaitMs = { marker: 100, key: 500 };

export function postgresTransactions(
  router: ReplicaRouter,
  states: ReplicaStates,
  sessionsMax: number,
): TransactionReplicas<Node> {
  const sessions = new TransactionSessions(router.nodes, sessionsMax);
  const scanner = new RowScanner(router);
  return {
    decisions: postgresDecisions(router.nodes),
    of: (node) => ({
      begin: async (limits, signal) =>
        new PostgresTransaction(node, states, await sessions.hold(node, signal), limits),
      readLeases: (collection, deadline) => node.run(deadline, (client) => readLeases(client, collection)),
      readMarkers: (uuid, deadline) => node.run(deadline, (client) => readMarkers(client, uuid)),
      block: (query, deadline) => node.run(deadline, (client) => blockOn(client, node, query)),
      endAttempt: (abort, deadline) => node.run(deadline, (client) => endAttempt(client, abort)),
    }),
    findOnMajority: (collection, { filter, shards, max }, deadline) =>
      findIds(max, (page) =>
        scanner.page({ ...page, collection, deadline, filter, shards, level: 'quorum' }),
      ),
    requestLeases: (collection) => requestLeases(router.nodes.all, groupText(transactionGroup(collection))),
    close: () => sessions.close(),
  };
}

const reportStatement = statement(
  `select t.lease_index::float8 as index, ${settingSql(neededGroupsSetting)} ? $2 as "isNeeded", array(
      select ${leaseJsonSql} || jsonb_build_object('isOpen', o.epoch is not null)
      from pgquorum.lease l left join pgquorum.shard_writer o on o.collection = $3 and o.resource = l.resource
        and o.epoch = l.epoch and o.started = pg_postmaster_start_time()
      where l.resource >= $1 and l.resource < $1 || '~') as leases
    from pgquorum.topology t`,
);

async function readLeases(client: pg.PoolClient, collection: CollectionRow): Promise<LeaseReport> {
  const group = transactionGroup(collection);
  const { rows } = await run<LeaseReport>(client, reportStatement, [
    shardLeasesOf(group),
    groupText(group),
    group.name,
  ]);
  return rows[0]!;
}

const markersStatement = statement(
  `select coalesce(m.answer, m.redo_answer) as answer from pgquorum.transaction_marker m
    where m.id = $1 and m.is_committed`,
);

async function readMarkers(client: pg.PoolClient, uuid: string): Promise<(string | null)[]> {
  const { rows } = await run<{ answer: string | null }>(client, markersStatement, [uuid]);
  return rows.map(({ answer }) => answer);
}

const findingSql = `select case
    when exists (select from pgquorum.transaction_marker m where m.id = $1 and m.is_committed) then 'committed'
    else (select case when d.is_committed then 'committed' else 'aborted' end
      from pgquorum.transaction_decision d where d.id = $1) end as finding,
  exists (select from ${preparedSql} p where p.id = $1) as "isPrepared"`;

const blockSql = `insert into pgquorum.transaction_marker (id, node, is_committed, expires_at)
  values ($1, $2, false, clock_timestamp() + interval '${markersKeptMs} ms') on conflict do nothing`;

/**
 * Decides the result if this node has no marker of the transaction. A one-phase commit stores its marker only on the
 * committing node, although its rows may have reached other replicas. So the result is `never` only if all nodes were
 * asked that have taken writes since the transaction began, and none has lost commits in that time.
 */
const absenceSql = `select case
    when not ${confirmedSql} or exists (select from pgquorum.member m where not m.retired and m.name <> all ($1)
        and m.name not in (select l.name from pgquorum.learner l where l.since < to_timestamp($2::float8 / 1000)))
      then 'open'
    when exists (select from pgquorum.member m where m.lost_at > to_timestamp($2::float8 / 1000))
      then 'lost'
    else 'never' end as finding
  from pgquorum.node n`;

async function blockOn(
  client: pg.PoolClient,
  node: Node,
  { uuid, notBeforeMs, asked }: OutcomeQuery,
): Promise<Finding> {
  const find = async () =>
    (await client.query<{ finding: Finding | null; isPrepared: boolean }>(findingSql, [uuid])).rows[0]!;
  const before = await find();
  if (before.finding !== null || before.isPrepared) return before.finding ?? 'open';
  try {
    await transactionWith(client, { settings: { lock_timeout: lockWaitMs.marker } }, () =>
      client.query(blockSql, [uuid, node.name]),
    );
  } catch (cause) {
    if (hasCondition(cause, 'lock_not_available')) return 'open';
    throw cause;
  }
  const { rows } = await client.query<{ finding: Finding }>(absenceSql, [asked, notBeforeMs]);
  return (await find()).finding ?? rows[0]!.finding;
}

const endAttempt = (client: pg.PoolClient, abort: RequestRecord): Promise<RequestRecord[]> =>
  transactionWith(client, { settings: { lock_timeout: lockWaitMs.key } }, async () => {
    await client.query('select pgquorum.lock_request($1)', [abort.request]);
    const records = await recordsOn(client, abort);
    if (!records.some(({ kind }) => kind === 'commit'))
      await insertRecords(client, [abort], { isOrigin: true });
    return records;
  });
