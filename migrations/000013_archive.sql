-- The archive: the changes of this node that are copied to a backup target after each scheduled backup.

create table pgquorum.archive (
  slot text collate "C" not null,
  backup text collate "C" not null,
  place text collate "C" not null,
  number smallint not null,
  tables jsonb,
  fingerprints jsonb,
  first_position bigint,
  first_at timestamptz,
  position bigint,
  reached_at timestamptz,
  last_position bigint,
  whole_at timestamptz,
  until_at timestamptz,
  nodes text[] collate "C",
  in_parts boolean not null default false,
  outdated text collate "C",
  ended text collate "C",
  error text collate "C",
  received jsonb,
  constraint archive_pkey primary key (slot)
);
comment on table pgquorum.archive is
  'The archives that read the WAL of this node. A row stays until the archive of a later backup has taken over.';
comment on column pgquorum.archive.number is 'The number that this node had when the archive began.';
comment on column pgquorum.archive.tables is 'The archived tables and their columns. Null until the slot exists.';
comment on column pgquorum.archive.fingerprints is 'Texts that change when these tables are altered or not published.';
comment on column pgquorum.archive.position is
  'The target has all commits up to here. The slot is never advanced beyond it.';
comment on column pgquorum.archive.last_position is
  'Set when a table was altered: the last position at which it was known to be as in the backup.';
comment on column pgquorum.archive.whole_at is
  'The first moment that the backup can restore on all its nodes. Null while it has no manifest.';
comment on column pgquorum.archive.until_at is 'The first moment of a later backup. This archive ends there.';
comment on column pgquorum.archive.nodes is 'All nodes that the backup has dumped.';
comment on column pgquorum.archive.outdated is 'Why a new backup is needed, although this archive may continue.';
comment on column pgquorum.archive.ended is 'Why this archive cannot continue. Its slot is dropped.';
comment on column pgquorum.archive.error is 'The last failure, until a file is written again.';
comment on column pgquorum.archive.received is 'The last value of pgquorum.heartbeat.received that the target has.';

-- Each heartbeat calls this. It costs one index probe for each collection and origin that has something waiting. An
-- edge stores its position only after it has applied the changes before it, or stored them as parked changes or dead
-- letters. A state that was copied, or is still to be copied, has no commit time. In that case the result stays as it
-- was at the previous heartbeat.
--
-- The result is by the clock of the cluster. clock_errors maps the nodes with a wrong clock to how far it is ahead. A
-- commit time that is still in the future after this correction proves nothing, and counts as none. sent_ms is null
-- while the replicator does not know the clocks.
create function pgquorum.received(previous jsonb, sent_ms numeric, clock_errors jsonb) returns jsonb
  language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off as $$
declare
  error_ms constant numeric := coalesce(case when sent_ms is null then previous ->> 'clockErrorMs'
    else clock_errors ->> (select n.name from pgquorum.node n) end::numeric, 0);
  now_ms numeric := ceil(extract(epoch from clock_timestamp()) * 1000) - error_ms;
  -- Two clocks that count as right can be this far apart.
  apart_ms constant numeric := 5000;
begin
  if abs(now_ms - sent_ms) > apart_ms then now_ms := sent_ms; end if;
  return (
    with recursive parked as (
      (select p.collection, p.origin, p.commit_time as at from pgquorum.parked p
        order by p.collection, p.origin, p.commit_time nulls first limit 1)
      union all
      select n.* from parked f cross join lateral (
        select p.collection, p.origin, p.commit_time from pgquorum.parked p
        where (p.collection, p.origin) > (f.collection, f.origin)
        order by p.collection, p.origin, p.commit_time nulls first limit 1) n
    ), dead as (
      (select d.collection, d.origin, d.position, d.commit_time from pgquorum.dead_letter d
        order by d.collection, d.origin, d.position nulls first limit 1)
      union all
      select n.* from dead f cross join lateral (
        select d.collection, d.origin, d.position, d.commit_time from pgquorum.dead_letter d
        where (d.collection, d.origin) > (f.collection, f.origin)
        order by d.collection, d.origin, d.position nulls first limit 1) n
    ), facts (origin, collection, obstacle, at) as (
      select s.origin, null::text collate "C", case when s.state = 'resync' then 'resync' end,
        (select g.commit_time from pgquorum.progress g where g.origin = s.origin and g.log = s.log
          and s.state = 'ready')
      from pgquorum.full_source s
      union all
      select p.origin, p.collection, 'parked', p.at - interval '1 ms' from parked p
      union all
      select d.origin, d.collection, 'dead_letter',
        case when d.position is not null then d.commit_time - interval '1 ms' end from dead d
      union all
      select u.origin, u.collection, 'missed', null from pgquorum.pause u where u.missed
    ), timed as (
      select o.name, f.collection, f.obstacle, coalesce(case when c.ms <= now_ms + apart_ms then c.ms end, (
          select (e ->> case when f.collection is null then 'readMs' else 'appliedMs' end)::numeric
          from jsonb_array_elements(previous -> 'origins') e where e ->> 'origin' = o.name
        ), (previous ->> 'atMs')::numeric, 0) as ms
      from facts f left join pgquorum.member m on m.number = f.origin,
        coalesce(m.name, 'node ' || f.origin) o(name),
        floor(extract(epoch from f.at) * 1000 - coalesce((clock_errors ->> o.name)::numeric, 0)) c(ms)
    ), covered as (
      select a.backup, l.names, case when l.names = '{}' then least(now_ms, (select min(t.ms) from timed t))
        else coalesce((previous -> 'backups' -> a.backup ->> 'coveredMs')::numeric,
          floor(extract(epoch from a.first_at) * 1000)) end as ms
      from pgquorum.archive a cross join lateral (
        select array(select c.name from pgquorum.collection c
          where a.fingerprints #>> array['collections', c.name, 'created']
            is distinct from extract(epoch from c.created_at)::text
          order by a.fingerprints -> 'collections' ? c.name desc, c.name limit 10)) l(names)
      where a.fingerprints is not null and a.ended is null
    )
    select jsonb_build_object('atMs', now_ms, 'sentMs', coalesce(sent_ms, (previous ->> 'sentMs')::numeric, 0),
      'clockErrorMs', error_ms, 'origins', coalesce(jsonb_agg(x.origin), '[]'),
      'backups', (select jsonb_object_agg(c.backup, jsonb_build_object('lacks', c.names, 'coveredMs', c.ms))
        from covered c))
    from (
      select jsonb_build_object('origin', t.name, 'appliedMs', min(t.ms),
        'readMs', coalesce(min(t.ms) filter (where t.collection is null), now_ms),
        'obstacle', (array_agg(t.obstacle order by t.ms, t.collection nulls last))[1],
        -- Heartbeats go to all peers, so they must stay small.
        'collections', case when count(distinct t.collection) <= 10
            and not bool_or(t.obstacle is not distinct from 'resync')
          then array_agg(distinct t.collection) filter (where t.collection is not null) end) as origin
      from timed t group by t.name order by t.name
    ) x
  );
end
$$;
comment on function pgquorum.received(jsonb, numeric, jsonb) is
  'For each origin: up to which time this node has all its writes, and what it has not applied. For each backup'
  ' with an archive: the collections that it lacks.';
revoke execute on function pgquorum.received(jsonb, numeric, jsonb) from public;
