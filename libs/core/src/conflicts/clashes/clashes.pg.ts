/**
 * Lists and resolves clashes. A clash is two rows, written on different nodes, with the same unique value.
 *
 * A clash is resolved in one transaction, on the node that wrote the losing row last: that row is deleted, and the row
 * that stays is applied in its place. Two decisions about one clash must never delete one row each. So each decision is
 * made under a lease, and from the newest versions of both rows. The nodes that wrote these versions must answer,
 * because any earlier decision would have been committed on one of these nodes. If one of them is lost and no
 * node has applied its row, the node of the other row commits the decision (unapplied-row.pg.ts).
 */
import type pg from 'pg';
import { requireConfirmedOn } from '../../changelog/index.pg.ts';
import { ownLeases } from '../../leases/index.pg.ts';
import { readCollection } from '../../tables/catalog.pg.ts';
import { inVersions } from '../../tables/key-sql.ts';
import { hasKey, rowTextsSql, type RowTexts } from '../../tables/row-statements.ts';
import { versionTable } from '../../tables/trigger.ts';
import { keyText, type DataChange, type KeyTexts, type WriteChange } from '../../model/changes/change.ts';
import {
  compareVersions,
  versionFrom,
  type Version,
  type VersionFields,
} from '../../model/versioning/version.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { retry } from '../../platform/loops.ts';
import { invalid } from '../../platform/requests/fields.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { describeTable } from '../../postgres/columns.pg.ts';
import { isLockConflict } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { requestError } from '../../postgres/request-error.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import {
  clashesOf,
  clashesSql,
  clashIdSql,
  classifyFailure,
  drain,
  type Clash,
  type NotedClash,
} from '../../replication/index.ts';
import {
  ApplySession,
  applyTransaction,
  findBlockingRow,
  logsOf,
  NodeSource,
  textsOfRow,
} from '../../replication/index.pg.ts';
import { LosingRow, needsReplicaRole, notResolvable, type Loss, type LossCounts } from './losing-row.pg.ts';
import { byHand, readUnapplied, removeUnapplied } from './unapplied-row.pg.ts';

export interface ClashList {
  readonly items: readonly Clash[];
  /** Nodes that could not be asked. */
  readonly unreachable?: readonly string[];
}

export interface InspectedClash extends Clash {
  /** The row whose last write is older comes first, unless that write is a late commit of a failed writer. */
  readonly rows: readonly { readonly key: string; readonly node: string; readonly row: RowTexts }[];
}

export interface ClashDecision {
  /** The key of the row that stays. Null: the first of `InspectedClash.rows`. */
  readonly keep: string | null;
  /** Whether rows that refer to the deleted row are changed to refer to the row that stays. */
  readonly merge: boolean;
  readonly decidedBy: string;
}

export interface ResolvedClash extends LossCounts {
  readonly id: string;
  readonly collection: string;
  readonly kept: string;
  readonly deleted: string;
  /** The node that has written the result. */
  readonly node: string;
}

interface Reached {
  readonly node: ClusterNode;
  readonly client: pg.Client;
}

/** The newest version of a row, and a node that has it. */
interface Side extends Reached {
  readonly key: KeyTexts;
  readonly version: Version;
  readonly row: RowTexts;
  /** Set if the node has this version only as a parked change or dead letter. */
  readonly unapplied?: WriteChange;
}

const connection = { application: 'pgquorum clashes', patience: 'brief', answerWithinMs: 10_000 } as const;
const waitMs = 20_000;
/** Shorter than Postgres's deadlock_timeout, so that a deadlock ends this transaction and not a user's. */
const lockTimeoutMs = 400;

const notFound = (id: string, why = ''): PgquorumError =>
  new PgquorumError('clash_not_found', `clash ${id}${why}`);

export class Clashes {
  readonly #cluster: string;
  readonly #nodes: () => readonly ClusterNode[];

  constructor(cluster: string, nodes: () => readonly ClusterNode[]) {
    this.#cluster = cluster;
    this.#nodes = nodes;
  }

  async list(collection: string | null): Promise<ClashList> {
    await using sessions = new Sessions(this.#nodes(), connection);
    const reached = await this.#reach(sessions);
    const away = this.#nodes().filter(({ name }) => !reached.some(({ node }) => node.name === name));
    const items = clashesOf(await readNoted(reached, '($1::text is null or x.collection = $1)', collection));
    return { items, ...(away.length > 0 && { unreachable: away.map(({ name }) => name) }) };
  }

  async get(id: string): Promise<InspectedClash> {
    await using sessions = new Sessions(this.#nodes(), connection);
    const { clash, sides } = await this.#inspect(await this.#reach(sessions), id);
    return {
      ...clash,
      rows: sides.map(({ key, node, row }) => ({ key: keyText(key), node: node.name, row })),
    };
  }

  async resolve(id: string, decision: ClashDecision, signal?: AbortSignal): Promise<ResolvedClash> {
    await using sessions = new Sessions(this.#nodes(), connection);
    const reached = await this.#reach(sessions);
    await findClash(reached, id); // a wrong id needs no lease
    await using leases = ownLeases({
      cluster: this.#cluster,
      node: { name: `clash ${id}` },
      nodes: this.#nodes(),
    });
    const outcome = await leases.acquire('pgquorum:clashes', { waitMs, signal });
    if (outcome.kind !== 'granted') throw new PgquorumError('timeout', 'other clashes are being resolved');
    const held = AbortSignal.any([outcome.lease.signal, ...(signal === undefined ? [] : [signal])]);
    const { clash, sides } = await this.#inspect(reached, id);
    const staying = sides.find(({ key }) => decision.keep === null || keyText(key) === decision.keep);
    if (staying === undefined) throw invalid(`keep: must be ${clash.keys.join(' or ')}`);
    const losing = sides.find((side) => side !== staying)!;
    const deciding = [losing, staying].find(({ unapplied }) => unapplied === undefined);
    if (deciding === undefined)
      throw notResolvable(`no node has applied row ${keyText(losing.key)}; ${byHand}`);
    const { collection } = clash;
    // Wait until the node that will delete the losing row has caught up. Other nodes may have just written rows that
    // refer to the losing row.
    const patience = { collections: [collection], keys: [], withinMs: waitMs, signal: held };
    if ((await drain(logsOf(reached), logsOf([deciding]), patience)).length > 0)
      throw new PgquorumError('timeout', `node ${deciding.node.name} has not caught up with the other nodes`);
    const loss = {
      collection,
      losing: losing.key,
      staying: staying.key,
      stayingRow: staying.row,
      merges: decision.merge,
      decidedBy: decision.decidedBy,
    };
    const state = await readState(staying, collection);
    const counts = await commitOn(deciding.node, held, (session) =>
      losing.unapplied === undefined
        ? replace(session, loss, state)
        : removeUnapplied(session, loss, losing.unapplied),
    );
    if (counts === null)
      throw notFound(id, `: no unique index of node ${deciding.node.name} keeps the rows apart now`);
    return {
      id,
      collection,
      kept: keyText(staying.key),
      deleted: keyText(losing.key),
      node: deciding.node.name,
      ...counts,
    };
  }

  async #reach(sessions: Sessions<ClusterNode>): Promise<Reached[]> {
    const all = await Promise.all(
      this.#nodes().map(async (node) => ({ node, client: await sessions.onIfUp(node.name) })),
    );
    return all.filter((session): session is Reached => session.client !== null);
  }

  async #inspect(reached: readonly Reached[], id: string): Promise<{ clash: Clash; sides: Side[] }> {
    const reports = await findClash(reached, id);
    const { collection, keyTexts, otherTexts } = reports[0]!;
    const sides: Side[] = [];
    for (const key of [keyTexts, otherTexts]) {
      const found = (await Promise.all(reached.map((session) => readSide(session, collection, key)))).flat();
      const isOrigin = ({ node, version }: Side): number => Number(node.number === version.dot.origin);
      const [applied] = found.toSorted(
        (a, b) => compareVersions(b.version, a.version) || isOrigin(b) - isOrigin(a),
      );
      const side = (await this.#unappliedSide(reached, { collection, key }, applied)) ?? applied;
      if (side === undefined)
        throw notResolvable(
          `no node that answers has all values of row ${keyText(key)}; if its node was removed, ${byHand}`,
        );
      if (side.version.deleted) throw notFound(id, `: row ${keyText(key)} is deleted`);
      const origin = this.#nodes().find(({ number }) => number === side.version.dot.origin);
      if (origin !== undefined && !reached.some(({ node }) => node.name === origin.name))
        throw new PgquorumError(
          'node_unreachable',
          `node ${origin.name}, which wrote row ${keyText(key)}, is down`,
        );
      sides.push(side);
    }
    // A late row is always the older one, but the other row has been acknowledged.
    const late = await awaitAll(sides.map((side) => isLate(reached, collection, side)));
    const lateness = (side: Side): number => Number(late[sides.indexOf(side)]);
    return {
      clash: clashesOf(reports)[0]!,
      sides: sides.toSorted((a, b) => lateness(a) - lateness(b) || compareVersions(a.version, b.version)),
    };
  }

  /** The newest write of a lost node that is set aside on some node, if it is newer than `applied`. */
  async #unappliedSide(
    reached: readonly Reached[],
    { collection, key }: Pick<WriteChange, 'collection' | 'key'>,
    applied: Side | undefined,
  ): Promise<Side | undefined> {
    let newest: Side | undefined;
    for (const { node, client } of reached) {
      const unapplied = await readUnapplied(client, collection, key);
      if (unapplied === undefined) continue;
      const { version } = unapplied;
      const known = newest ?? applied;
      if (known !== undefined && compareVersions(version, known.version) <= 0) continue;
      if (this.#nodes().some(({ number }) => number === version.dot.origin)) continue;
      const session = await openSession(node);
      try {
        newest = { node, client, key, version, row: await textsOfRow(session, unapplied.row!), unapplied };
      } finally {
        await session.close();
      }
    }
    // An earlier decision may be on any node that had applied the row.
    const away = this.#nodes().find(({ name }) => !reached.some(({ node }) => node.name === name));
    if (newest !== undefined && away !== undefined)
      throw new PgquorumError(
        'node_unreachable',
        `node ${away.name}, which may have row ${keyText(key)}, is down`,
      );
    return newest;
  }
}

async function isLate(
  reached: readonly Reached[],
  collection: string,
  { key, version }: Side,
): Promise<boolean> {
  const sql = `select from pgquorum.late_change l where l.collection = $1
    and hashtextextended(l.key, 0) = hashtextextended($2, 0) and (l.origin, l.counter) = ($3::integer, $4::bigint)`;
  const values = [collection, keyText(key), version.dot.origin, version.dot.counter];
  return (await awaitAll(reached.map(({ client }) => client.query(sql, values)))).some(
    ({ rows }) => rows.length > 0,
  );
}

async function readNoted(
  reached: readonly Reached[],
  condition: string,
  value: string | null,
): Promise<NotedClash[]> {
  const sql = clashesSql(condition);
  const answers = await Promise.all(reached.map(({ client }) => client.query<NotedClash>(sql, [value])));
  return answers.flatMap(({ rows }) => rows);
}

/** Returns the reports of the nodes about this clash. */
async function findClash(reached: readonly Reached[], id: string): Promise<NotedClash[]> {
  const reports = /^[0-9a-f]{16}$/.test(id) ? await readNoted(reached, `${clashIdSql} = $1`, id) : [];
  if (reports.length === 0) throw notFound(id);
  return reports;
}

/** Returns nothing if the node has no version of the key. */
async function readSide({ node, client }: Reached, collection: string, key: KeyTexts): Promise<Side[]> {
  const table = (await readCollection(client, collection))?.table;
  if (table === undefined) return [];
  const target = quoteTable({ schema: table.schema, name: table.table });
  const columns = await describeTable(client, target, ['name']);
  const { rows } = await client.query<{ fields: VersionFields; deleted: boolean; row: RowTexts | null }>(
    `select json_build_array(v.epoch::text, v.hlc::text, v.origin, v.counter::text) as fields, v.deleted,
      (select ${rowTextsSql(columns, 't')} from ${target} t where ${hasKey(table, 't')}) as row
     from ${versionTable(table)} v where ${hasKey(inVersions(table), 'v')}`,
    [JSON.stringify(key)],
  );
  return rows.map(({ fields, deleted, row }) => {
    const version = versionFrom(fields, {
      clock: {},
      deleted: deleted || row === null,
      request: null,
      crdt: null,
    });
    return { node, client, key, version, row: row ?? {} };
  });
}

async function readState({ node, client, key, unapplied }: Side, collection: string): Promise<DataChange[]> {
  await requireConfirmedOn(client, node, AbortSignal.abort());
  if (unapplied !== undefined) return [unapplied];
  const state: DataChange[] = [];
  for await (const { changes } of (await NodeSource.open(client, collection)).of([key]))
    state.push(...changes);
  return state;
}

const openSession = ({ address }: ClusterNode): Promise<ApplySession> =>
  ApplySession.open({ node: address, application: connection.application, originName: null });

/**
 * Runs `decide` in a transaction. If users hold locks on the rows, rolls back and tries again. `held` aborts when the
 * lease is lost.
 */
async function commitOn(
  node: ClusterNode,
  held: AbortSignal,
  decide: (session: ApplySession) => Promise<LossCounts | null>,
): Promise<LossCounts | null> {
  const session = await openSession(node);
  // With row-level security, a statement fails instead of missing rows.
  const settings = { lock_timeout: lockTimeoutMs, row_security: 'off' };
  const attempt = () =>
    transactionWith(session.client, { settings }, async () => {
      const counts = await decide(session);
      held.throwIfAborted();
      return counts;
    });
  try {
    return await retry(attempt, {
      on: isLockConflict,
      everyMs: 100,
      withinMs: waitMs,
      signal: held,
    });
  } catch (cause) {
    if (!isLockConflict(cause)) throw refusalOf(cause, session);
    throw new PgquorumError('timeout', `other transactions keep the rows locked on node ${node.name}`);
  } finally {
    await session.close();
  }
}

/** Replaces the losing row by the state of the row that stays. Returns null if the rows do not clash on this node. */
async function replace(
  session: ApplySession,
  loss: Loss,
  state: readonly DataChange[],
): Promise<LossCounts | null> {
  const losing = await LosingRow.lock(session, loss);
  const write = state.find(({ kind }) => kind === 'write');
  if (write === undefined || (await findBlockingRow(session, write, loss.losing)) === null) return null;
  const counts = await losing.remove();
  await session.client.query(`set local pgquorum.apply = 'on'`);
  try {
    await applyTransaction(session, { kind: 'nested', changes: state });
  } catch (cause) {
    // The row that stays may clash with a third row too. Its changes then wait on this node, and are applied when that
    // clash ends.
    if (classifyFailure(cause).kind !== 'wait-for-other') throw cause;
  }
  return counts;
}

/** The messages of Postgres may contain values, so only the names of constraints are passed on. */
function refusalOf(cause: unknown, session: ApplySession): unknown {
  if (hasCondition(cause, 'foreign_key_violation') && !session.replicaRole) return needsReplicaRole();
  if (hasCondition(cause, 'insufficient_privilege')) return notResolvable((cause as Error).message);
  if (!hasCondition(cause, 'any_integrity_constraint_violation')) return requestError(cause);
  const { constraint, column, table } = cause as Partial<Record<string, string>>;
  return notResolvable(
    `the referring rows of ${table} would violate its constraint on ${constraint ?? column}`,
  );
}
