/**
 * The leases in the tables of one node (migrations/000012_leases.sql). Only the node's Raft member writes them, each
 * command in one statement.
 */
import type pg from 'pg';
import { runPrepared, type Querying } from '../../postgres/driver/statements.pg.ts';
import { ownPrefix, type LeaseState } from '../lease-state.ts';

/** SQL: the row `l` of pgquorum.lease as a Lease. */
export const leaseJsonSql = `(l.details || jsonb_build_object('resource', l.resource, 'holder', l.holder,
  'epoch', l.epoch))`;
/** SQL: the row `s` of pgquorum.lease_session as a SessionState. */
export const sessionJsonSql = `jsonb_build_object('id', s.id::text, 'opened', s.opened, 'last', s.last,
  'touched', s.touched)`;

/**
 * $1 is the new log index, $2 the log index that the node must have now, $3 the leases to write, $4 the sessions to
 * write, $7 the number of the last writer generation, $8 the ceiling. If a lease ends, the statement takes the lease
 * lock before it changes anything. A witness stores no events, because nobody would read or delete them.
 */
const storeSql = (gone: { readonly leases: string; readonly sessions: string }): string => `with given as (
    select g.lease ->> 'resource' as resource, g.lease ->> 'holder' as holder, (g.lease ->> 'epoch')::bigint as epoch,
      g.lease - array['resource', 'holder', 'epoch'] as details
    from jsonb_array_elements($3) g(lease)
  ), ended as (
    select l.resource, l.holder, l.epoch from pgquorum.lease l where ${gone.leases}
    union all
    select l.resource, l.holder, l.epoch from given g, lateral (
      select l.resource, l.holder, l.epoch from pgquorum.lease l where l.resource = g.resource and l.epoch <> g.epoch
      offset 0) l
  ), moved as (
    update pgquorum.topology set lease_index = $1, lease_generations = $7, lease_ceiling = $8
    where lease_index = $2
      and (select case when exists (select from ended) then pgquorum.take_lease_lock() else true end)
    returning 1
  ), gone as (
    delete from pgquorum.lease l where ${gone.leases} and exists (select from moved)
  ), put as (
    insert into pgquorum.lease (resource, holder, epoch, details)
    select g.resource, g.holder, g.epoch, g.details from given g where exists (select from moved)
    on conflict (resource) do update set holder = excluded.holder, epoch = excluded.epoch, details = excluded.details
  ), closed as (
    delete from pgquorum.lease_session s where ${gone.sessions} and exists (select from moved)
  ), opened as (
    insert into pgquorum.lease_session (id, opened, last, touched)
    select g.id, g.opened, g.last, g.touched
    from jsonb_to_recordset($4) g(id bigint, opened bigint, last bigint, touched bigint)
    where exists (select from moved)
    on conflict (id) do update set opened = excluded.opened, last = excluded.last, touched = excluded.touched
  ), emitted as (
    insert into pgquorum.event (type, body)
    select 'lease', jsonb_build_object('happened', e.happened, 'resource', e.resource, 'holder', e.holder,
      'epoch', e.epoch::text)
    from (select 'ended' as happened, e.resource, e.holder, e.epoch from ended e
      union all select 'granted', g.resource, g.holder, g.epoch from given g where g.epoch > $2) e
    where not starts_with(e.resource, '${ownPrefix}') and exists (select from moved, pgquorum.node) order by e.epoch
  )
  select from moved`;

/** $5 and $6 list the leases and the sessions to delete. */
const change = {
  name: 'change leases',
  text: storeSql({ leases: 'l.resource = any ($5)', sessions: 's.id = any ($6)' }),
};
/** $5 and $6 list the leases and the sessions to keep. All others are deleted. */
const replace = {
  name: 'replace leases',
  text: storeSql({ leases: 'l.resource <> all ($5)', sessions: 's.id <> all ($6)' }),
};

type Client = Querying & Pick<pg.ClientBase, 'query'>;

type LeaseCounts = Pick<LeaseState, 'index' | 'generations' | 'ceilingMs'>;

export async function leaseCounts(client: Client): Promise<LeaseCounts> {
  const { rows } = await client.query<LeaseCounts>(
    `select t.lease_index::float8 as index, t.lease_generations::float8 as generations,
      t.lease_ceiling::float8 as "ceilingMs" from pgquorum.topology t`,
  );
  return rows[0] ?? { index: Infinity, generations: 0, ceilingMs: 0 };
}

/**
 * Does nothing if the node has this state or a newer one. If the node has the state `before`, only the changes are
 * written.
 */
export async function storeLeases(client: Client, state: LeaseState, before?: LeaseState): Promise<void> {
  const { index, generations, ceilingMs, leases, sessions } = state;
  const write = async (statement: typeof change, expected: number, rows: unknown[][], names: string[][]) => {
    const values = [
      index,
      expected,
      ...rows.map((tableRows) => JSON.stringify(tableRows)),
      ...names,
      generations,
      ceilingMs,
    ];
    return (await runPrepared(client, { ...statement, values })).rowCount === 1;
  };
  if (before !== undefined) {
    const rows = [changed(before.leases, leases), changed(before.sessions, sessions)];
    const names = [deleted(before.leases, leases), deleted(before.sessions, sessions)];
    if (await write(change, before.index, rows, names)) return;
  }
  const rows = [[...leases.values()], [...sessions.values()]];
  for (;;) {
    const { index: stored } = await leaseCounts(client);
    if (stored >= index || (await write(replace, stored, rows, [[...leases.keys()], [...sessions.keys()]])))
      return;
  }
}

/** A command replaces each object that it changes, so comparing by identity finds the changes. */
const changed = <T>(before: ReadonlyMap<string, T>, after: ReadonlyMap<string, T>): T[] =>
  [...after].flatMap(([name, value]) => (before.get(name) === value ? [] : [value]));
const deleted = (before: ReadonlyMap<string, unknown>, after: ReadonlyMap<string, unknown>): string[] =>
  [...before.keys()].filter((name) => !after.has(name));

export async function isCurrent(client: Client): Promise<boolean> {
  const found = await client.query(
    'select from pgquorum.topology t where t.current_since = pg_postmaster_start_time()',
  );
  return found.rowCount === 1;
}

/**
 * Records that the node has caught up since its server started. The caller must have applied, on this connection, all
 * commands that were decided before that start.
 */
export async function noteCurrent(client: Client): Promise<void> {
  await client.query('update pgquorum.topology set current_since = pg_postmaster_start_time()');
}
