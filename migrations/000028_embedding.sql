-- Embeddings that pgquorum makes from the text of a row (libs/core/src/tables/embedder-sql.ts).

-- Each statement that writes a waiting row changes an entry. A foreign key would lock the row of the collection.
create table pgquorum.embedding_queue (
  collection text collate "C" not null,
  key text collate "C" not null,
  shard integer not null,
  since timestamptz not null default clock_timestamp(),
  due_at timestamptz not null default clock_timestamp(),
  failures integer not null default 0,
  error text collate "C",
  constraint embedding_queue_pkey primary key (collection, key)
);
create index embedding_queue_due on pgquorum.embedding_queue (collection, due_at);
create index embedding_queue_waiting on pgquorum.embedding_queue (collection, since) where error is null;
create index embedding_queue_failed on pgquorum.embedding_queue (collection, key) where error is not null;
comment on table pgquorum.embedding_queue is 'The rows of this node that have a text, and still lack its embedding.';
comment on column pgquorum.embedding_queue.due_at is 'The text is not sent to the endpoint before this time.';
comment on column pgquorum.embedding_queue.error is
  'Why this text got no embedding, if the cause is the text. Only the node that has tried it knows that.';

create table pgquorum.embedding_offer (
  collection text collate "C" not null,
  key text collate "C" not null,
  column_name text collate "C" not null,
  digest text collate "C" not null,
  embedding text collate "C" not null,
  since timestamptz not null default clock_timestamp(),
  constraint embedding_offer_pkey primary key (collection, key, column_name)
);
comment on table pgquorum.embedding_offer is
  'Embeddings that the embedder could not store, because users keep writing their rows. The next update stores them.';
comment on column pgquorum.embedding_offer.digest is 'The SHA-256 of the text from which the embedding was made.';

create table pgquorum.embedding_scan (
  collection text collate "C" not null,
  source text collate "C" not null,
  reached text collate "C",
  is_done boolean not null default false,
  problem text collate "C",
  constraint embedding_scan_pkey primary key (collection),
  constraint embedding_scan_collection foreign key (collection) references pgquorum.collection (name)
    on delete cascade
);
comment on table pgquorum.embedding_scan is
  'How far this node has searched a table for rows that wait for an embedding. The triggers report all later ones.';
comment on column pgquorum.embedding_scan.source is 'The result of embedding_source when the scan began.';
comment on column pgquorum.embedding_scan.reached is 'The last key that the scan has passed.';
comment on column pgquorum.embedding_scan.problem is 'Why the last attempt to embed rows of this node has failed.';

create function pgquorum.embedding_source(c pgquorum.collection) returns text
  language sql stable
  return md5(concat_ws(' ', c.relation::oid, extract(epoch from c.unversioned_at), c.partitions,
    pgquorum.columns_fingerprint(c.relation), pgquorum.embedded_columns(c.definition)));
comment on function pgquorum.embedding_source(pgquorum.collection) is
  'A text that changes when rows may have begun to wait for an embedding without a trigger.';

-- Health reads this often, so it counts only up to a limit.
create view pgquorum.embedding_state as
select c.name as collection,
  (select count(*) from (select from pgquorum.embedding_queue q
    where q.collection = c.name and q.error is null limit 100000) w) as waiting,
  (select min(q.since) from pgquorum.embedding_queue q where q.collection = c.name and q.error is null) as since,
  (select count(*) from (select from pgquorum.embedding_queue q
    where q.collection = c.name and q.error is not null limit 100000) f) as failed,
  one.key as failed_key, one.error,
  -- A pending embedder counts like an unfinished scan, so its problem is shown even if no row waits.
  coalesce(s.is_done and s.source = pgquorum.embedding_source(c) and not c.definition @? '$.*.isPending', false)
    as is_scanned, s.problem
from pgquorum.collection c
left join pgquorum.embedding_scan s on s.collection = c.name
left join lateral (
  select q.key, q.error from pgquorum.embedding_queue q where q.collection = c.name and q.error is not null
  order by q.key limit 1
) one on true
where c.definition ?| '{embedder,nextEmbedder}';
comment on view pgquorum.embedding_state is
  'For each collection with an embedder: how many rows of this node wait, and how many have failed. At most 100,000.';

-- Declared immutable for the same reason as has_its_key.
create function pgquorum.text_sources(of_table regclass, name text, is_json boolean) returns text[]
  language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
  return (select array(select s.attname::text from pg_attrdef f
      join pg_depend d on d.classid = 'pg_attrdef'::regclass and d.objid = f.oid and d.refobjid = of_table
      join pg_attribute s on s.attrelid = of_table and s.attnum = d.refobjsubid
      where a.attgenerated <> '' and f.adrelid = of_table and f.adnum = a.attnum and s.attnum <> a.attnum)
    from pg_attribute a where a.attrelid = of_table and a.attname = text_sources.name::name and a.attnum > 0
      and (not is_json or pgquorum.base_type(a.atttypid) = 'jsonb'::regtype));
end
$$;
comment on function pgquorum.text_sources(regclass, text, boolean) is
  'The columns from which a generated column is computed. Empty for another column, and null if the table lacks it.';

-- Derived writes: libs/core/src/model/versioning/derived.ts
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.derived_from(request uuid, counter bigint) returns text
  language plpgsql immutable strict set search_path = pg_catalog, pg_temp as $$
declare
  digits text := replace(request::text, '-', '');
begin
  return case when substr(digits, 13, 1) = 'e' and right(digits, 13) = right(lpad(to_hex(counter), 16, '0'), 13) then
    concat(('x' || left(digits, 4))::bit(16)::integer, '.',
      ('x' || substr(digits, 5, 8) || substr(digits, 14, 6))::bit(56)::bigint) end;
end
$$;
comment on function pgquorum.derived_from(uuid, bigint) is
  'If a version has only added an embedding to a row: the version that the user has written. Otherwise null.';

create function pgquorum.derived_request(request uuid, origin smallint, counter bigint, drawn bigint) returns uuid
  language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
declare
  dot text := lpad(to_hex(origin::integer), 4, '0') || lpad(to_hex(counter), 14, '0');
begin
  return (case when pgquorum.derived_from(request, counter) is null then overlay(dot placing 'e' from 13 for 0)
    else left(replace(request::text, '-', ''), 19) end || right(lpad(to_hex(drawn), 16, '0'), 13))::uuid;
end
$$;
comment on function pgquorum.derived_request(uuid, smallint, bigint, bigint) is
  'The request id of a derived write with the counter drawn. The other arguments are of the version that it replaces.';
