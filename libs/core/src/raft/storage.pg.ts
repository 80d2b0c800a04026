/**
 * Keeps a Raft member in tables of its node's own database (migrations/000010_consensus.sql).
 *
 * - Each write is one statement, and so one transaction. It changes nothing if another process has opened the storage
 *   since, because opening increases the epoch. So a process that was frozen can neither vote nor confirm anything when
 *   it wakes.
 * - A database that was promoted, restored from a backup or copied to another server may lack the last votes. All of
 *   these begin with a start of its server. So after each start the member first asks the others (core/recovery.ts),
 *   unless its process remembers its last write and finds that write in the database.
 */
import type pg from 'pg';
import { PgquorumError } from '../platform/errors/error.ts';
import { randomId } from '../platform/runtime.ts';
import { closeClient, connect, type Server } from '../postgres/connect.pg.ts';
import { noMembers, type Membership, type MembershipChange } from './core/membership.ts';
import type { Entry, Proposal } from './core/message.ts';
import type { NodeId } from './core/quorum.ts';
import type { Starts } from './core/recovery.ts';
import type { RaftStorage, RaftWrite, StoredRaft } from './ports.ts';
import { decode, encode } from './wire.ts';

/** Numbers come as text, because they are bigint. */
interface Row {
  epoch: string;
  member: NodeId;
  may_have_lost: boolean;
  nonce: string | null;
  term: string;
  vote: NodeId | null;
  committed: string;
  base_index: string;
  base_term: string;
  snapshot_index: string;
  snapshot_term: string;
  membership: Membership | null;
  state: Buffer | null;
  starts: Starts;
  floor_index: string;
  floor_term: string;
}

const answerWithinMs = 10_000;

/**
 * What a process remembers between runs of a member: the nonce of the last write, and of the next one while that may or
 * may not be committed. Each write replaces the nonce in the database. So a database that has one of these nonces has
 * lost no earlier write.
 */
export interface RaftMemory {
  nonces: readonly string[];
}

/** SQL: changes when the database is promoted, recovered to a point in time, or loaded into another server. */
export const lineageSql = `(coalesce((select system_identifier::text from pg_control_system()), 'unknown') || '/' ||
  substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8))`;

const takeOverSql = `insert into pgquorum.raft as r (epoch, member, server_started, lineage)
  values (1, $1, pg_postmaster_start_time(), ${lineageSql})
  on conflict (only_row) do update set epoch = r.epoch + 1,
    server_started = case when r.nonce = any ($2) then excluded.server_started else r.server_started end,
    lineage = case when r.nonce = any ($2) then excluded.lineage else r.lineage end
  returning r.*, r.server_started <> pg_postmaster_start_time() as may_have_lost`;

/** Resets the storage for a new member number. The epoch stays, so that earlier processes remain locked out. */
const beginAnewSql = `with anew as (
  update pgquorum.raft set member = $1, server_started = pg_postmaster_start_time(), lineage = ${lineageSql},
    nonce = default,
    term = default, vote = default, committed = default, base_index = default, base_term = default,
    snapshot_index = default, snapshot_term = default, membership = default, state = default,
    starts = default, floor_index = default, floor_term = default
  where epoch = $2 returning 1
)
delete from pgquorum.raft_entry where exists (select from anew)`;

const entriesSql = 'select index, term, kind, data from pgquorum.raft_entry order by index';

/** An entry whose index exists already is updated, because one statement cannot delete a row and insert it again. */
const writeSql = `
  with owned as (
    update pgquorum.raft r set
      term = coalesce($2, r.term), vote = case when $2::bigint is null then r.vote else $3::integer end,
      committed = coalesce($4, r.committed),
      base_index = coalesce($5, r.base_index), base_term = coalesce($6, r.base_term),
      snapshot_index = coalesce($7, r.snapshot_index), snapshot_term = coalesce($8, r.snapshot_term),
      membership = coalesce($9, r.membership), state = coalesce($10, r.state),
      starts = coalesce($16, r.starts),
      floor_index = coalesce($17, r.floor_index), floor_term = coalesce($18, r.floor_term),
      server_started = case when $17::bigint is null then r.server_started else pg_postmaster_start_time() end,
      lineage = case when $17::bigint is null then r.lineage else ${lineageSql} end, nonce = coalesce($19, r.nonce)
    where r.epoch = $1
    returning 1
  ), deleted as (
    delete from pgquorum.raft_entry e
    where (e.index <= $5 or e.index > $11) and exists (select from owned)
  ), added as (
    insert into pgquorum.raft_entry (index, term, kind, data)
    select a.index, a.term, a.kind, a.data
    from unnest($12::bigint[], $13::bigint[], $14::text[], $15::bytea[]) as a (index, term, kind, data)
    where exists (select from owned)
    on conflict (index) do update set term = excluded.term, kind = excluded.kind, data = excluded.data
  )
  select from owned`;

export class PostgresRaftStorage implements RaftStorage {
  readonly #node: Server | { readonly client: pg.Client };
  readonly #member: NodeId;
  #client: pg.Client | undefined;
  readonly #memory: RaftMemory;
  #epoch = '0';
  #mayHaveLost = false;

  /**
   * If the member number differs from the stored one, the storage begins empty. A given connection may be shared with
   * others, and stays open.
   */
  constructor(
    node: Server | { readonly client: pg.Client },
    member: NodeId,
    memory: RaftMemory = { nonces: [] },
  ) {
    this.#memory = memory;
    this.#node = node;
    this.#member = member;
  }

  /**
   * The epoch that `open` has set. If pgquorum.raft has another epoch, another process has opened the storage since.
   */
  get epoch(): string {
    return this.#epoch;
  }

  async open(): Promise<StoredRaft | undefined> {
    const node = this.#node;
    const client =
      'client' in node ? node.client : await connect(node, { application: 'pgquorum raft', answerWithinMs });
    this.#client = client;
    const { rows } = await client.query<Row>(takeOverSql, [this.#member, this.#memory.nonces]);
    const row = rows[0]!;
    this.#epoch = row.epoch;
    this.#memory.nonces = this.#memory.nonces.filter((nonce) => nonce === row.nonce);
    if (row.member !== this.#member) {
      await client.query(beginAnewSql, [this.#member, this.#epoch]);
      return undefined;
    }
    this.#mayHaveLost = row.may_have_lost;
    if (row.term === '0' && !row.may_have_lost) return undefined;
    const { rows: entries } = await client.query<EntryRow>(entriesSql);
    // Fails if another process has taken over meanwhile. The entries may then not match the row of pgquorum.raft that
    // was read before them.
    await this.write({});
    return storedOf(row, entries);
  }

  async write({
    hardState,
    snapshot,
    base,
    replaceFrom,
    entries = [],
    starts,
    floor,
  }: RaftWrite): Promise<void> {
    const rows = entries.map(rowOf);
    const lastKept = replaceFrom === undefined ? null : replaceFrom + entries.length - 1;
    // While a restarted member waits for the other voters, it neither votes nor confirms entries. So it leaves the
    // stored nonce unchanged: another process may remember that nonce, and can then skip the recovery.
    this.#mayHaveLost &&= floor === undefined;
    const nonce = this.#mayHaveLost ? null : randomId();
    if (nonce !== null) this.#memory.nonces = [...this.#memory.nonces, nonce];
    const { rowCount } = await this.#client!.query({
      name: 'raft write',
      text: writeSql,
      values: [
        this.#epoch,
        hardState?.term ?? null,
        hardState?.vote ?? null,
        hardState?.commit ?? null,
        base?.index ?? null,
        base?.term ?? null,
        snapshot?.index ?? null,
        snapshot?.term ?? null,
        snapshot === undefined ? null : JSON.stringify(snapshot.membership),
        snapshot === undefined ? null : Buffer.from(snapshot.data),
        lastKept,
        rows.map(({ index }) => index),
        rows.map(({ term }) => term),
        rows.map(({ kind }) => kind),
        rows.map(({ data }) => data),
        starts === undefined ? null : JSON.stringify(starts),
        floor?.index ?? null,
        floor?.term ?? null,
        nonce,
      ],
    });
    if (nonce !== null) this.#memory.nonces = rowCount === 0 ? [] : [nonce];
    if (rowCount === 0)
      throw new PgquorumError('lock_lost', `another process has taken over Raft member ${this.#member}`);
  }

  async close(): Promise<void> {
    if (this.#client !== undefined && !('client' in this.#node)) await closeClient(this.#client);
  }
}

interface EntryRow {
  readonly index: string;
  readonly term: string;
  readonly kind: Proposal['kind'];
  readonly data: Buffer;
}

function rowOf(entry: Entry): { index: number; term: number; kind: string; data: Buffer } {
  const { index, term, kind } = entry;
  switch (entry.kind) {
    case 'data':
      return { index, term, kind, data: Buffer.from(entry.data) };
    case 'refused':
      return { index, term, kind, data: Buffer.from(entry.context) };
    case 'membership':
      return { index, term, kind, data: Buffer.from(encode(entry.change)) };
  }
}

function entryOf({ kind, data, ...row }: EntryRow): Entry {
  const position = { index: Number(row.index), term: Number(row.term) };
  switch (kind) {
    case 'data':
      return { ...position, kind, data };
    case 'refused':
      return { ...position, kind, context: data };
    case 'membership':
      return { ...position, kind, change: decode(data.toString()) as MembershipChange };
  }
}

/** A node that has joined a moment ago has no snapshot yet. */
function storedOf(row: Row, entries: readonly EntryRow[]): StoredRaft {
  const term = Number(row.term);
  return {
    hardState: term === 0 ? undefined : { term, vote: row.vote ?? undefined, commit: Number(row.committed) },
    snapshot: {
      index: Number(row.snapshot_index),
      term: Number(row.snapshot_term),
      membership: row.membership ?? noMembers,
      data: row.state ?? new Uint8Array(),
    },
    base: { index: Number(row.base_index), term: Number(row.base_term) },
    entries: entries.map(entryOf),
    starts: row.starts,
    floor: { index: Number(row.floor_index), term: Number(row.floor_term) },
    mayHaveLost: row.may_have_lost,
  };
}
