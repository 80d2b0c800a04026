/**
 * Notices that applications search a large collection by a plain `order by embedding <=> …`, which cannot use the index
 * `async`. The loop `indexes` of a replicator runs the rounds, and health reports the result.
 *
 * Two signs must agree. The statistics show that the table was read whole, but not by whom. pg_stat_activity shows such
 * a statement in a session that is not ours, but not its plan. The sessions are read only after the first sign.
 */
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { until, type Schedule } from '#core/platform/loops.ts';
import { isStatementError } from '#core/postgres/classify.ts';
import { columnsFrom } from '#core/postgres/columns.pg.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import type { WorkChecks } from '#core/postgres/work-checks.pg.ts';

/** A smaller table is read fast enough. */
const rowsMin = 10_000;
/** A round reads the sessions if a table was read whole this often since the previous round. */
const scansMin = 3;
const sampleEveryMs = 250;
/** Searches are reported if two rounds have seen them within this many rounds, and until as many have seen none. */
const rememberedRounds = 10;

interface Table {
  readonly edition: number;
  readonly rows: number;
  /** The rows that sequential scans have read so far. */
  readonly read: number;
  readonly isReported: boolean;
}

const editionsSql = 'pgquorum.index_edition g join pgquorum.collection c on c.name = g.collection';

/** SQL: whether pgvector indexes the column of the edition `g`, as a plain `order by` needs it. Takes no lock. */
const hasPgvectorIndexSql = `exists (select from pg_index x join pg_class r on r.oid = x.indexrelid
      join pg_am m on m.oid = r.relam
      join ${columnsFrom('number')} a on a.relation = x.indrelid and a.number = x.indkey[0]
    where x.indrelid = g.relation and x.indisvalid and x.indpred is null
      and m.amname in ('hnsw', 'ivfflat') and a.name = (g.vectors ->> 'column')::name)`;

/** For health: the rows of `PlainSearches`. */
export const plainSearchesSql = `select c.name as collection, g.rows, c.definition,
    format('%I.%I', c.table_schema, c.table_name) as "table", quote_ident(g.vectors ->> 'column') as "column",
    c.partitions <> '{}' as "isPartitioned"
  from ${editionsSql} where g.has_plain_searches and not ${hasPgvectorIndexSql} order by c.name`;

const tablesSql = `(select json_agg(json_build_object('edition', g.number, 'rows', g.rows,
    'isReported', g.has_plain_searches, 'read', (select sum(pg_stat_get_tuples_returned(t))
      from unnest(c.relation::oid || array(select p::oid from jsonb_object_keys(c.partitions) p)) t)))
  from ${editionsSql} where g.has_plain_searches
    or g.state = 'ready' and g.rows >= ${rowsMin} and not ${hasPgvectorIndexSql})`;

/** SQL: the words of a text between spaces, so that one name is not found inside another. */
const wordsSql = (text: string): string =>
  String.raw`regexp_replace(lower(' ' || ${text} || ' ') collate "C", '\W+', ' ', 'g')`;

/**
 * The editions among $1 whose table is searched by a running statement, or by one that has ended within $2 ms. A
 * statement that takes less than 0.1 µs a row has not read all rows. Postgres truncates the text, so a long vector can
 * hide the name of the table. The session's lock then identifies it.
 */
const searchedSql = String.raw`with statement as materialized (
    select a.pid, ${wordsSql('a.query')} as words, e.at - a.query_start as duration
    from pg_stat_activity a,
      lateral (select case a.state when 'active' then clock_timestamp() else a.state_change end as at) e
    where a.datname = current_database() and a.application_name !~ '^pgquorum'
      and a.query ~ '<[-=#+~%]>' and a.query !~* 'pgquorum\W+search'
      and e.at > clock_timestamp() - $2 * interval '1 ms')
  select g.number from ${editionsSql} where g.number = any($1) and exists (
    select from statement s where s.duration >= g.rows / 10 * interval '1 microsecond'
      and strpos(s.words, ${wordsSql(`(g.vectors ->> 'column')`)}) > 0
      and case when strpos(s.words, ${wordsSql('c.table_name')}) > 0 then true
        else exists (select from pg_locks l where l.pid = s.pid and l.relation = c.relation) end)`;

export class PlainSearchWatch {
  readonly #node: NodeAddress;
  readonly #checks: WorkChecks;
  #round = 0;
  /** By edition: `read` in the previous round, and the last round that has seen a search. */
  #known = new Map<number, { readonly read: number; readonly seenIn: number }>();

  constructor(node: NodeAddress, checks: WorkChecks) {
    this.#node = node;
    this.#checks = checks;
  }

  async round(schedule: Schedule): Promise<void> {
    const round = (this.#round += 1);
    const known = this.#known;
    const tables = (await this.#checks.ask<Table[] | null>(tablesSql)) ?? [];
    const scanned = tables.flatMap(({ edition, rows, read }) =>
      rows >= rowsMin && read - (known.get(edition)?.read ?? read) >= scansMin * rows ? edition : [],
    );
    const seen = await this.#sample(scanned, schedule);
    this.#known = new Map();
    for (const { edition, read, isReported } of tables) {
      const seenIn = known.get(edition)?.seenIn ?? (isReported ? round : -Infinity);
      this.#known.set(edition, { read, seenIn: seen.has(edition) ? round : seenIn });
      const isSearched = round - seenIn <= rememberedRounds && (isReported || seen.has(edition));
      if (isSearched !== isReported) await this.#report(edition, isSearched);
    }
  }

  /** Reads the sessions repeatedly, because a session that commits after its search shows it only while it runs. */
  async #sample(editions: readonly number[], { everyMs, signal }: Schedule): Promise<Set<number>> {
    const seen = new Set<number>();
    const query = { name: 'plain searches', text: searchedSql, values: [editions, everyMs] };
    const hasSeenAll = async (): Promise<boolean> => {
      const { rows } = await this.#checks.use((client) => client.query<{ number: number }>(query));
      for (const { number } of rows) seen.add(number);
      return seen.size === editions.length;
    };
    if (editions.length > 0)
      await until(hasSeenAll, { everyMs: sampleEveryMs, withinMs: everyMs / 2, signal });
    return seen;
  }

  async #report(edition: number, isSearched: boolean): Promise<void> {
    try {
      await withConnection(this.#node, { application: 'pgquorum indexes' }, (client) =>
        client.query('update pgquorum.index_edition set has_plain_searches = $2 where number = $1', [
          edition,
          isSearched,
        ]),
      );
    } catch (cause) {
      // The node cannot write now. A later round tries again.
      if (!isStatementError(cause)) throw cause;
    }
  }
}
