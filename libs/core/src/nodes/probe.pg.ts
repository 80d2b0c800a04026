/**
 * The probe: whether a node answers, who it is, and whether it can serve. A process probes a node once a
 * second, with one statement, and less often while nothing happens (node.pg.ts). Status and health need
 * more, and read the report (health/status/report.pg.ts).
 */
import { monotonicMs } from '../platform/runtime.ts';
import { confirmedSql, createdWhileAbsent, publishedFingerprintSql } from '../changelog/index.pg.ts';
import { changedTablesSql, type ChangedTable } from '../tables/changed-table.ts';
import { writerLease } from '../tables/writers.ts';
import type { Prepared, Querying } from '../postgres/driver/statements.pg.ts';
import { quoteText } from '../postgres/identifier.ts';
import { msSql } from '../postgres/expressions.ts';
import { unwritableSql } from '../postgres/unwritable.pg.ts';
import { reachedSql } from '../replication/apply/reached.ts';
import { clusterVersionSql, type NodeTopology } from '../topology/index.ts';
import { graceMs, type Followed } from './catching-up.ts';
import type { Progress, Withheld } from './freshness.ts';
import { isKnownSql, repeatedQuerySql, RepeatedQuery, type Query } from './repeated-query.pg.ts';
import type { Unwritable } from '../postgres/cluster-node.ts';

/** Who a node is, and whether it can serve. Both the probe and the report begin with this. */
export interface NodeState {
  readonly number: number;
  readonly nowMs: number;
  /** The node is still copying its data, and serves no requests yet. */
  readonly joining: boolean;
  /** The node is being removed from the cluster. */
  readonly leaving: boolean;
  /** Null if the node can write. */
  readonly unwritable: Unwritable | null;
  readonly topology: NodeTopology;
}

/**
 * SQL: the rarely changing fields of a NodeState as arguments of json_build_object, with `n` as the row of
 * pgquorum.node.
 */
export const nodeStateSql = `'number', n.number, 'started', pg_postmaster_start_time(),
  'joining', n.joining_since is not null,
  'leaving', exists (select from pgquorum.member m where m.number = n.number and m.change is not null),
  'unwritable', ${unwritableSql},
  'index', (select coalesce(max(t.index), 0) from pgquorum.topology t)`;

export interface ProbeAnswer extends NodeState, Followed, Progress {
  /** Collections whose table was dropped, renamed or replaced on this node. Missing if the probe does not ask. */
  readonly changedTables?: readonly ChangedTable[];
  /** The node was declared lost, and was marked as retired when it came back. Its own topology does not show that. */
  readonly isClosed: boolean;
  /** The highest node number that the node accepts in statements. It may lag a moment behind the topology. */
  readonly highestNumber: number;
  /** The log index of the last topology with which the node was reconciled. */
  readonly reconciled: number;
  /** Collection -> the revision that the node has. */
  readonly revisions: Readonly<Record<string, number>>;
  /** The node has a decision about a transaction, or a prepared transaction named `pgquorum:...`. */
  readonly hasTransactions: boolean;
  readonly clusterVersion: number;
  /** The writer lease, as this node has it. */
  readonly writer: { readonly holder: string; readonly epoch: number } | null;
}

/**
 * The rarely changing part of a probe (repeated-query.pg.ts). `published` is included only so that a change of the
 * publication changes the hash of this part. Idle readers of the WAL then check the publication.
 */
const steady = `${nodeStateSql},
  'published', ${publishedFingerprintSql}, 'clusterVersion', ${clusterVersionSql},
  'isClosed', (select coalesce(bool_and(m.retired), false) from pgquorum.member m where m.name = n.name),
  'highestNumber', (select coalesce(max(m.number), 0) from pgquorum.member m),
  'reconciled', (select coalesce(max(t.reconciled), 0) from pgquorum.topology t),
  'revisions', (select coalesce(json_object_agg(o.collection, o.revision), '{}') from pgquorum.reconciled o),
  'writer', (select json_build_object('holder', l.holder, 'epoch', l.epoch) from pgquorum.lease l
    where l.resource = '${writerLease}'),
  'hasTransactions', exists (select from pgquorum.transaction_decision)
    or exists (select from pg_prepared_xact() x where x.gid ^@ 'pgquorum:'),
  'whole', ${confirmedSql} and not exists (select from pgquorum.source s
      where s.state = 'resync' and s.origin not in (select l.number from pgquorum.learner l))
    and not exists (select from pgquorum.pause u where u.missed and u.reason ^@ ${quoteText(createdWhileAbsent)}),
  'beats', exists (select from pgquorum.pulse b
    where b.at between statement_timestamp() - interval '2 minutes' and statement_timestamp() + interval '2 minutes')`;

/**
 * SQL: `Progress.written`, or null if that is the end of the WAL. The end of the WAL also moves without writes, and
 * peers follow it only by heartbeats. So if the heartbeats have stopped and nothing was written since, the position of
 * the last heartbeat but one counts, because the last one may not have been sent. A node that has never had a
 * heartbeat counts as sending nothing yet.
 */
const writtenSql = `(select case when count(*) = 0 then 0
    when max(b.at) < statement_timestamp() - interval '${graceMs} milliseconds'
    then min(b.position) filter (where b.dot = d.last_value and (b.dot > 1 or not d.is_called)) end
  from (select u.position, u.at, u.dot from pgquorum.pulse u order by u.position desc limit 2) b, pgquorum.dot d)`;

/** SQL: `Progress.withheld`. It costs one index probe for each collection and origin that has parked changes. */
const withheldSql = `(with recursive oldest as (
    (select k.collection, k.origin, k.position, k.commit_time from pgquorum.parked k
      order by k.collection, k.origin, k.commit_time nulls first limit 1)
    union all
    select next.* from oldest o cross join lateral (
      select k.collection, k.origin, k.position, k.commit_time from pgquorum.parked k
      where (k.collection, k.origin) > (o.collection, o.origin)
      order by k.collection, k.origin, k.commit_time nulls first limit 1) next
  ) select coalesce(json_agg(w.entry), '[]') from (
    select json_build_array(o.origin, o.collection, o.position - 1, ${msSql('o.commit_time')}) from oldest o
    union all
    select json_build_array(u.origin, u.collection) from pgquorum.pause u where u.missed
    union all
    select json_build_array(s.origin, null) from pgquorum.source s where s.state = 'resync' and s.log <> 'capture'
  ) w(entry))`;

/**
 * The part of a probe that changes all the time. If $2 is true (the node is idle), the LSNs are sent only if `steady`
 * has changed. `more` has further values that are sent with the LSNs.
 */
const movingSql = (more: string): string => `${msSql('clock_timestamp()')},
  case when not ($2 and ${isKnownSql}) then json_build_array(
  (case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_insert_lsn() end
    - '0/0'::pg_lsn)::float8,
  (select coalesce(max(b.position), 0)::float8 from pgquorum.pulse b
    where b.at < statement_timestamp() - interval '${graceMs} milliseconds'),
  (select coalesce(json_agg(json_build_array(p.origin, p.reached, p.at_ms)), '[]')
    from (select g.origin, (${reachedSql('g')})::float8 as reached, ${msSql('g.commit_time')} as at_ms
      from pgquorum.progress g join pgquorum.source s on s.origin = g.origin and s.log = g.log
      where s.log <> 'capture') p)${more}) end`;

type Steady = Omit<ProbeAnswer, 'nowMs' | 'position' | 'before' | 'applied' | 'written' | 'withheld'>;
type Positions = [
  position: number,
  before: number,
  applied: [origin: number, position: number, ms: number | null][],
  written?: number | null,
  withheld?: [origin: number, collection: string | null, position?: number | null, ms?: number | null][],
];
type Moving = [nowMs: number, positions: Positions | null, updated?: number];

/** The check of the tables is optional, because it is the only part whose cost grows with the number of collections. */
const steadyWithTables = `${steady}, 'changedTables', ${changedTablesSql}`;

export interface Probed {
  readonly answer: ProbeAnswer;
  readonly askedAtMs: number;
  /** Something other than times and positions differs from the last answer. */
  readonly hasChanged: boolean;
  /** False if the node sent no positions. `answer` then has those of an earlier probe. */
  readonly hasPositions: boolean;
  readonly hasUpdated: boolean;
}

/** The probes of one node. */
export class Probe {
  readonly #query = new RepeatedQuery<Steady, Moving>();
  /** The last positions that the node has sent. The first answer always has positions. */
  #positions: Positions = [0, 0, []];

  readonly #steady: string;
  readonly #moving: string;
  readonly #plain: Query;
  readonly #servesReads: boolean;

  /**
   * Only a process that serves reads asks for `written` and `withheld`. It also asks an idle node for its positions,
   * because the first read after a pause must know which replicas are fresh.
   */
  constructor({
    checksTables,
    servesReads,
  }: {
    readonly checksTables: boolean;
    readonly servesReads: boolean;
  }) {
    this.#servesReads = servesReads;
    this.#steady = checksTables ? steadyWithTables : steady;
    this.#moving = movingSql(servesReads ? `, ${writtenSql}, ${withheldSql}` : '');
    this.#plain = {
      name: checksTables ? 'probe' : 'watch',
      text: repeatedQuerySql({ steady: this.#steady, moving: this.#moving }),
    };
  }

  #with({ name, text }: Prepared): Query {
    const head = `with updated as (${text} returning true)`;
    return {
      name,
      text: repeatedQuerySql({
        head,
        steady: this.#steady,
        moving: `${this.#moving}, (select count(*) from updated)`,
      }),
    };
  }

  /** For `update`, see `StatusSession.probeWith`. */
  async ask(client: Querying, isIdle: boolean, update?: Prepared): Promise<Probed> {
    const askedAtMs = monotonicMs();
    const asked = update === undefined ? this.#plain : this.#with(update);
    const isBrief = isIdle && !this.#servesReads;
    const found = await this.#query.ask(client, asked, isBrief ? 't' : 'f', ...(update?.values ?? []));
    const [nowMs, positions, updated = 0] = found.moving;
    const [position, before, edges, written, kept = []] = (this.#positions = positions ?? this.#positions);
    const applied = Object.fromEntries(edges.map(([origin, at, ms]) => [origin, { position: at, ms }]));
    const withheld = kept.map(([origin, collection, at, ms = null]): Withheld => ({
      origin,
      collection,
      before: at == null ? null : { position: at, ms },
    }));
    const answer = {
      ...found.steady,
      nowMs,
      position,
      before,
      applied,
      written: written ?? position,
      withheld,
    };
    const { hasChanged } = found;
    return { answer, askedAtMs, hasChanged, hasPositions: positions !== null, hasUpdated: updated > 0 };
  }
}
