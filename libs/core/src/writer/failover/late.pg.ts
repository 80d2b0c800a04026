/**
 * Shows and dismisses late transactions (docs/guides/failover.md). Each node records those that it reads after the
 * failover, but only the record of the successor is complete. So all nodes are asked, and its answer is preferred.
 *
 * What has become of a row is not recorded. It follows from the conflicts, the parked changes and the clashes.
 */
import { TopologyStore } from '../../topology/index.pg.ts';
import type { Topology } from '../../topology/index.ts';
import { epochSql } from '../../tables/epoch.ts';
import { peerConnection } from '../../tables/shard-map.pg.ts';
import { writerSetting } from '../../tables/writers.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { invalid } from '../../platform/requests/fields.ts';
import { limitDefault, type PageFields } from '../../platform/requests/list-query.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { clashIdSql } from '../../replication/index.ts';
import { writerSettingOf, type Cut } from '../rules/terms.ts';

/**
 * `stayed`: no later write was in its way. `lost`: a later write has won, and a conflict has the row. `won`: it has
 * replaced a concurrent write, which a conflict has. `waits`: it is not applied yet. `refused`: it is a dead letter.
 * `dropped`: its collection was dropped, before or after it arrived.
 */
const rowOutcomes = ['stayed', 'lost', 'won', 'waits', 'refused', 'dropped'] as const;
type RowOutcome = (typeof rowOutcomes)[number];

export interface LateTransaction {
  readonly id: string;
  /** The old writer, and the next one. */
  readonly node: string;
  readonly successor: string;
  readonly committedAt: string;
  readonly collections: readonly string[];
  readonly rows: Readonly<Record<RowOutcome, number>>;
  readonly clashes: number;
}

export interface LateRow {
  readonly collection: string;
  readonly key: string;
  readonly deleted: boolean;
  readonly values: Readonly<Record<string, unknown>> | null;
  /** The columns that `values` lacks. */
  readonly omitted: readonly string[];
  readonly outcome: RowOutcome;
  readonly conflict: string | null;
  /** `acknowledgedKey` is the row of a later writer that has the same unique value. */
  readonly clash: { readonly id: string; readonly index: string; readonly acknowledgedKey: string } | null;
}

export interface InspectedLateTransaction extends LateTransaction {
  readonly writes: readonly LateRow[];
  readonly nextCursor?: string;
}

export interface LatePage {
  readonly items: readonly LateTransaction[];
  readonly nextCursor?: string;
  /** The failovers whose late transactions may be missing from the list, now or for ever. */
  readonly incomplete: readonly {
    readonly node: string;
    readonly successor: string;
    readonly reason: string;
  }[];
}

/** A transaction by the number of its node and its position. Its id is `<number>.<position>`. */
type Place = readonly [origin: number, position: number];

interface Listed extends Omit<LateTransaction, 'id'> {
  readonly place: Place;
  readonly isOfSuccessor: boolean;
}

const sameKeySql = (other: string): string => `(${other}.collection, ${other}.key) = (r.collection, r.key)`;
const isSetAsideSql = (table: string): string =>
  `exists (select from pgquorum.${table} s
    where ${sameKeySql('s')} and (s.origin, s.position) = (r.origin, r.position))`;
/** Several late writes of a row may be merged as one. So a write shares the conflict of a later one of its failover. */
const isLaterLateSql = (
  origin: string,
  counter: string,
): string => `${origin} = r.origin and ${counter} >= r.counter
  and exists (select from pgquorum.late_change o where o.collection = r.collection
    and hashtextextended(o.key, 0) = hashtextextended(r.key, 0) and (o.origin, o.counter) = (r.origin, ${counter}))`;

/** The rows `r` of pgquorum.late_row, with their outcomes `o` and their clashes `x`. */
const rowsSql = `pgquorum.late_row r left join lateral (
    select c.id, ${isLaterLateSql('c.loser_origin', 'c.loser_counter')} as has_lost from pgquorum.conflict c
    where ${sameKeySql('c')} and (${isLaterLateSql('c.loser_origin', 'c.loser_counter')}
      or c.loser_origin <> r.origin and ${isLaterLateSql('c.winner_origin', 'c.winner_counter')})
    order by 2 desc, c.loser_counter limit 1
  ) c on true
  left join pgquorum.clash x on ${sameKeySql('x')}
  cross join lateral (select case when r.collection_epoch < ${epochSql('r.collection')}
      or r.collection not in (select k.name from pgquorum.collection k) then 'dropped'
    when c.has_lost then 'lost' when ${isSetAsideSql('dead_letter')} then 'refused'
    when ${isSetAsideSql('parked')} or pgquorum.applied_position(r.origin, 0) < r.position then 'waits'
    when c.id is not null then 'won' else 'stayed' end) o (outcome)`;

const countsSql = rowOutcomes
  .map((name) => `'${name}', count(*) filter (where o.outcome = '${name}')`)
  .join();

/** $1 and $2 are the place of the first transaction. */
const listSql = `select json_build_array(r.origin, r.position) as place, r.node, r.successor,
    r.successor = (select n.name from pgquorum.node n) as "isOfSuccessor",
    to_char(min(r.commit_time) at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"') as "committedAt",
    array_agg(distinct r.collection) as collections, count(x.key)::integer as clashes,
    json_build_object(${countsSql}) as rows
  from ${rowsSql} where (r.origin, r.position) in (
    select distinct f.origin, f.position from pgquorum.late_row f
    where (f.origin, f.position) >= ($1::integer, $2::bigint) order by 1, 2 limit $3)
  group by r.origin, r.position, r.node, r.successor`;

const writesSql = `select r.collection, r.key, r.deleted, r.row_values as values, r.omitted, o.outcome,
    c.id as conflict, case when x.key is not null then json_build_object('id', ${clashIdSql}, 'index', x.index_name,
      'acknowledgedKey', x.other) end as clash
  from ${rowsSql} where (r.origin, r.position) = ($1::integer, $2::bigint)
  order by r.counter, r.collection, r.key limit $3 offset $4`;

const lastSql = `select r.cut_epoch::float8 as epoch, r.origin as number, max(r.position)::float8 as position
  from pgquorum.late_row r group by 1, 2`;

const connection = { ...peerConnection, answerWithinMs: 20_000 };

const idOf = (place: Place): string => place.join('.');
const notFound = (id: string): PgquorumError =>
  new PgquorumError('late_transaction_not_found', `transaction ${id}`);

function placeOf(id: string): Place | null {
  const [, origin, position] = /^(\d{1,4})\.(\d{1,15})$/.exec(id) ?? [];
  return origin === undefined ? null : [Number(origin), Number(position)];
}

const badCursor = (): PgquorumError =>
  invalid('cursor: must be a cursor from an earlier answer of this list');

function whyIncomplete(
  { node, successor, state, isUnknown }: Cut,
  answering: readonly string[],
): string | null {
  if (isUnknown) return `${successor} could not read all of the log of ${node}`;
  if (state === 'dismissed' || state === 'closed') return null;
  if (!answering.includes(successor)) return `${successor}, which has the record, does not answer`;
  return state === 'awaited' ? `${successor} has not yet read the log of ${node} to its end` : null;
}

export class LateTransactions implements AsyncDisposable {
  readonly #store: TopologyStore;
  readonly #sessions: Sessions<ClusterNode>;

  constructor(nodes: readonly ClusterNode[]) {
    this.#store = new TopologyStore(nodes);
    this.#sessions = new Sessions(nodes, connection);
  }

  /** The transactions of each node are in the order of their commits. */
  async list({ limit = limitDefault, cursor = '0.0' }: PageFields): Promise<LatePage> {
    const from = placeOf(cursor);
    if (from === null) throw badCursor();
    const { cuts } = writerSettingOf(await this.#store.read());
    const found = await this.#find(from, limit + 1);
    const answering = (await this.#sessions.onLive()).map(({ name }) => name);
    const incomplete = cuts.flatMap((cut) => {
      const reason = whyIncomplete(cut, answering);
      return reason === null ? [] : { node: cut.node, successor: cut.successor, reason };
    });
    const items = found.slice(0, limit).map(({ shown }) => shown);
    return { items, incomplete, ...(found.length > limit && { nextCursor: found[limit]!.shown.id }) };
  }

  async get(
    id: string,
    { limit = limitDefault, cursor = '0' }: PageFields,
  ): Promise<InspectedLateTransaction> {
    if (!/^\d{1,9}$/.test(cursor)) throw badCursor();
    const { shown, place, client } = await this.#one(id);
    const { rows } = await client.query<LateRow>(writesSql, [...place, limit + 1, cursor]);
    const next = rows.length > limit && { nextCursor: String(Number(cursor) + limit) };
    return { ...shown, writes: rows.slice(0, limit), ...next };
  }

  /**
   * Dismisses a transaction and the earlier ones of its node. Without an id, it dismisses all that are recorded now,
   * and accepts that others are unknown. No row changes.
   */
  async dismiss(through: string | undefined, by: string): Promise<LatePage> {
    const place = through === undefined ? undefined : (await this.#one(through)).place;
    const live = await this.#sessions.onLive();
    type Last = Pick<Cut, 'epoch' | 'number' | 'position'>;
    const lasts = (await awaitAll(live.map(({ client }) => client.query<Last>(lastSql)))).flatMap(
      ({ rows }) => rows,
    );
    const dismissed = (cut: Cut): Cut => {
      if (place !== undefined && place[0] !== cut.number) return cut;
      // A later cut of the same node may cover the same transactions.
      const ends = lasts.flatMap(({ epoch, number, position }) =>
        number === cut.number && epoch <= cut.epoch ? position : [],
      );
      const last = Math.min(Math.max(-1, ...ends), place?.[1] ?? Infinity);
      return {
        ...cut,
        position: Math.max(cut.position, last + 1),
        isUnknown: cut.isUnknown && place !== undefined,
      };
    };
    const valueFor = (before: Topology) => ({
      ...writerSettingOf(before),
      cuts: writerSettingOf(before).cuts.map(dismissed),
    });
    if (writerSettingOf(await this.#store.read()).cuts.length > 0) {
      const { topology } = await this.#store.set(writerSetting, valueFor, by);
      const knows = async ({ client }: (typeof live)[number]): Promise<boolean> =>
        (await client.query('select from pgquorum.topology t where t.index >= $1', [topology.index]))
          .rowCount === 1;
      await until(async () => (await awaitAll(live.map(knows))).every(Boolean), {
        everyMs: 50,
        withinMs: 2000,
      });
    }
    return this.list({});
  }

  async #one(id: string) {
    const place = placeOf(id);
    const [found] = place === null ? [] : await this.#find(place, 1);
    if (found?.shown.id !== id) throw notFound(id);
    return found;
  }

  async #find(from: Place, limit: number) {
    const answers = await awaitAll(
      (await this.#sessions.onLive()).map(async ({ client }) =>
        (await client.query<Listed>(listSql, [...from, limit])).rows.map(
          ({ place, isOfSuccessor, ...rest }) => {
            return { place, isOfSuccessor, client, shown: { id: idOf(place), ...rest } };
          },
        ),
      ),
    );
    const sorted = answers
      .flat()
      .toSorted(
        (a, b) =>
          a.place[0] - b.place[0] ||
          a.place[1] - b.place[1] ||
          Number(b.isOfSuccessor) - Number(a.isOfSuccessor),
      );
    return sorted.filter(({ shown }, at) => shown.id !== sorted[at - 1]?.shown.id).slice(0, limit);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await awaitAll([this.#sessions.close(), this.#store[Symbol.asyncDispose]()]);
  }
}
