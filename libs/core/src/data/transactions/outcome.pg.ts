/**
 * The outcome of a transaction that has ended: how any gateway finds it in the nodes, and how it waits for the
 * consistency level. Each node that has written has a marker with all that a repeated commit needs. keys.pg.ts
 * finds a transaction by its idempotency key.
 */
import type pg from 'pg';
import { confirmedSql } from '../../changelog/wal/confirmed.pg.ts';
import type { Node } from '../../cluster/nodes/node.pg.ts';
import type { Nodes } from '../../cluster/nodes/nodes.pg.ts';
import type { Fence } from '../../cluster/topology/lease-names.ts';
import type { TransactionKey } from '../../cluster/topology/transaction-state.ts';
import { markersKeptMs } from '../../cluster/transactions/markers.pg.ts';
import { preparedSql } from '../../cluster/transactions/prepared.pg.ts';
import { statement } from '../../collections/write-statements.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { weakest } from '../../model/consistency.ts';
import { shardOf } from '../../model/placement/partitioning.ts';
import type { Consistency } from '../../platform/config/levels.ts';
import { hasRetryCode, PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { wallClockMs } from '../../platform/runtime.ts';
import { parseLossless } from '../../platform/requests/lossless-json.ts';
import { isNodeFailure } from '../../postgres/classify.ts';
import { deadlineIn, remainingMs, type Deadline } from '../../postgres/deadline.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { sessionTimeoutMs } from '../../postgres/timeouts.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import type { CommittedWrite, LevelOptions } from '../writes/acknowledgement.ts';
import { tokenText } from '../../replica/token.ts';
import { run } from '../../replica/postgres/transaction.pg.ts';
import { tokenOfWrites } from '../writes/write-token.ts';
import { outcomeUnknown } from './errors.ts';
import { confirmCommit, type ShardLease } from './fenced.pg.ts';
import type { CommittedRows, OperationResult } from './operations.ts';
import { levelOf, type TransactionParts } from './transaction.pg.ts';

/** With the level that the record of the key must reach. */
export type KeyAtLevel = TransactionKey & { readonly level: Consistency };

export interface Committed {
  readonly id: string;
  /** The level that the transaction has asked for. */
  readonly level: Consistency | null;
  readonly rows: readonly CommittedRows[];
  readonly key?: KeyAtLevel;
  readonly results?: readonly OperationResult[] | undefined;
  readonly hasTwoPhases?: true;
  /** The leases under which a fenced transaction has committed in one phase. */
  readonly leases?: readonly ShardLease[];
  /** The nodes on which this very request has committed a part. */
  readonly visibleOn?: readonly string[];
}

/** The text that markers and records keep. */
export const commitContent = (committed: Committed): string =>
  JSON.stringify({ ...committed, visibleOn: undefined });

export interface CommitAnswer {
  readonly id: string;
  /** The level that all rows have reached. */
  readonly consistency: Consistency;
  /** The nodes that have written. If there are several, the commit had two phases. */
  readonly nodes: readonly string[];
  /** By collection. A read with the token sees the rows of the transaction. */
  readonly tokens: Readonly<Record<string, string>>;
}

const askMs = 2000;
const pollMs = 100;

/** The answers of all nodes. Null stands for a node that has not answered. */
function askAll<T>(nodes: Nodes, deadline: Deadline, ask: (client: pg.PoolClient, node: Node) => Promise<T>) {
  return Promise.all(
    nodes.all.map(async (node): Promise<T | null> => {
      const withinMs = Math.min(sessionTimeoutMs(node.address, askMs), remainingMs(deadline));
      try {
        return await node.run(deadlineIn(withinMs, deadline.signal), (client) => ask(client, node));
      } catch (cause) {
        if (isNodeFailure(cause) || hasRetryCode(cause)) return null;
        throw cause;
      }
    }),
  );
}

const markersStatement = statement(
  'select m.answer from pgquorum.transaction_marker m where m.id = $1 and m.is_committed',
);

/** Returns null if no node that answers has a part of the transaction. */
export async function findCommitted(
  nodes: Nodes,
  uuid: string,
  deadline: Deadline,
): Promise<Committed | null> {
  const found = await askAll(nodes, deadline, (client) =>
    run<{ answer: string | null }>(client, markersStatement, [uuid]),
  );
  const answers = found.flatMap((one) => one?.rows.map(({ answer }) => answer) ?? []);
  if (answers.length === 0) return null;
  // Markers of a redo have no answer.
  const answer = answers.find((one) => one !== null);
  return answer === undefined ? { id: uuid, level: null, rows: [] } : (parseLossless(answer) as Committed);
}

/** `lost`: no node has it, but a database that could have committed it is gone. */
type Finding = 'committed' | 'aborted' | 'open' | 'lost' | 'never';

const findingSql = `select case
    when exists (select from pgquorum.transaction_marker m where m.id = $1 and m.is_committed) then 'committed'
    else (select case when d.is_committed then 'committed' else 'aborted' end
      from pgquorum.transaction_decision d where d.id = $1) end as finding,
  exists (select from ${preparedSql} p where p.id = $1) as "isPrepared"`;

const blockSql = `insert into pgquorum.transaction_marker (id, node, is_committed, expires_at)
  values ($1, $2, false, clock_timestamp() + interval '${markersKeptMs} ms') on conflict do nothing`;

/**
 * Says what the lack of a marker means. A commit with one phase has its only marker on its node, but its rows may be on
 * the other replicas. So all members must have been asked, and none may have lost commits since the transaction began.
 */
const absenceSql = `select case
    when not ${confirmedSql} or exists (select from pgquorum.member m where not m.retired and m.name <> all ($1))
      then 'open'
    when exists (select from pgquorum.member m where m.lost_at > clock_timestamp() - $2::float8 * interval '1 ms')
      then 'lost'
    else 'never' end as finding
  from pgquorum.node n`;

/** The clock of the gateway that began a transaction may be ahead by this much. */
const aheadMs = 5000;

/** Afterwards the transaction cannot begin to commit on this node any more. */
async function blockOn(
  client: pg.PoolClient,
  node: Node,
  {
    uuid,
    ageMs,
    asked,
  }: { readonly uuid: string; readonly ageMs: number; readonly asked: readonly string[] },
): Promise<Finding> {
  const find = async () =>
    (await client.query<{ finding: Finding | null; isPrepared: boolean }>(findingSql, [uuid])).rows[0]!;
  const before = await find();
  if (before.finding !== null || before.isPrepared) return before.finding ?? 'open';
  try {
    await transactionWith(client, { settings: { lock_timeout: pollMs } }, () =>
      client.query(blockSql, [uuid, node.name]),
    );
  } catch (cause) {
    if (hasCondition(cause, 'lock_not_available')) return 'open';
    throw cause;
  }
  const { rows } = await client.query<{ finding: Finding }>(absenceSql, [asked, ageMs]);
  return (await find()).finding ?? rows[0]!.finding;
}

/**
 * For a transaction whose gateway cannot tell the outcome, or is gone. Returns null if it has not committed, and makes
 * sure that it never does. If it is prepared, this waits until a replicator has had it decided.
 */
export async function settleOutcome(
  nodes: Nodes,
  { id, uuid, beganMs }: { readonly id: string; readonly uuid: string; readonly beganMs: number },
  deadline: Deadline,
): Promise<Committed | null> {
  let notKnown: unknown;
  const settle = async (): Promise<Committed | 'never' | null> => {
    const asked = nodes.all.map(({ name }) => name);
    const findings = await askAll(nodes, deadline, (client, node) =>
      blockOn(client, node, { uuid, asked, ageMs: wallClockMs() - beganMs + aheadMs }),
    );
    const isCommitted = findings.includes('committed');
    const found = isCommitted ? await findCommitted(nodes, uuid, deadline) : null;
    if (found !== null) return { ...found, id };
    if (!isCommitted && (findings.includes('aborted') || findings.every((one) => one === 'never')))
      return 'never';
    if (findings.every((one) => one === 'never' || one === 'lost'))
      throw new PgquorumError(
        'transaction_not_found',
        `transaction ${id} may have committed on a database that has since been removed or replaced; read its rows ` +
          'to learn its outcome',
      );
    const silent = asked.filter((_, at) => findings[at] === null);
    const why = findings.includes('open') ? 'it is not decided yet' : `${silent.join(', ')} cannot be asked`;
    notKnown = isCommitted
      ? notYetReached(id, 'none of its nodes has made it visible yet')
      : outcomeUnknown(id, why);
    return null;
  };
  const outcome = await until(settle, { everyMs: pollMs, deadline, reserveMs: pollMs });
  if (outcome === null) throw notKnown;
  return outcome === 'never' ? null : outcome;
}

export const notYetReached = (id: string, why: string): PgquorumError =>
  new PgquorumError(
    'consistency_not_met',
    `transaction ${id} is committed, but ${why}; repeat the commit to wait longer`,
    {
      extra: { transaction: id, committed: true },
    },
  );

export interface AcknowledgeOptions extends Pick<LevelOptions, 'onTimeout'> {
  readonly level: Consistency | undefined;
  readonly deadline: Deadline;
  readonly fence: Fence | undefined;
}

/**
 * Waits until enough replicas have the rows. They must come by the change log: only the log brings a transaction whole,
 * and after the transactions on which it builds.
 */
export async function acknowledge(
  parts: TransactionParts,
  committed: Committed,
  options: AcknowledgeOptions,
): Promise<CommitAnswer> {
  const { id, rows } = committed;
  const nodes = [...new Set(rows.map(({ node }) => node))];
  const level = options.level ?? committed.level ?? undefined;
  const reached = await Promise.all(
    [...Map.groupBy(rows, ({ collection }) => collection)].map(async ([name, some]) => {
      const ofCollection = { ...committed, rows: some };
      // With two phases the log has checked the leases.
      return acknowledgeIn(parts, name, ofCollection, {
        ...options,
        level,
        checksLeases: committed.hasTwoPhases !== true,
      }).catch((cause: unknown) => {
        if (!hasRetryCode(cause) || 'transaction' in cause.extra) throw cause;
        throw cause.code === 'write_outcome_unknown'
          ? outcomeUnknown(id, cause.detail)
          : notYetReached(id, cause.detail);
      });
    }),
  );
  if (reached.some((one) => one.level !== 'one')) await confirmCommit(parts, committed, options.deadline);
  return {
    id,
    consistency: weakest(reached.map((one) => one.level)) ?? level ?? parts.settings.consistencyLevel,
    nodes,
    tokens: Object.fromEntries(reached.flatMap(({ name, token }) => (token === null ? [] : [[name, token]]))),
  };
}

async function acknowledgeIn(
  { router, replicator, settings }: TransactionParts,
  name: string,
  { id, rows, visibleOn = [] }: Committed,
  options: AcknowledgeOptions & { readonly checksLeases: boolean },
): Promise<{ name: string; level: Consistency; token: string | null }> {
  const { deadline, onTimeout, checksLeases } = options;
  const collection = await router.directory.get(name, deadline);
  const level = levelOf(collection, options.level, settings);
  const context = { collection, deadline, level, onTimeout, fence: options.fence };
  const writes = rows.flatMap(({ node, keys, lines }) =>
    keys.map(([key, origin, counter]): CommittedWrite => {
      const shard = shardOf(key, collection.definition);
      const fresh = visibleOn.includes(node);
      const dots = [{ origin: origin as NodeNumber, counter }];
      return { id: key, shard, dots, coordinator: node, fresh, line: fresh ? lines?.[shard] : undefined };
    }),
  );
  const [acknowledged, token] = await Promise.all([
    replicator.awaitLog(context, writes, { checksLeases }),
    tokenOfWrites(context, writes, router.replicas),
  ]);
  const all = [...acknowledged.values()];
  const refusal = all.find((one) => one.refusal !== undefined)?.refusal;
  if (refusal !== undefined) throw refusal;
  const late = all.find(({ met }) => !met);
  if (late !== undefined && onTimeout === 'fail')
    throw notYetReached(
      id,
      `fewer than the ${late.required} replicas that consistency=${level} needs had it in time`,
    );
  return { name, level: weakest(all.map(({ reached }) => reached))!, token: tokenText(token) };
}
