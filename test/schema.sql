--
-- PostgreSQL database dump
--

\restrict pgquorum

SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET transaction_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET row_security = off;

--
-- Name: pgquorum; Type: SCHEMA; Schema: -; Owner: -
--

CREATE SCHEMA pgquorum;

--
-- Name: search_plan; Type: TYPE; Schema: pgquorum; Owner: -
--

CREATE TYPE pgquorum.search_plan AS (
	relation regclass,
	rows text,
	vector text,
	type text,
	metric text,
	operator text,
	keys text,
	id text,
	has_key text,
	dimension integer,
	edition integer,
	entries bigint,
	indexed text,
	candidates_per_row integer
);

--
-- Name: TYPE search_plan; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TYPE pgquorum.search_plan IS 'The pieces of SQL for a search in the table t. has_key compares with the text e.key. indexed is the order of an index of pgvector, as a format for the vector and the question. All names are qualified.';

--
-- Name: advance_dot(bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.advance_dot(at_least bigint) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  perform count(nextval('pgquorum.dot')) from generate_series((select last_value from pgquorum.dot), at_least);
end
$$;

--
-- Name: FUNCTION advance_dot(at_least bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.advance_dot(at_least bigint) IS 'Moves the sequence of counters forward to at least this one. Needed when the sequence went back: a key has already seen a higher counter of this node.';

--
-- Name: advance_sequences(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.advance_sequences() RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET lock_timeout TO '20'
    SET row_security TO 'off'
    AS $_$
declare
  drawn record;
  used numeric;
begin
  if not pgquorum.take_lock(hashtextextended('pgquorum sequences', 0), 1000) then return; end if;
  for drawn in select s.state, s.last_number, c.relation, c.name
    from pgquorum.stepped_sequences() s, jsonb_to_recordset(s.columns) c (relation oid, name text)
    where pgquorum.range_of(s.state) is null
  loop
    begin
      execute format('select max(%1$I) from %2$s where %1$I < $1', drawn.name, drawn.relation::regclass) into used
        using (drawn.last_number / 2)::bigint;
      if used is not null then perform pgquorum.skip_numbers(drawn.state, used); end if;
    exception when lock_not_available or undefined_table or undefined_column or syntax_error or insufficient_privilege
    then
      -- The numbers of this node are still unique, so this must not keep the writer closed.
      raise warning 'sequence % is not advanced: %', (drawn.state).seqrelid::regclass, sqlerrm;
    end;
  end loop;
end
$_$;

--
-- Name: FUNCTION advance_sequences(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.advance_sequences() IS 'For a new writer: advances each sequence beyond the numbers in its columns. The node keeps its own share.';

--
-- Name: writer_hlc(bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.writer_hlc(least_hlc bigint) RETURNS bigint
    LANGUAGE plpgsql
    AS $$
declare
  epoch bigint := current_setting('pgquorum.writer_epoch');
  hlc bigint := greatest(least_hlc, pg_sequence_last_value('pgquorum.writer_floor') << 16);
  ignored text;
begin
  while hlc >> 16 >= coalesce(pg_sequence_last_value('pgquorum.writer_ceiling'), 0) loop
    if not pgquorum.is_open_writer(epoch) then perform pgquorum.refuse_port_write(); end if;
    perform setval('pgquorum.writer_wanted', greatest(hlc >> 16, pg_sequence_last_value('pgquorum.writer_wanted')));
    perform pg_sleep(0.005);
  end loop;
  if current_setting('pgquorum.is_marked', true) is distinct from 'on' then
    ignored := pgquorum.mark_port_commit(epoch);
  end if;
  return hlc;
end
$$;

--
-- Name: FUNCTION writer_hlc(least_hlc bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.writer_hlc(least_hlc bigint) IS 'The timestamp for a write of the SQL port: at least the floor. Waits until the ceiling is above it.';

--
-- Name: allowed_hlc(bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.allowed_hlc(least_hlc bigint) RETURNS bigint
    LANGUAGE sql
    RETURN CASE WHEN (current_setting('pgquorum.writer_epoch'::text, true) <> ''::text) THEN pgquorum.writer_hlc(least_hlc) ELSE least_hlc END;

--
-- Name: FUNCTION allowed_hlc(least_hlc bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.allowed_hlc(least_hlc bigint) IS 'Like pgquorum.writer_hlc in a transaction of the SQL port on the writer. In all others, the argument itself.';

--
-- Name: applied_position(bigint, bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.applied_position(of_origin bigint, edges_index bigint) RETURNS bigint
    LANGUAGE plpgsql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  return (select case
    when t.placed >= edges_index and exists (
      select from pgquorum.member m where m.number = of_origin and not m.retired and not m.spare and not exists (
        select from pgquorum.topology_part e where e.kind = 'edges' and e.name = t.name and e.value -> 'peers' ? m.name
      )
    ) then 9223372036854775807
    else (
      select max((select case g.log when 'kafka' then coalesce(g.commit_lsn, 0) else g.position end
        from pgquorum.progress g where g.origin = s.origin and g.log = s.log))
      from pgquorum.source s where s.origin = of_origin and s.state = 'ready'
        and (s.read_kind = 'full' or s.kind = 'thin' and t.placed >= edges_index)
    ) end from (select) one left join pgquorum.topology t on true);
end
$$;

--
-- Name: FUNCTION applied_position(of_origin bigint, edges_index bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.applied_position(of_origin bigint, edges_index bigint) IS 'This node has read all relevant changes that the origin committed before this position. Null during a resync. edges_index is the last decision about the edges of the origin.';

--
-- Name: are_codes_faster(pgquorum.search_plan, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.are_codes_faster(plan pgquorum.search_plan, condition text) RETURNS boolean
    LANGUAGE plpgsql STABLE
    AS $$
declare
  -- Reading and sorting one code takes about as long as comparing so many bytes of vectors from TOAST.
  bytes_per_code constant integer := 1000;
  -- A shorter vector lies in its row, where comparing it is faster than any code.
  toasted_bytes constant integer := 2000;
  bytes constant double precision := plan.dimension
    * case plan.type when 'public.vector' then 4 when 'public.halfvec' then 2 else 0.125 end;
  sampled constant integer := greatest(1, least(1000, plan.entries));
  is_faster boolean;
begin
  if bytes <= toasted_bytes then return false; end if;
  if condition is null then return true; end if;
  execute format('select exists (select from %s t tablesample system (%s) repeatable (0) where %s offset %s)',
    plan.rows, 100.0 * sampled / greatest(1, plan.entries), condition, floor(sampled * bytes_per_code / bytes))
    into is_faster;
  return is_faster;
end
$$;

--
-- Name: FUNCTION are_codes_faster(plan pgquorum.search_plan, condition text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.are_codes_faster(plan pgquorum.search_plan, condition text) IS 'Whether so many rows pass a condition, by a sample, that reading the codes of all rows is faster than comparing the vectors of these. If the condition is null, all rows pass.';

--
-- Name: as_create_table(jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.as_create_table(event jsonb) RETURNS jsonb
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  made pg_class := (select r from pg_class r where r.oid = (event #>> '{objects,0,id}')::oid);
  columns text := (select string_agg(concat(quote_ident(a.attname), ' ', format_type(a.atttypid, a.atttypmod),
      ' collate ' || nullif(a.attcollation, t.typcollation)::regcollation), ', ' order by a.attnum)
    from pg_attribute a join pg_type t on t.oid = a.atttypid where a.attrelid = made.oid and a.attnum > 0);
begin
  -- Like an insert, so that pgquorum_ddl.has_written sees it.
  execute format('lock table %s in row exclusive mode', made.oid::regclass);
  return jsonb_set(event, '{objects,0,tag}', '"CREATE TABLE"') || jsonb_build_object(
    'tag', 'CREATE TABLE', 'context', '', 'ordinal', 1,
    'query', format('create %stable %s (%s)%s', case made.relpersistence when 'u' then 'unlogged ' end,
      made.oid::regclass, columns, ' with (' || array_to_string(made.reloptions, ', ') || ')'));
end
$$;

--
-- Name: FUNCTION as_create_table(event jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.as_create_table(event jsonb) IS 'Turns the event of CREATE TABLE AS or SELECT INTO into that of a plain CREATE TABLE. The other nodes must not run the query: they would compute rows of their own. They get the rows when the table gets its key.';

--
-- Name: ask_for_local_rows(regclass); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.ask_for_local_rows(of_table regclass) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  -- A tool that is still building its table should not have to wait for all nodes.
  if pgquorum.is_just_made(of_table, 0) or exists (
    select from pgquorum.schema_change c join pgquorum.node n on n.name = c.node
    where c.made_at > clock_timestamp() - interval '1 hour' and c.tag in ('CREATE TABLE', 'CREATE SCHEMA')
      and c.fingerprint ? of_table::text
  ) then return; end if;
  perform pgquorum.require_quiesced(format('other nodes may have rows of their own in %s', of_table));
end
$$;

--
-- Name: FUNCTION ask_for_local_rows(of_table regclass); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.ask_for_local_rows(of_table regclass) IS 'Gets the permit, which fills pgquorum.keyless_table. A table that this node has created within an hour needs none.';

--
-- Name: ask_replicas(text, boolean); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.ask_replicas(level text, is_repeat boolean, OUT ticket bigint, OUT number integer) RETURNS record
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  answered bigint := greatest(
    pg_sequence_last_value('pgquorum.wait_quorum'), pg_sequence_last_value('pgquorum.wait_all'),
    (select max(a.ticket) from pgquorum.wait_answer a), 0
  );
begin
  if level = 'all' then perform nextval('pgquorum.wait_calls_for_all'); end if;
  -- A dump reads the sequences one after the other. So after its restore, an answer may be ahead of the tickets.
  loop
    ticket := nextval('pgquorum.wait_ticket');
    exit when ticket > answered;
  end loop;
  -- A replicator that is busy finds further tickets by itself.
  if is_repeat or ticket <= coalesce(pg_sequence_last_value('pgquorum.wait_taken'), 0) + 1 then
    perform pg_notify('pgquorum_wait', '');
  end if;
  select i.number into strict number from pgquorum.identity i;
end
$$;

--
-- Name: FUNCTION ask_replicas(level text, is_repeat boolean, OUT ticket bigint, OUT number integer); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.ask_replicas(level text, is_repeat boolean, OUT ticket bigint, OUT number integer) IS 'A part of pgquorum.await_replicas: draws a ticket.';

SET default_tablespace = '';

SET default_table_access_method = heap;

--
-- Name: transaction_decision; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.transaction_decision (
    id uuid NOT NULL,
    index bigint NOT NULL,
    is_committed boolean NOT NULL,
    reason text COLLATE pg_catalog."C",
    request uuid,
    body_hash text COLLATE pg_catalog."C",
    is_finished boolean NOT NULL,
    stored_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    finished_index bigint,
    redo_answer text COLLATE pg_catalog."C"
);

--
-- Name: TABLE transaction_decision; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.transaction_decision IS 'Whether a transaction with two phases commits. The first decision in the Raft log stands.';

--
-- Name: COLUMN transaction_decision.reason; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.transaction_decision.reason IS 'Why it was aborted.';

--
-- Name: COLUMN transaction_decision.request; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.transaction_decision.request IS 'Made from its idempotency key, if it has one.';

--
-- Name: COLUMN transaction_decision.is_finished; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.transaction_decision.is_finished IS 'Each part is committed on its node and has reached the replicas that were up, or is redone on all replicas.';

--
-- Name: COLUMN transaction_decision.finished_index; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.transaction_decision.finished_index IS 'The index in the Raft log at which this node learned that it is finished.';

--
-- Name: COLUMN transaction_decision.redo_answer; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.transaction_decision.redo_answer IS 'A redo copies it to its marker. It names the patches on which a repeated commit must collect votes.';

--
-- Name: await_decision(uuid, double precision); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.await_decision(of_id uuid, within_ms double precision) RETURNS SETOF pgquorum.transaction_decision
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  began timestamptz := clock_timestamp();
  waited float8;
begin
  loop
    return query select * from pgquorum.transaction_decision d where d.id = of_id;
    waited := abs(date_part('epoch', clock_timestamp() - began));
    exit when found or waited * 1000 >= within_ms;
    perform pg_sleep(greatest(0.001, waited / 20));
  end loop;
end
$$;

--
-- Name: FUNCTION await_decision(of_id uuid, within_ms double precision); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.await_decision(of_id uuid, within_ms double precision) IS 'The decision, as soon as this node has it.';

--
-- Name: await_origins(integer[], bigint[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.await_origins(origins integer[], positions bigint[]) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  for attempt in 1..100 loop
    exit when (select bool_and(coalesce(pgquorum.applied_position(w.origin, 0) >= w.position, false))
      from unnest(origins, positions) w(origin, position));
    perform pg_sleep(0.004);
  end loop;
end
$$;

--
-- Name: FUNCTION await_origins(origins integer[], positions bigint[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.await_origins(origins integer[], positions bigint[]) IS 'For a hand-over: waits up to half a second until this node has read these logs up to these positions.';

--
-- Name: await_permit(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.await_permit() RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  -- The other nodes open only after the row is deleted, which waits for this transaction.
  has_it constant text := 'select true from pgquorum.quiesce q where q.state = ''quiesced'' for key share';
  failure text := current_setting('pgquorum_ddl.no_permit', true);
begin
  perform pgquorum_ddl.require_role();
  if current_setting('transaction_isolation') not like 'read %' then
    -- This snapshot would show neither a new permit nor the rows of its drain.
    perform from pgquorum.quiesce q where q.state = 'quiesced' and not q.is_asked for key share;
    return found;
  end if;
  if failure <> '' then raise lock_not_available using message = failure; end if;
  perform pgquorum_ddl.ask_for_permit(has_it);
  return true;
end
$$;

--
-- Name: FUNCTION await_permit(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.await_permit() IS 'Asks for the permit, and keeps it until the transaction ends. False if the isolation level does not allow that.';

--
-- Name: await_position(bigint, bigint, bigint, integer); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.await_position(of_origin bigint, wanted bigint, edges_index bigint, within_ms integer, OUT applied bigint, OUT problem text) RETURNS record
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  began timestamptz := clock_timestamp();
  checked text;
  present text;
begin
  loop
    -- The position can only have changed if a transaction has ended.
    present := pg_current_snapshot();
    if present is distinct from checked then applied := pgquorum.applied_position(of_origin, edges_index); end if;
    checked := present;
    exit when applied >= wanted or abs(date_part('epoch', clock_timestamp() - began)) * 1000 >= within_ms;
    perform pgquorum.pause_since(began);
  end loop;
  -- A change is set aside before the position passes it, so this must be read afterwards.
  problem := case when applied is null then 'has no complete edge from that node, or is resyncing'
    else (pgquorum.progress_of(of_origin, edges_index)).why_unapplied end;
end
$$;

--
-- Name: FUNCTION await_position(of_origin bigint, wanted bigint, edges_index bigint, within_ms integer, OUT applied bigint, OUT problem text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.await_position(of_origin bigint, wanted bigint, edges_index bigint, within_ms integer, OUT applied bigint, OUT problem text) IS 'Waits for a position of the origin. Unless it reports a problem, this node has all changes before the returned position.';

--
-- Name: await_replicas(text, integer, integer, integer); Type: PROCEDURE; Schema: pgquorum; Owner: -
--

CREATE PROCEDURE pgquorum.await_replicas(IN level text DEFAULT 'quorum'::text, IN timeout_ms integer DEFAULT 10000, IN copies integer DEFAULT 1, IN zones integer DEFAULT 1)
    LANGUAGE plpgsql
    AS $$
declare
  has_demand boolean := copies > 1 or zones > 1;
  due timestamptz := clock_timestamp() + timeout_ms * interval '1 millisecond';
  asked record;
  again record;
begin
  if (lower(level) in ('quorum', 'all') or lower(level) = 'one' and has_demand) is not true then
    raise exception 'pgquorum.await_replicas needs the level quorum or all, or one with several copies or zones'
      using errcode = 'invalid_parameter_value';
  end if;
  if (timeout_ms > 0 and copies > 0 and zones > 0) is not true then
    raise exception 'the timeout, the copies and the zones of pgquorum.await_replicas must be above 0'
      using errcode = 'invalid_parameter_value';
  end if;
  -- In a transaction block this fails. The call would not cover the writes of that transaction.
  commit;
  set transaction isolation level read committed;
  if has_demand then
    -- The replicator must see the row when it sees the ticket.
    perform pgquorum.count_demand(lower(level), copies, zones);
    commit;
    set transaction isolation level read committed;
  end if;
  asked := pgquorum.ask_replicas(case when not has_demand then lower(level) end, false);
  loop
    -- This sends the notification.
    commit;
    set transaction isolation level read committed;
    exit when pgquorum.replicas_have(asked.ticket, lower(level), copies, zones, due);
    if has_demand then
      perform pgquorum.count_demand(lower(level), copies, zones);
      commit;
      set transaction isolation level read committed;
    end if;
    again := pgquorum.ask_replicas(case when not has_demand then lower(level) end, true);
    if again.number <> asked.number then
      raise exception 'this node has taken a new number, because its database was restored or replaced'
        using errcode = 'PQ072', hint = 'Check that the writes of this session still stand, and repeat the call.';
    end if;
  end loop;
end
$$;

--
-- Name: PROCEDURE await_replicas(IN level text, IN timeout_ms integer, IN copies integer, IN zones integer); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON PROCEDURE pgquorum.await_replicas(IN level text, IN timeout_ms integer, IN copies integer, IN zones integer) IS 'Call this after a commit. It returns when enough replicas for the level, the copies and the zones have the commits on disk.';

--
-- Name: await_stored(bigint, bigint, bigint, bigint, integer); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.await_stored(of_origin bigint, wanted bigint, edges_index bigint, topology_index bigint, within_ms integer, OUT stored bigint, OUT problem text) RETURNS record
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  has record;
begin
  select a.applied, a.problem into stored, problem
    from pgquorum.await_position(of_origin, wanted, edges_index, within_ms) a;
  if stored is null or problem is null then return; end if;
  -- This is one statement, because a parked change may become a dead letter at any time.
  select p.stored, p.why_unstored, t.index < topology_index or exists (
      select from pgquorum.topology_collection c left join pgquorum.reconciled r on r.collection = c.name
      where r.epoch is distinct from c.epoch
        and exists (select from pgquorum.parked k where k.collection = c.name and k.origin = of_origin)) as is_behind
    into has from pgquorum.progress_of(of_origin, edges_index) p left join pgquorum.topology t on true;
  stored := case when has.is_behind then -1 else has.stored end;
  problem := case when has.is_behind then 'does not have the newest collections yet'
    when stored is null then 'is resyncing' when stored < wanted then has.why_unstored end;
end
$$;

--
-- Name: FUNCTION await_stored(of_origin bigint, wanted bigint, edges_index bigint, topology_index bigint, within_ms integer, OUT stored bigint, OUT problem text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.await_stored(of_origin bigint, wanted bigint, edges_index bigint, topology_index bigint, within_ms integer, OUT stored bigint, OUT problem text) IS 'Waits for a position of the origin. This node has all values of all changes before the returned position, applied or not. The problem says why that position is null, or less than the wanted one.';

--
-- Name: await_token(text, integer); Type: PROCEDURE; Schema: pgquorum; Owner: -
--

CREATE PROCEDURE pgquorum.await_token(IN token text, IN timeout_ms integer DEFAULT 10000)
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  began timestamptz := clock_timestamp();
  one record;
  applied bigint;
  problem text;
begin
  if current_setting('transaction_isolation') in ('repeatable read', 'serializable') then
    raise exception 'a transaction with the isolation level % cannot see new writes',
      current_setting('transaction_isolation') using errcode = 'active_sql_transaction',
      hint = 'Call pgquorum.await_token before it, in a transaction with the level read committed.';
  end if;
  for one in select p.* from pgquorum.token_positions(token) p loop
    if exists (select from pgquorum.member m where m.number = one.origin and m.retired) then
      raise exception 'the node of the token was removed, restored or replaced' using errcode = 'PQ072',
        hint = 'Its writes are on the other nodes, or lost. Discard the token.';
    end if;
    loop
      -- A node that is not confirmed may have been restored to a time before its own token.
      select case when n.started is distinct from pg_postmaster_start_time()
        then 'has not been confirmed since its server started' end
        into problem from pgquorum.node n where n.number = one.origin;
      if found then
        exit when problem is null;
      else
        select a.applied, a.problem into applied, problem
          from pgquorum.await_position(one.origin, one.wanted, one.edges_index, least(timeout_ms, 100)) a;
        exit when applied >= one.wanted and problem is null;
      end if;
      if (abs(date_part('epoch', clock_timestamp() - began)) * 1000 < timeout_ms) is not true then
        raise exception 'this node does not have the writes of the token yet' using errcode = 'PQ071',
          detail = format('It %s.', coalesce(problem, 'is behind the node that wrote them')),
          hint = 'Try again, or read on the node that wrote them.';
      end if;
      perform pgquorum.pause_since(began);
    end loop;
  end loop;
end
$$;

--
-- Name: PROCEDURE await_token(IN token text, IN timeout_ms integer); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON PROCEDURE pgquorum.await_token(IN token text, IN timeout_ms integer) IS 'Returns when this node has the writes of a token from pgquorum.write_token, as far as it holds their shards.';

--
-- Name: base_type(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.base_type(of_type oid) RETURNS oid
    LANGUAGE plpgsql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  return coalesce((select pgquorum.base_type(t.typbasetype) from pg_type t where t.oid = of_type and t.typtype = 'd'),
    of_type);
end
$$;

--
-- Name: FUNCTION base_type(of_type oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.base_type(of_type oid) IS 'The type itself, or the base type of a domain.';

--
-- Name: collection; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.collection (
    name text NOT NULL COLLATE pg_catalog."C",
    table_schema text NOT NULL COLLATE pg_catalog."C",
    table_name text NOT NULL COLLATE pg_catalog."C",
    relation regclass NOT NULL,
    key_columns text[] NOT NULL COLLATE pg_catalog."C",
    definition jsonb NOT NULL,
    shards integer NOT NULL,
    refill boolean DEFAULT false NOT NULL,
    lowest_hlc bigint DEFAULT 0 NOT NULL,
    published oid[] DEFAULT '{}'::oid[] NOT NULL,
    partitions jsonb DEFAULT '{}'::jsonb NOT NULL,
    unversioned_at timestamp with time zone,
    compared_at timestamp with time zone,
    index_problem text COLLATE pg_catalog."C",
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT collection_shards CHECK ((shards > 0))
);

--
-- Name: TABLE collection; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.collection IS 'The collections of this node: their table, key and definition.';

--
-- Name: COLUMN collection.relation; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.collection.relation IS 'The table that has the triggers. Another table may have taken its name since.';

--
-- Name: COLUMN collection.refill; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.collection.refill IS 'The table was attached again on this node. A job still has to copy the rows of the other nodes into it.';

--
-- Name: COLUMN collection.lowest_hlc; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.collection.lowest_hlc IS 'The least time for rows that have no version yet. It is later than all versions of the table that was here before.';

--
-- Name: COLUMN collection.published; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.collection.published IS 'The oids by which its tables belong to the publication. When they change, changes were not published for a while.';

--
-- Name: COLUMN collection.partitions; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.collection.partitions IS 'The result of partitions_of when the versions were last reconciled with the partitions of the table. The oid 0 stands for a partition that came and went unnoticed.';

--
-- Name: COLUMN collection.unversioned_at; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.collection.unversioned_at IS 'The last time that rows were written while the triggers were disabled. Other nodes do not know of these writes.';

--
-- Name: COLUMN collection.compared_at; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.collection.compared_at IS 'The start of the last comparison of all rows that left no difference between the nodes.';

--
-- Name: COLUMN collection.index_problem; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.collection.index_problem IS 'Why the replicator could not build or maintain the asynchronous vector index at its last attempt.';

--
-- Name: changed_collection(pgquorum.collection, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.changed_collection(here pgquorum.collection, event jsonb) RETURNS jsonb
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
declare
  of_table oid := here.relation;
  key jsonb := pgquorum.key_of(of_table);
  exists_now boolean := exists (select from pg_class r where r.oid = of_table);
  named text := format('%I.%I', here.table_schema, here.table_name);
  entry jsonb;
begin
  perform pgquorum.refuse_schema_change(format('it moves the replicated table %s to another schema', named),
    'Create the table in that schema with LIKE ... INCLUDING ALL, copy the rows, and drop this one.')
    from pg_class r where r.oid = of_table and r.relnamespace <> to_regnamespace(quote_ident(here.table_schema));
  if not here.definition ? 'attached' and (exists_now or event ->> 'tag' <> 'DROP SCHEMA') then
    if exists (select from pgquorum.changed_table t where t.collection = here.name) or key is null
      or (select count(*) from pg_attribute a where a.attrelid = of_table
        and a.attname in (coalesce(here.definition ->> 'embeddingColumn', 'embedding'), 'metadata')) < 2
    then
      perform pgquorum.refuse_schema_change(format('pgquorum has made table %s, and needs it as it is', named),
        'You can add to it. To drop it: pgquorum collections drop ' || here.name);
    end if;
    return null;
  end if;
  -- The key is the same if it has the same columns, whatever their names are now, and the same kinds of type.
  if pgquorum.key_of(format('pgquorum.%I', 'version_' || here.name)::regclass) = (
    select jsonb_agg(c.value || jsonb_build_object('name', pgquorum.version_key_name(coalesce(
      event #>> array['before', of_table::text, 'columns', a.attnum::text, 'name'], c.value ->> 'name')))
      order by c.ordinality)
    from jsonb_array_elements(key) with ordinality c
    join pg_attribute a on a.attrelid = of_table and a.attname = c.value ->> 'name'
  ) and not pgquorum.with_renamed_key(event) @> jsonb_build_array(jsonb_build_object('id', of_table)) then
    if exists (select from jsonb_path_query(here.definition, '$.*.column') c where not exists (
      select from pg_attribute a where a.attrelid = of_table and a.attname = c #>> '{}')
    ) then
      perform pgquorum.refuse_schema_change(format('the definition of collection %s names that column', here.name),
        'Change the definition first, or detach the collection.');
    end if;
    entry := pgquorum.describe_collection(of_table, here.name, here.definition);
    if here.definition ?| '{embedder,nextEmbedder}' and exists (
      select from unnest(array['{attached,embedding}', '{dimension}', '{vectorType}', case when jsonb_path_exists(
        here.definition, '$.* ? (exists(@.model)).field') then '{attached,metadata}' end]) p
      where entry #> '{live,definition}' #> p::text[] <> here.definition #> p::text[]
      union all select where here.definition ? 'nextEmbedder' and not exists (select from pg_attribute a
        where a.attrelid = of_table and a.attname = here.definition #>> '{nextEmbedder,into}')
    ) then
      perform pgquorum.refuse_schema_change(format('the embedder of collection %s uses that column', here.name),
        format('Remove it first, and add it again afterwards: pgquorum collections embed %s --off', here.name));
    end if;
    return case when entry #> '{live,definition}' <> here.definition
      or entry #>> '{live,table,table}' <> here.table_name
      or jsonb_path_query_array(key, '$[*].name') <> to_jsonb(here.key_columns) then entry end;
  end if;
  if exists_now and pgquorum.has_rows(of_table) then perform pgquorum.lose_key(here); end if;
  return pgquorum.ended_collection(here, format('it drops the primary key of %s', named));
end
$_$;

--
-- Name: FUNCTION changed_collection(here pgquorum.collection, event jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.changed_collection(here pgquorum.collection, event jsonb) IS 'The entry of pgquorum.schema_change.collections for a collection whose table has changed. Null if it needs none.';

--
-- Name: changes_between(jsonb, jsonb, text[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.changes_between(old_row jsonb, new_row jsonb, counters text[]) RETURNS jsonb
    LANGUAGE plpgsql IMMUTABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  return (
    select jsonb_build_array(coalesce(jsonb_agg(n.key), '[]'), jsonb_object_agg(n.key, case
      when n.key = any (counters) and jsonb_typeof(n.value) = 'number' and jsonb_typeof(old_row -> n.key) = 'number'
      then n.value::numeric - (old_row -> n.key)::numeric end))
    from jsonb_each(new_row) n where n.value::text <> (old_row -> n.key)::text);
end
$$;

--
-- Name: FUNCTION changes_between(old_row jsonb, new_row jsonb, counters text[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.changes_between(old_row jsonb, new_row jsonb, counters text[]) IS 'One pair for columns_after. A trigger uses this slower function until it is renewed for the columns that its table has.';

--
-- Name: check_constants(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.check_constants(statement text) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET "DateStyle" TO 'ISO, YMD'
    AS $$
declare
  word text := lower(substring(statement from '(?i)''[-+:.0-9[:space:]{[("]*(now|today|tomorrow|yesterday)[[:>:]]'));
begin
  if word is null then return; end if;
  -- The word may be part of a text, or of another statement. So look for its value in the newest definitions.
  perform pgquorum.refuse_schema_change(format('each node would store another value for %L', word),
    'In quotes, this word becomes a constant at once. Call the function now or current_date, or write the time itself.')
  from (
    select pg_get_expr(f.adbin, f.adrelid) from pg_attrdef f where age(f.xmin) <= 0
    union all select pg_get_constraintdef(k.oid) from pg_constraint k where age(k.xmin) <= 0
    union all select pg_get_indexdef(i.indexrelid) from pg_index i where age(i.xmin) <= 0
    union all select pg_get_ruledef(w.oid) from pg_rewrite w where age(w.xmin) <= 0
    union all select pg_get_triggerdef(g.oid) from pg_trigger g where age(g.xmin) <= 0
    union all select pg_get_expr(r.relpartbound, r.oid) from pg_class r where age(r.xmin) <= 0
    union all select t.typdefault from pg_type t where age(t.xmin) <= 0
    union all select concat(pg_get_expr(p.polqual, p.polrelid), pg_get_expr(p.polwithcheck, p.polrelid))
      from pg_policy p where age(p.xmin) <= 0
    union all select concat(pg_get_function_arguments(p.oid), pg_get_function_sqlbody(p.oid))
      from pg_proc p where age(p.xmin) <= 0
  ) d (definition), unnest(array[current_date - 1, current_date, current_date + 1]::text[] || localtime::text) v (value)
  where strpos(d.definition, v.value) > 0 and strpos(statement, v.value) = 0;
end
$$;

--
-- Name: FUNCTION check_constants(statement text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.check_constants(statement text) IS 'Refuses a definition in which Postgres has replaced a word such as ''now'' by the time of this transaction.';

--
-- Name: check_demand(integer, integer, boolean); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.check_demand(copies integer, zones integer, with_shards boolean) RETURNS void
    LANGUAGE plpgsql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  small record;
begin
  with counted as (
    select n.name, n.zone from pgquorum.topology_node n where n.role = 'voter' and n.state not in ('removed', 'joining')
  ), sets as (
    select 'the cluster' as owner, array(select c.name from counted c) as names
    union
    select format('a shard of collection %s', s.collection), l.names
    from pgquorum.topology_shard s, pgquorum.topology t, lateral (values (s.replicas), (s.next)) l(names)
    where with_shards and t.name = any (s.replicas || s.next) and l.names is not null
  )
  select s.owner, case
      when cardinality(s.names) < copies then format('%s of the %s copies', cardinality(s.names), copies)
      else format('%s of the %s zones', z.count, zones) end as shortfall
    into small from sets s, lateral (select count(distinct n.zone) from pgquorum.topology_node n
      where n.name = any (s.names) and n.state <> 'removed') z
    where cardinality(s.names) < copies or z.count < zones order by s.owner desc limit 1;
  if found then
    raise exception 'all replicas of % give only % that are asked for', small.owner, small.shortfall
      using errcode = 'invalid_parameter_value', hint = 'Ask for fewer copies or zones, or add nodes or replicas.';
  end if;
end
$$;

--
-- Name: FUNCTION check_demand(copies integer, zones integer, with_shards boolean); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.check_demand(copies integer, zones integer, with_shards boolean) IS 'Raises an error if the nodes, or the replicas of a shard of this node, are too few for these copies and zones.';

--
-- Name: check_dependents(jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.check_dependents(event jsonb) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  -- The changed types, and the row types of changed tables, that something else is made of.
  changed oid[] := array(
    select t.oid from jsonb_array_elements(event -> 'objects') o join pg_type t on t.oid in (
      (o ->> 'id')::oid, (select r.reltype from pg_class r where r.oid = (o ->> 'id')::oid))
    where event ->> 'tag' in ('ALTER TYPE', 'ALTER DOMAIN', 'ALTER TABLE') and t.typtype in ('c', 'd')
      and exists (select from pg_depend d where d.refclassid = 'pg_type'::regclass and d.refobjid in (t.oid, t.typarray)
        and d.deptype = 'n'));
  one record;
begin
  for one in select c.relation, a.attname, a.atttypid::regtype as type
    from pgquorum.collection c join pg_attribute a on a.attrelid = c.relation and a.atttypid >= 16384
    where changed <> '{}' and exists (select from pgquorum.types_inside(a.atttypid) i where i.type = any (changed))
  loop
    perform pgquorum.refuse_schema_change(
      format('column %I of %s then has a type that Postgres cannot send or receive reliably', one.attname,
        one.relation), 'Use text.') where pgquorum.is_unreadable(one.type);
    perform pgquorum.require_quiesced(format('it may change the type of a column of %s', one.relation));
    continue when not exists (select from pg_constraint k where k.contypid = any (changed) and not k.convalidated);
    -- Every update sends the whole row, and the other nodes check each value that they receive.
    begin
      execute format('select count(%I::text::%s) from %s', one.attname, one.type, one.relation);
    exception when check_violation then
      perform pgquorum.refuse_schema_change(
        format('values in column %I of %s violate the constraint, so no node could receive them', one.attname,
          one.relation), 'Correct these rows first.');
    end;
  end loop;
  if event ->> 'tag' = 'DROP INDEX' then
    perform pgquorum.refuse_schema_change(format('table %s %s', c.relation, w.reason), 'Change the table first.')
      from pgquorum.collection c join pg_class r on r.oid = c.relation and r.relreplident = 'i',
        pgquorum.why_unfit_identity(r.oid) w (reason)
      where w.reason is not null
        and c.table_schema in (select o ->> 'schema' from jsonb_array_elements(event -> 'objects') o);
  end if;
end
$$;

--
-- Name: FUNCTION check_dependents(event jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.check_dependents(event jsonb) IS 'Refuses a statement that harms a collection without naming its table.';

--
-- Name: check_foreign_keys(oid, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.check_foreign_keys(of_table oid, before jsonb) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  is_retyped boolean := exists (select from jsonb_each(pgquorum_ddl.outline(of_table) -> 'columns') c
    where c.value -> 'type' <> before -> 'columns' -> c.key -> 'type');
  one record;
begin
  for one in select k.conname, k.conrelid::regclass as child, k.confrelid::regclass as parent from pg_constraint k
    where k.contype = 'f' and k.convalidated and k.conparentid = 0
      and (k.conrelid = of_table and before -> 'constraints' -> k.oid::text is distinct from 'true'
        or k.confrelid = of_table and is_retyped and age(k.xmin) <= 0)
      and pgquorum.is_replicated(k.conrelid) and not pgquorum.is_replicated(k.confrelid)
  loop
    continue when not pgquorum.has_rows(one.child) or not pgquorum.has_rows(one.parent);
    perform pgquorum.refuse_schema_change(
      format('the other nodes would check foreign key %I without the rows of %s, which are not replicated',
        one.conname, one.parent),
      format('Give %s a primary key first, or leave the foreign key NOT VALID.', one.parent));
  end loop;
end
$$;

--
-- Name: FUNCTION check_foreign_keys(of_table oid, before jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.check_foreign_keys(of_table oid, before jsonb) IS 'Refuses a statement that has checked replicated rows against those of a local table.';

--
-- Name: check_holders(text, integer[], bigint[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.check_holders(of_collection text, wanted integer[], epochs bigint[]) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  perform from pgquorum.hold_shards(of_collection, wanted);
  if exists (
    select from unnest(wanted, epochs) w(shard, epoch) where not exists (
      select from pgquorum.shard_role r where r.collection = of_collection and r.shard = w.shard
        and r.role in ('replica', 'joining') and r.epoch = w.epoch
    )
  ) then
    raise exception 'this node does not hold the shard in the epoch of the request' using errcode = 'PQ020';
  end if;
end
$$;

--
-- Name: FUNCTION check_holders(of_collection text, wanted integer[], epochs bigint[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.check_holders(of_collection text, wanted integer[], epochs bigint[]) IS 'For writes and reads at QUORUM and ALL, on each node that is counted: raises an error unless it holds all these shards, or is copying them, in exactly these epochs. This stays so until the end of the transaction.';

--
-- Name: check_indexes(jsonb, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.check_indexes(event jsonb, statement text) RETURNS jsonb
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  named oid := (select min((o ->> 'id')::oid) from jsonb_array_elements(event -> 'objects') o
    where o ->> 'type' = 'index');
  busy regclass := (select min(b.relation) from pgquorum.needed_builds(statement) b
    where b.index in (select u.index from pgquorum.unbuilt_index u)
      or b.relation in (select l.relation from pgquorum.leftover_index l));
begin
  -- The statement cannot wait, because the build waits for every older snapshot.
  if busy is not null then
    raise exception 'this node is still building an index of table %', busy using errcode = '55P03',
      hint = 'Try again later, or run the statement on the node where the index was created.';
  end if;
  perform pgquorum.refuse_schema_change(format('only this node has the invalid index %s', r.oid::regclass),
    'Drop the index, and create it again.') from pg_index i join pg_class r on r.oid = i.indexrelid
    -- The statement names the index, or has made it a part of a partitioned index.
    where r.relkind = 'i' and not i.indisvalid
      and (r.oid = named or exists (select from pg_inherits h where h.inhrelid = r.oid and age(h.xmin) <= 0))
      and r.oid not in (select u.index from pgquorum.unbuilt_index u);
  return case event ->> 'tag' when 'CREATE INDEX' then pgquorum.describe_index(named) end;
end
$$;

--
-- Name: FUNCTION check_indexes(event jsonb, statement text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.check_indexes(event jsonb, statement text) IS 'Refuses a statement that depends on an invalid index. Returns the value of pgquorum.schema_change.index.';

--
-- Name: check_leases(text[], bigint[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.check_leases(resources text[], epochs bigint[]) RETURNS bigint
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
declare
  known record;
begin
  select t.name, t.lease_index, t.current_since = pg_postmaster_start_time() as is_current, w.resource, w.epoch,
      w.newer, w.holder
    into known from pgquorum.topology t left join (
      select w.resource, w.epoch, l.epoch as newer, l.holder from unnest(resources, epochs) w(resource, epoch)
        left join lateral (select l.epoch, l.holder from pgquorum.lease l where l.resource = w.resource offset 0) l
        on true
      where l.epoch is distinct from w.epoch limit 1
    ) w on true;
  if known.resource is not null and known.epoch <= known.lease_index then
    if starts_with(known.resource, 'pgquorum:shard:') or known.resource = 'pgquorum:writer' then
      raise exception 'this node no longer holds %', known.resource using errcode = 'PQ022',
        hint = 'Repeat the transaction on the node that writes the shard now, or through the gateway.';
    end if;
    raise exception 'the lease of % is not held with epoch %', known.resource, known.epoch using errcode = 'PQ040',
      detail = coalesce(known.holder || ' holds it with epoch ' || known.newer || '.', 'Nobody holds it.'),
      hint = 'Stop the work that needs the lease, or acquire the lease again.';
  end if;
  if known.resource is not null then
    raise exception 'node % does not know epoch % of the lease of %', known.name, known.epoch, known.resource
      using errcode = 'PQ041', hint = 'If the lease was granted just now, try again, or use another node.';
  end if;
  if known.is_current is not true then
    raise exception 'node % has not caught up with the leases since its server started', known.name
      using errcode = 'PQ042', hint = 'Try again, or use another node. The node needs its replicator to catch up.';
  end if;
  -- An old snapshot does not show a new holder. Locking the row fails then. The lock is given back at once.
  if current_setting('transaction_isolation') <> 'read committed'
    and not current_setting('transaction_read_only')::boolean
  then
    begin
      perform from pgquorum.lease l where l.resource = any (resources) for share;
      raise sqlstate 'PQ000';
    exception when sqlstate 'PQ000' then
      return null;
    end;
  end if;
  return known.lease_index;
end
$$;

--
-- Name: FUNCTION check_leases(resources text[], epochs bigint[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.check_leases(resources text[], epochs bigint[]) IS 'Raises an error unless this node has these leases with these epochs. Returns the index of its leases, or null if the transaction cannot see newer ones.';

--
-- Name: check_local_rows(regclass); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.check_local_rows(of_table regclass) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  perform pgquorum.ask_for_local_rows(of_table);
  -- With --merge, the operator has said what becomes of these rows.
  perform pgquorum.refuse_schema_change(
    format('it checks the rows of the local table %s, and might fail for those on %s', of_table,
      array_to_string(k.filled_on, ', ')),
    format('Empty the table there, or first replicate it: pgquorum attach %s --fix', of_table))
  from pgquorum.keyless_table k join pgquorum.quiesce q on q.id = k.permit and q.merge is null
  where k.relation = of_table and k.filled_on is not null;
end
$$;

--
-- Name: FUNCTION check_local_rows(of_table regclass); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.check_local_rows(of_table regclass) IS 'Refuses a statement that checks the rows of a local table, if another node has rows of its own in it.';

--
-- Name: check_members(text, text[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.check_members(of_collection text, names text[]) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  perform from pgquorum.member_lock for share;
  if exists (select from pgquorum.shard_map m where m.collection = of_collection) or names <> (
    select array_agg(distinct m.name collate "C" order by m.name collate "C") from pgquorum.member m, pgquorum.node n
    where not m.retired and not n.learners ? m.name
  ) then
    raise exception 'the nodes that hold the collection differ from those in the request' using errcode = 'PQ020';
  end if;
end
$$;

--
-- Name: FUNCTION check_members(of_collection text, names text[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.check_members(of_collection text, names text[]) IS 'Raises an error unless every member holds the collection, and these are the members that are no learners, in byte order (null = any). This stays so until the end of the transaction.';

--
-- Name: check_port_commit(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.check_port_commit() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  if pgquorum.may_commit(new.epoch) is not true then perform pgquorum.refuse_port_write(); end if;
  return null;
end
$$;

--
-- Name: FUNCTION check_port_commit(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.check_port_commit() IS 'Lets a transaction of the SQL port pass the fence.';

--
-- Name: check_reruns(regclass, boolean); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.check_reruns(of_table regclass, is_new boolean) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  one record;
begin
  perform pgquorum.refuse_schema_change(
    format('trigger %I would run again on each node, and could change the rows of %s there', g.tgname, of_table),
    'Write ENABLE TRIGGER, so that it runs only where a row is written. Or make it an AFTER trigger.')
  from pg_trigger g
  -- The bits say: for each row, before, insert or update.
  where g.tgrelid = of_table and g.tgenabled in ('A', 'R') and g.tgtype & 3 = 3 and g.tgtype & 20 <> 0
    and (is_new or age(g.xmin) <= 0 and g.tgparentid = 0) and g.tgname !~ '^[!~]?pgquorum';
  for one in
    select k.conname, concat(pg_get_constraintdef(k.oid), ' ', f.code)
      ~* '[[:<:]](current_setting|current_user|current_role|session_user)[[:>:]]' as reads_session
    from pg_constraint k, lateral (
      select count(*), string_agg(concat(p.prosrc, pg_get_function_sqlbody(p.oid)), ' ')
      from regexp_matches(k.conbin::text, ':(?:op)?funcid ([0-9]+)', 'g') m (id)
      join pg_proc p on p.oid = m.id[1]::oid and p.provolatile <> 'i') f (count, code)
    where k.conrelid = of_table and k.contype = 'c' and (is_new or age(k.xmin) <= 0 and k.conislocal)
      and (f.count > 0 or k.conbin::text ~ 'SQLVALUEFUNCTION')
  loop
    perform pgquorum.refuse_schema_change(
      format('constraint %I of %s reads the session, which the other nodes lack', one.conname, of_table),
      'Check that in a trigger or a policy. They run only where a row is written.') where one.reads_session;
    raise warning 'constraint % of % is not immutable, and each node checks it again, later and in its own time zone',
      quote_ident(one.conname), of_table
      using hint = 'A row that fails there becomes a dead letter. If that can happen, check it in a trigger instead.';
  end loop;
end
$$;

--
-- Name: FUNCTION check_reruns(of_table regclass, is_new boolean); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.check_reruns(of_table regclass, is_new boolean) IS 'Judges the new triggers and constraints of a collection that also run for replicated rows. is_new: all of them.';

--
-- Name: schema_change; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.schema_change (
    number bigint NOT NULL,
    node text NOT NULL COLLATE pg_catalog."C",
    revision bigint NOT NULL,
    made_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    tag text NOT NULL COLLATE pg_catalog."C",
    query text NOT NULL COLLATE pg_catalog."C",
    nested boolean NOT NULL,
    ordinal integer NOT NULL,
    settings jsonb NOT NULL,
    collections jsonb NOT NULL,
    fingerprint jsonb NOT NULL,
    sequences jsonb,
    schemas jsonb,
    copies jsonb,
    index jsonb,
    signature text NOT NULL COLLATE pg_catalog."C"
);

--
-- Name: TABLE schema_change; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.schema_change IS 'The schema changes that have run on this node, numbered without gaps.';

--
-- Name: COLUMN schema_change.node; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.schema_change.node IS 'The node on which the application has run the statement.';

--
-- Name: COLUMN schema_change.revision; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.schema_change.revision IS 'The revision of the setting that had made that node the schema node. See pgquorum.is_late_change.';

--
-- Name: COLUMN schema_change.query; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.schema_change.query IS 'The query string with all its statements. If nested, the text that a function has run, and the context after it.';

--
-- Name: COLUMN schema_change.ordinal; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.schema_change.ordinal IS 'The position of the statement in the query. Only statements that fire event triggers count.';

--
-- Name: COLUMN schema_change.collections; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.schema_change.collections IS 'The collections that it has made, changed or dropped.';

--
-- Name: COLUMN schema_change.fingerprint; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.schema_change.fingerprint IS 'For each table that it has changed, the state afterwards.';

--
-- Name: COLUMN schema_change.sequences; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.schema_change.sequences IS 'The sequences that it has made, and the place of each node. With the tag SETVAL, the numbers that are used.';

--
-- Name: COLUMN schema_change.schemas; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.schema_change.schemas IS 'The schemas that it has created or dropped, and whether each name is replicated afterwards.';

--
-- Name: COLUMN schema_change.copies; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.schema_change.copies IS 'Tables and materialized views whose rows on the other nodes are only old copies. True: they are deleted, and the new rows follow. False: they are deleted if the statement fails because of them.';

--
-- Name: COLUMN schema_change.index; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.schema_change.index IS 'With the tag CREATE INDEX, the result of pgquorum.describe_index.';

--
-- Name: check_schema_fence(pgquorum.schema_change, boolean); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.check_schema_fence(change pgquorum.schema_change, is_origin boolean) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  setting jsonb := pgquorum.writer_setting();
  fence bigint;
  is_held boolean := pgquorum.is_late_change(change.number, change.revision) or pgquorum.has_late_change();
begin
  if not is_held and setting #>> array['terms', change.node, 'epoch'] is not null then
    fence := pgquorum.read_fence();
    -- The fence holds until the next writer has opened. It does not hold for a node that has got the lease since.
    is_held := fence > coalesce((setting #>> '{last,epoch}')::bigint, 0) and not exists (
      select from pgquorum.lease l, pgquorum.node n
      where l.resource = 'pgquorum:writer' and l.epoch > fence and l.holder in (n.name, change.node)
    );
  end if;
  if is_held then
    raise exception 'a failover takes the role of the schema node from node %', change.node
      using errcode = case when is_origin then '55P03' else 'PQ066' end,
        hint = 'Run the statement again on the next writer, or through the SQL port.';
  end if;
end
$$;

--
-- Name: FUNCTION check_schema_fence(change pgquorum.schema_change, is_origin boolean); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.check_schema_fence(change pgquorum.schema_change, is_origin boolean) IS 'Keeps the number of schema changes on this node from growing while a failover counts them, and refuses late ones.';

--
-- Name: check_settled(text, integer[], boolean); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.check_settled(of_collection text, wanted integer[], is_only_writer boolean) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET jit TO 'off'
    AS $$
declare
  own record;
begin
  perform pgquorum.pass_gates(of_collection, wanted);
  -- After a failover the node has a new number. When the log knows that number, it aborts what was prepared under the
  -- old one. Only then does this node have all decisions about the parts that it may have lost.
  select n.name, n.number, n.started = pg_postmaster_start_time() and (p.value ->> 'number')::smallint = n.number
      and (p.value ->> 'index')::bigint <= t.lease_index as is_known
    into own from pgquorum.node n, pgquorum.topology t, pgquorum.topology_part p
    where p.kind = 'nodes' and p.name = t.member::text;
  if own.is_known is not true then
    raise exception 'node % has not yet confirmed that it has lost no transaction', own.name using errcode = 'PQ060';
  end if;
  if exists (
    select from (
      select p.id, p.node, p.shards from pgquorum.transaction_part p
      where not p.is_finished and p.collection = of_collection and p.node <> own.name
        -- The holder of a transaction lease may have such parts at all times. Other replicas must not starve.
        and (is_only_writer or not exists (
          select from pgquorum.topology_node n where n.name = p.node and n.number = p.origin and n.liveness = 'up'
        ))
      union all
      select p.id, p.node, p.shards from pgquorum.transaction_part p
      where p.node = own.name and p.origin < own.number and p.collection = of_collection
    ) p where p.shards && wanted
      and not exists (
        select from pgquorum.transaction_marker m where m.id = p.id and m.node = p.node and m.is_committed offset 0
      )
  ) then
    raise exception 'node % may still lack a committed transaction on these shards of %', own.name, of_collection
      using errcode = 'PQ060';
  end if;
end
$$;

--
-- Name: FUNCTION check_settled(of_collection text, wanted integer[], is_only_writer boolean); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.check_settled(of_collection text, wanted integer[], is_only_writer boolean) IS 'For a transaction, before it uses shards whose transactions may have run on another node. Raises an error if an earlier transaction is committed, and this node may have neither its rows nor its locks.';

--
-- Name: check_shards(text, integer[], bigint[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.check_shards(of_collection text, wanted integer[], epochs bigint[]) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  perform from pgquorum.hold_shards(of_collection, wanted);
  if exists (
    select from unnest(wanted, epochs) w(shard, epoch) where not exists (
      select from pgquorum.shard_role r where r.collection = of_collection and r.shard = w.shard
        and r.role = 'replica' and r.epoch = coalesce(w.epoch, r.epoch)
    )
  ) then
    raise exception 'this node does not hold the shard in the epoch of the request' using errcode = 'PQ020';
  end if;
end
$$;

--
-- Name: FUNCTION check_shards(of_collection text, wanted integer[], epochs bigint[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.check_shards(of_collection text, wanted integer[], epochs bigint[]) IS 'For one node that writes or reads: raises an error unless it is a replica of all these shards, in these epochs (null = any). It stays one until the end of the transaction.';

--
-- Name: check_statement(jsonb, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.check_statement(event jsonb, made jsonb) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  tag text := event ->> 'tag';
begin
  if pgquorum.is_joining() then
    raise exception 'schema changes are replicated, and a node is joining' using errcode = 'PQ063',
      hint = 'Try again when it has joined, or remove it: pgquorum status shows it.';
  end if;
  if event ->> 'context' <> '' and not starts_with(event ->> 'context', 'SQL statement "') then
    perform pgquorum.refuse_schema_change('Postgres does not tell the text of the statement',
      'Run it by itself, or in PL/pgSQL with lc_messages in English.');
  elsif tag like '% FOREIGN %' or tag = 'DROP OWNED' then
    perform pgquorum.refuse_schema_change(tag || ' depends on objects that each node has for itself',
      'Keep such objects in a schema that is not replicated.');
  elsif event -> 'objects' @> '[{"type": "extension", "names": ["vector"]}]' then
    perform pgquorum.refuse_schema_change('it drops the extension vector, which pgquorum needs',
      'Drop the tables instead.');
  elsif tag not in ('GRANT', 'REVOKE') and exists (
    select from jsonb_array_elements(event -> 'objects') o where o -> 'isNamed' = 'true'
      and o ->> 'schema' not in (select s.name from pgquorum_ddl.replicated_schema s)
      and made -> (o ->> 'schema') is null
  ) then
    perform pgquorum.refuse_schema_change('it also changes temporary objects, or a schema that is not replicated',
      'Use one statement for each schema, and do not move objects between them.');
  end if;
  if tag = 'ALTER DOMAIN' or tag = 'ALTER TYPE' and not exists (
    select from jsonb_array_elements(event -> 'objects') o join pg_type t on t.oid = (o ->> 'id')::oid
    where t.typtype = 'e' and concat(event ->> 'query', event ->> 'context') !~* '[[:<:]]rename[[:>:]]'
  ) then
    perform pgquorum.require_quiesced('it changes a type');
  end if;
end
$$;

--
-- Name: FUNCTION check_statement(event jsonb, made jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.check_statement(event jsonb, made jsonb) IS 'The refusals that do not depend on a table.';

--
-- Name: check_writer(text, integer[], bigint[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.check_writer(of_collection text, wanted integer[], generations bigint[]) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  perform pgquorum.share_lock(pgquorum.writer_lock_key(of_collection));
  if exists (
    select from unnest(wanted, generations) w(shard, generation) where not exists (
      select from pgquorum.shard_writer o
      where o.collection = of_collection and o.shard = w.shard and o.generation = w.generation
        and o.started = pg_postmaster_start_time() offset 0
    )
  ) then
    raise exception 'this node is not the writer that the request expects' using errcode = 'PQ022';
  end if;
end
$$;

--
-- Name: FUNCTION check_writer(of_collection text, wanted integer[], generations bigint[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.check_writer(of_collection text, wanted integer[], generations bigint[]) IS 'For the gateway, before it reads or writes a row of a leased collection.';

--
-- Name: checks_rows(oid, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.checks_rows(of_table oid, event jsonb) RETURNS boolean
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select event -> 'rewritten' = 'true' or exists (
    select from pg_attribute a, lateral (select t.before -> 'columns' -> a.attnum::text) was (b)
    where t.before is not null and a.attrelid = of_table and a.attnum > 0 and a.attnotnull
      and (b -> 'notNull' = 'false' or b is null and not a.atthasdef and a.attidentity = '')
    union all select from pg_constraint k
    where t.before is not null and k.conrelid = of_table and k.contype in ('u', 'x', 'c', 'f') and k.convalidated
      and t.before -> 'constraints' -> k.oid::text is distinct from 'true'
    union all select from jsonb_array_elements(event -> 'objects') o join pg_index i on i.indexrelid = (o ->> 'id')::oid
    where event ->> 'tag' = 'CREATE INDEX' and i.indrelid = of_table and i.indisunique
  ) from (select event -> 'before' -> of_table::text) t (before)
$$;

--
-- Name: FUNCTION checks_rows(of_table oid, event jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.checks_rows(of_table oid, event jsonb) IS 'Whether a statement has checked or converted the rows of a table, so that it could fail for other rows.';

--
-- Name: claim_requests(uuid[], text[], bigint[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.claim_requests(requests uuid[], body_hashes text[], locks bigint[]) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  fresh bigint;
begin
  perform pg_advisory_xact_lock(lock_key) from unnest(locks) lock_key;
  insert into pgquorum.gateway_request (request, body_hash)
    select u.request, u.body_hash from unnest(requests, body_hashes) u(request, body_hash) order by 1
    on conflict do nothing;
  get diagnostics fresh = row_count;
  if fresh = cardinality(requests) then return; end if;
  if exists (select from unnest(requests, body_hashes) u(request, body_hash), lateral (
      select r.body_hash from pgquorum.gateway_request r where r.request = u.request limit 1) r
      where r.body_hash <> u.body_hash collate "C") then
    raise exception 'an idempotency key was used with another body' using errcode = 'PQ008';
  end if;
end
$$;

--
-- Name: FUNCTION claim_requests(requests uuid[], body_hashes text[], locks bigint[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.claim_requests(requests uuid[], body_hashes text[], locks bigint[]) IS 'Locks and records idempotency keys. Raises an error if this node knows one of them with another body.';

--
-- Name: clear_seen(text, text, jsonb, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.clear_seen(collection text, key text, clock jsonb, seen jsonb) RETURNS jsonb
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  ignored text;
begin
  insert into pgquorum.lost_write (collection, key, origin, first_counter, last_counter)
    select clear_seen.collection, clear_seen.key, s.key::smallint,
      coalesce((clock ->> s.key)::bigint, 0) + 1, s.value::bigint
    from jsonb_each_text(seen) s where s.value::bigint > coalesce((clock ->> s.key)::bigint, 0)
    on conflict do nothing;
  -- An assignment needs no query, unlike perform.
  ignored := set_config('pgquorum.seen_more', 'on', true);
  return null;
end
$$;

--
-- Name: FUNCTION clear_seen(collection text, key text, clock jsonb, seen jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.clear_seen(collection text, key text, clock jsonb, seen jsonb) IS 'Notes what a key has seen beyond the clock of its version, before a new version covers both. Tells the trigger by pgquorum.seen_more to look for open conflicts. Returns null, the new value of the column seen.';

--
-- Name: clock_includes(jsonb, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.clock_includes(clock jsonb, part jsonb) RETURNS boolean
    LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
    RETURN (NOT (EXISTS (SELECT FROM jsonb_each_text(clock_includes.part) p(key, value) WHERE ((p.value)::bigint > COALESCE(((clock_includes.clock ->> p.key))::bigint, (0)::bigint)))));

--
-- Name: FUNCTION clock_includes(clock jsonb, part jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.clock_includes(clock jsonb, part jsonb) IS 'Whether `clock` has seen every write that `part` has seen.';

--
-- Name: clock_join(jsonb, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.clock_join(a jsonb, b jsonb) RETURNS jsonb
    LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
    RETURN (a || COALESCE((SELECT jsonb_object_agg(p.key, (p.value)::bigint) AS jsonb_object_agg FROM jsonb_each_text(clock_join.b) p(key, value) WHERE ((p.value)::bigint > COALESCE(((clock_join.a ->> p.key))::bigint, (0)::bigint))), '{}'::jsonb));

--
-- Name: FUNCTION clock_join(a jsonb, b jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.clock_join(a jsonb, b jsonb) IS 'The clock that has seen what either of the two has seen.';

--
-- Name: columns_after(jsonb, smallint, bigint, bigint, jsonb, smallint, bigint, bigint, boolean, bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.columns_after(crdt jsonb, origin smallint, counter bigint, hlc bigint, changes jsonb, me smallint, drawn bigint, new_hlc bigint, assigns boolean, unconfirmed_start bigint) RETURNS jsonb
    LANGUAGE plpgsql STABLE
    AS $$
declare
  state jsonb := crdt -> 'columns';
  changed text;
  amount jsonb;
  name text;
begin
  if changes is null then return crdt; end if;
  if state ->> 'of' is distinct from concat(origin, '.', counter) then
    state := jsonb_build_object('base', concat(origin, '.', counter, '.', hlc), 'set', '{}'::jsonb,
      'cells', '{}'::jsonb);
  end if;
  for change in 0 .. jsonb_array_length(changes) - 1 loop
    for place in 0 .. jsonb_array_length(changes -> change -> 0) - 1 loop
      changed := changes -> change -> 0 ->> place;
      amount := changes -> change -> 1 -> changed;
      if assigns or jsonb_typeof(amount) is distinct from 'number' then
        state := jsonb_set(state, array['set', changed], to_jsonb(concat(me, '.', drawn, '.', new_hlc)));
        continue;
      end if;
      if not pgquorum.may_count() then
        raise exception 'a trigger changes a counter, so the gateway must first rule out other tries of its request'
          using errcode = 'PQ032';
      end if;
      name := concat(split_part(state ->> 'base', '.', 1), '.', split_part(state ->> 'base', '.', 2),
        '@' || unconfirmed_start::text, ' ', me, ' ', changed);
      state := jsonb_set(state, array['cells', name],
        jsonb_build_array(drawn, (coalesce((state -> 'cells' -> name ->> 1)::numeric, 0) + amount::numeric)::text));
    end loop;
  end loop;
  return coalesce(crdt, '{}') || jsonb_build_object('columns',
    state || jsonb_build_object('of', concat(me, '.', drawn)));
end
$$;

--
-- Name: FUNCTION columns_after(crdt jsonb, origin smallint, counter bigint, hlc bigint, changes jsonb, me smallint, drawn bigint, new_hlc bigint, assigns boolean, unconfirmed_start bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.columns_after(crdt jsonb, origin smallint, counter bigint, hlc bigint, changes jsonb, me smallint, drawn bigint, new_hlc bigint, assigns boolean, unconfirmed_start bigint) IS 'The column crdt of a version after an update. changes has a pair for each time that the statement has updated the row: the changed columns, and the differences of the counters. With assigns, counters are set like other columns.';

--
-- Name: columns_fingerprint(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.columns_fingerprint(of_table oid) RETURNS text
    LANGUAGE plpgsql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  return (
    select sum(hashtextextended(
      concat_ws(' ', m.attrelid, m.attnum, m.attname, m.atttypid, m.atttypmod, m.attgenerated), 0
    ))::text from pg_attribute m where m.attrelid = of_table and m.attnum > 0
  );
end
$$;

--
-- Name: FUNCTION columns_fingerprint(of_table oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.columns_fingerprint(of_table oid) IS 'A text that changes when a column of the table is added, dropped, renamed or gets another type.';

--
-- Name: comparable(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.comparable(definition text) RETURNS text
    LANGUAGE sql IMMUTABLE
    RETURN regexp_replace(definition, '(::character varying(?:\(\d+\))?)::text\M|(\])::text\[\]'::text, '\1\2'::text, 'g'::text);

--
-- Name: FUNCTION comparable(definition text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.comparable(definition text) IS 'A pretty definition without what pg_dump changes (libs/core/src/postgres/expressions.ts).';

--
-- Name: complete_record(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.complete_record() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  new.loser_row := pgquorum.completed_row(new.collection, new.loser_row);
  return new;
end
$$;

--
-- Name: FUNCTION complete_record(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.complete_record() IS 'Completes the row of each new record.';

--
-- Name: completed_row(text, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.completed_row(collection text, loser jsonb) RETURNS jsonb
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
declare
  relation regclass;
  lacking record;
  value text;
begin
  if loser is null then return null; end if;
  select to_regclass(format('%I.%I', c.table_schema, c.table_name)) into relation
    from pgquorum.collection c where c.name = completed_row.collection;
  if relation is null then return loser; end if;
  -- Waits for a column that is being added, and makes the next one wait for this transaction. So every record is either
  -- complete, or seen by the process that completes existing records.
  execute format('lock table %s in access share mode', relation);
  for lacking in
    select a.attname as name, format_type(a.atttypid, a.atttypmod) as type,
      a.atthasmissing as stood, (a.attmissingval::text::text[])[1] as standing,
      a.attnotnull as required, pg_get_expr(d.adbin, d.adrelid) as given
    from pg_attribute a left join pg_attrdef d on d.adrelid = a.attrelid and d.adnum = a.attnum
    where a.attrelid = relation and a.attnum > 0 and not a.attisdropped
      and a.attgenerated = '' and a.attidentity = '' and not loser ? a.attname
    order by a.attnum
  loop
    if lacking.stood then
      execute format('select %L::%s::text', lacking.standing, lacking.type) into value;
    elsif lacking.given is null then
      continue when lacking.required;
      value := null;
    else
      -- Only constants: any other default gives each row, and each node, a value of its own.
      continue when lacking.given
        !~* $re$^\(?(?:-?\d[\d.]*|true|false|null|e?'(?:[^']|'')*'|array\[\])\)?(?:::[\w ."()\[\],]+)*$$re$;
      execute format('select (%s)::%s::text', lacking.given, lacking.type) into value;
    end if;
    loser := loser || jsonb_build_object(lacking.name, value);
  end loop;
  return loser;
end
$_$;

--
-- Name: FUNCTION completed_row(collection text, loser jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.completed_row(collection text, loser jsonb) IS 'The row of a conflict record with the columns that its table got later. Columns that were dropped stay.';

--
-- Name: conflict_event(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.conflict_event() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  insert into pgquorum.event (type, body) values ('conflict', jsonb_build_object(
    'happened', case when tg_op = 'INSERT' then 'found' else new.state end,
    'conflictId', new.id, 'collection', new.collection, 'key', new.key,
    'kind', new.kind, 'state', new.state, 'stateOrigin', new.state_origin));
  return null;
end
$$;

--
-- Name: FUNCTION conflict_event(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.conflict_event() IS 'Emits an event for each new conflict record, and each state that it reaches.';

--
-- Name: copy_tables_again(pgquorum.schema_change); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.copy_tables_again(change pgquorum.schema_change) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET row_security TO 'off'
    AS $$
declare
  one pgquorum.collection;
begin
  for one in select c.* from pgquorum.collection c
    where c.relation in (select to_regclass(f) from jsonb_object_keys(change.fingerprint) f)
  loop
    execute format('delete from %s; delete from pgquorum.%I', one.relation::regclass, 'version_' || one.name);
    delete from pgquorum.horizon h where h.collection = one.name;
    insert into pgquorum.pause as p (collection, origin, missed, code, reason)
      select one.name, s.origin, true, 'position_lost',
        format('its old rows did not fit schema change %s', change.number)
      from pgquorum.full_source s on conflict (collection, origin, missed) do update set times = p.times + 1;
  end loop;
end
$$;

--
-- Name: FUNCTION copy_tables_again(change pgquorum.schema_change); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.copy_tables_again(change pgquorum.schema_change) IS 'On a learner: empties the tables of a schema change, and has their rows copied from the full nodes.';

--
-- Name: correct_sequence(pg_sequence, jsonb, boolean); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.correct_sequence(s pg_sequence, columns jsonb, has_new_rows boolean, OUT stood_at bigint, OUT goes_on_at bigint) RETURNS record
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
declare
  position_sql text := format('select last_value, last_value::numeric + is_called::integer * %s from %s',
    s.seqincrement, s.seqrelid::regclass);
  next numeric;
  taken numeric;
  one record;
begin
  execute position_sql into stood_at, next;
  if pgquorum.range_of(s) is null and (next - s.seqstart) % s.seqincrement <> 0 then
    -- What others draw meanwhile is no number of this node, so this cannot repeat one.
    next := s.seqstart + s.seqincrement * (floor((stood_at::numeric - s.seqstart) / s.seqincrement) + 1);
    goes_on_at := setval(s.seqrelid, next::bigint, false);
  elsif not has_new_rows then
    return;
  end if;
  for one in select * from jsonb_to_recordset(columns) as c (relation oid, name text) loop
    execute format('select max(%1$I) from %2$s where %1$I between $1 and $2 and (%1$I - $1) %% $3 = 0',
      one.name, one.relation::regclass) into taken
      using least(next, s.seqmax)::bigint, least(next + 100.0 * s.seqincrement, s.seqmax)::bigint, s.seqincrement;
    continue when taken is null;
    -- This node may have drawn that number a moment ago.
    execute position_sql into stood_at, next;
    continue when taken < next;
    execute format('select max(%1$I) from %2$s where %1$I between $1 and $2 and (%1$I - $1) %% $3 = 0',
      one.name, one.relation::regclass) into taken using next::bigint, s.seqmax, s.seqincrement;
    continue when taken is null;
    perform pgquorum.skip_numbers(s, taken);
    next := taken + s.seqincrement;
    goes_on_at := least(next, s.seqmax);
  end loop;
end
$_$;

--
-- Name: FUNCTION correct_sequence(s pg_sequence, columns jsonb, has_new_rows boolean, OUT stood_at bigint, OUT goes_on_at bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.correct_sequence(s pg_sequence, columns jsonb, has_new_rows boolean, OUT stood_at bigint, OUT goes_on_at bigint) IS 'If a sequence is at a number of another node, advances it to the next number of this node. If a column already contains one of its next 100 numbers, advances it beyond all numbers of this node in that column.';

--
-- Name: correct_sequences(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.correct_sequences() RETURNS TABLE(sequence text, stood_at bigint, goes_on_at bigint)
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET lock_timeout TO '100'
    SET row_security TO 'off'
    AS $$
declare
  -- Tables are searched only if rows have been written since the last call of this session.
  fingerprint text := concat((select last_value from pgquorum.dot), ' ', (select sum(changes) from pgquorum.progress));
  has_new_rows boolean := fingerprint is distinct from current_setting('pgquorum.sequences_fingerprint', true);
  problems jsonb := '{}';
  one record;
begin
  if not pg_try_advisory_xact_lock(hashtextextended('pgquorum sequences', 0)) then return; end if;
  for one in select * from pgquorum.stepped_sequences() loop
    sequence := (one.state).seqrelid::regclass;
    begin
      select * into stood_at, goes_on_at from pgquorum.correct_sequence(one.state, one.columns, has_new_rows);
      -- The range of a new sequence has no end until the other nodes know where it stands.
      if pgquorum.range_of(one.state) is not null
        and not exists (select from pgquorum.new_sequence n where n.relation = (one.state).seqrelid)
      then
        perform pgquorum.skip_numbers(s, pgquorum.used_number(s), one.last_number) from pg_sequence s
          where s.seqrelid = (one.state).seqrelid;
      end if;
      if stood_at > 0.8 * one.last_number or exists (select from pg_sequence s where s.seqrelid = (one.state).seqrelid
        and stood_at between pgquorum.range_end(pgquorum.range_of(s)) - 10000000 and s.seqmax)
      then
        problems := problems || jsonb_build_object(sequence, null);
      end if;
      if goes_on_at is not null then return next; end if;
    exception
      when lock_not_available or undefined_table or undefined_column or syntax_error then
        -- It is being changed, or was dropped.
        fingerprint := '';
        problems := problems || coalesce((select jsonb_build_object(p.sequence, p.problem)
          from pgquorum.sequence_problem p where p.sequence = correct_sequences.sequence), '{}');
      when insufficient_privilege or numeric_value_out_of_range or sequence_generator_limit_exceeded then
        fingerprint := '';
        problems := problems || jsonb_build_object(sequence, case when sqlstate not like '22%' then sqlerrm end);
    end;
  end loop;
  perform set_config('pgquorum.sequences_fingerprint', fingerprint, false);
  delete from pgquorum.sequence_problem p
    where problems -> p.sequence is distinct from coalesce(to_jsonb(p.problem), 'null');
  insert into pgquorum.sequence_problem (sequence, problem)
    select * from jsonb_each_text(problems) on conflict do nothing;
end
$$;

--
-- Name: FUNCTION correct_sequences(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.correct_sequences() IS 'Corrects all stepped sequences, and returns those that it has moved. Records those that need an operator.';

--
-- Name: count_demand(text, integer, integer); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.count_demand(of_level text, of_copies integer, of_zones integer) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  -- Any role can call this, and the replicator trusts the row.
  if (of_level in ('one', 'quorum', 'all') and least(of_copies, of_zones) >= 1 and greatest(of_copies, of_zones) > 1)
    is not true
  then
    raise invalid_parameter_value;
  end if;
  perform pgquorum.check_demand(of_copies, of_zones, true);
  insert into pgquorum.wait_demand as d (level, copies, zones) values (of_level, of_copies, of_zones)
    on conflict (level, copies, zones) do update set calls = d.calls + 1;
end
$$;

--
-- Name: FUNCTION count_demand(of_level text, of_copies integer, of_zones integer); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.count_demand(of_level text, of_copies integer, of_zones integer) IS 'A part of pgquorum.await_replicas: tells the replicator that a session waits for these copies and zones.';

--
-- Name: crdt_change(text, text, jsonb, uuid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.crdt_change(collection text, key text, operations jsonb, request uuid DEFAULT NULL::uuid, OUT origin smallint, OUT counter bigint, OUT hlc bigint, OUT repeated boolean, OUT crdt jsonb) RETURNS record
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  select c.* into origin, counter, hlc, repeated, crdt from pgquorum.crdt_execute(
    crdt_change.collection, crdt_change.key, crdt_change.operations, null, crdt_change.request
  ) c;
end
$$;

--
-- Name: FUNCTION crdt_change(collection text, key text, operations jsonb, request uuid, OUT origin smallint, OUT counter bigint, OUT hlc bigint, OUT repeated boolean, OUT crdt jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.crdt_change(collection text, key text, operations jsonb, request uuid, OUT origin smallint, OUT counter bigint, OUT hlc bigint, OUT repeated boolean, OUT crdt jsonb) IS 'Does operations on the CRDT fields of a row, {"field": {"increment": 1}, ...}: all or none, and each request once. Returns origin, counter and hlc of the operation (hlc is null for a repeated request), and the values of all fields.';

--
-- Name: counter_add(text, text, text, bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.counter_add(collection text, key text, field text, amount bigint DEFAULT 1) RETURNS bigint
    LANGUAGE sql
    SET search_path TO 'pg_catalog', 'pg_temp'
    BEGIN ATOMIC
 SELECT ((c.crdt ->> counter_add.field))::bigint AS int8
    FROM pgquorum.crdt_change(counter_add.collection, counter_add.key, jsonb_build_object(counter_add.field, jsonb_build_object(
         CASE
             WHEN (counter_add.amount < 0) THEN 'decrement'::text
             ELSE 'increment'::text
         END, abs((counter_add.amount)::numeric)))) c(origin, counter, hlc, repeated, crdt);
END;

--
-- Name: FUNCTION counter_add(collection text, key text, field text, amount bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.counter_add(collection text, key text, field text, amount bigint) IS 'Adds to a g-counter or pn-counter of a row. Subtracts when the amount is below 0. Returns the counter''s value.';

--
-- Name: crdt_apply(jsonb, jsonb, jsonb, integer, bigint, bigint, uuid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.crdt_apply(state jsonb, fields jsonb, operations jsonb, origin integer, counter bigint, hlc bigint, request uuid DEFAULT NULL::uuid) RETURNS jsonb
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  incarnations jsonb := coalesce(state, '{"0.0": {}}');
  node text := origin::text;
  incarnation text;
  other text;
  one record;
  place text[];
  element text;
  amount numeric;
  cell numeric;
  amounts jsonb := '{}';
begin
  perform pgquorum.crdt_check(fields, operations);
  if request is not null and exists (select from jsonb_each(incarnations) l where l.value -> 'k' ? request::text) then
    return state;
  end if;
  select l into incarnation from jsonb_object_keys(incarnations) l
    order by split_part(l, '.', 2)::bigint desc, split_part(l, '.', 1)::bigint desc limit 1;
  for one in
    select o.key as field, fields ->> o.key as type, v.key as verb, v.value
    from jsonb_each(operations) o, jsonb_each(o.value) v order by o.key collate "C"
  loop
    place := array[incarnation, 'f', one.field];
    case one.verb
      when 'increment', 'decrement' then
        amount := trunc(one.value::numeric) * case one.verb when 'increment' then 1 else -1 end;
        place := place || case one.type when 'g-counter' then array['g', node] else array['p', node] end;
        cell := abs(amount) + case
          when request is not null then 0
          when one.type = 'g-counter' then coalesce((incarnations #>> place)::numeric, 0)
          else coalesce((incarnations #> place ->> case when amount > 0 then 0 else 1 end)::numeric, 0) end;
        if cell > 9007199254740991
          or sign(amount) * (pgquorum.crdt_total(incarnations, one.field, one.type) + amount) > 9007199254740991 then
          raise exception 'crdt.%: the counter would exceed 9007199254740991', one.field
            using errcode = 'PQ006', column = one.field;
        end if;
        if request is not null then
          amounts := amounts || jsonb_build_object(one.field, amount);
        elsif one.type = 'g-counter' then
          incarnations := pgquorum.crdt_put(incarnations, place, to_jsonb(cell));
        elsif amount > 0 then
          incarnations := pgquorum.crdt_put(incarnations, place,
            jsonb_build_array(cell, coalesce(incarnations #> place -> 1, '0')));
        else
          incarnations := pgquorum.crdt_put(incarnations, place,
            jsonb_build_array(coalesce(incarnations #> place -> 0, '0'), cell));
        end if;
      when 'set' then
        incarnations := pgquorum.crdt_put(incarnations, place || 'r'::text, jsonb_build_array(
          pgquorum.crdt_plain(one.value),
          (
            select greatest(crdt_apply.hlc, max((l.value -> 'f' -> one.field -> 'r' ->> 1)::bigint) + 1)::text
            from jsonb_each(incarnations) l
          ), origin, counter));
      when 'add' then
        place := place || array['s', pgquorum.crdt_element(one.value)];
        if incarnations #> place is null
          and (select count(*) from jsonb_object_keys(incarnations #> trim_array(place, 1))) >= 10000 then
          raise exception 'crdt.%: the set would have more than 10000 elements', one.field
            using errcode = 'PQ006', column = one.field;
        end if;
        incarnations := pgquorum.crdt_put(incarnations, place, jsonb_build_object(node, counter));
      when 'remove' then
        element := pgquorum.crdt_element(one.value);
        for other in
          select l.key from jsonb_each(incarnations) l where l.value -> 'f' -> one.field -> 's' ? element
        loop
          incarnations := pgquorum.crdt_cut(incarnations, array[other, 'f', one.field, 's', element]);
        end loop;
    end case;
  end loop;
  incarnations := pgquorum.crdt_put(incarnations, array[incarnation, 'ops', node], to_jsonb(counter));
  if amounts <> '{}' then
    incarnations := pgquorum.crdt_put(incarnations, array[incarnation, 'k', request::text],
      jsonb_build_object('at', jsonb_build_object(node, counter), 'd', amounts));
  end if;
  return incarnations;
end
$$;

--
-- Name: FUNCTION crdt_apply(state jsonb, fields jsonb, operations jsonb, origin integer, counter bigint, hlc bigint, request uuid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.crdt_apply(state jsonb, fields jsonb, operations jsonb, origin integer, counter bigint, hlc bigint, request uuid) IS 'The state after these operations, made by the node `origin`. All are done, or none. A request that the state already has changes nothing.';

--
-- Name: crdt_assign(text, text, jsonb, uuid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.crdt_assign(collection text, key text, "values" jsonb, request uuid DEFAULT NULL::uuid, OUT origin smallint, OUT counter bigint, OUT hlc bigint, OUT repeated boolean, OUT crdt jsonb) RETURNS record
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  select c.* into origin, counter, hlc, repeated, crdt from pgquorum.crdt_execute(
    crdt_assign.collection, crdt_assign.key, null, coalesce(crdt_assign."values", 'null'), crdt_assign.request
  ) c;
end
$$;

--
-- Name: FUNCTION crdt_assign(collection text, key text, "values" jsonb, request uuid, OUT origin smallint, OUT counter bigint, OUT hlc bigint, OUT repeated boolean, OUT crdt jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.crdt_assign(collection text, key text, "values" jsonb, request uuid, OUT origin smallint, OUT counter bigint, OUT hlc bigint, OUT repeated boolean, OUT crdt jsonb) IS 'Gives CRDT fields of a row these values, {"field": value, ...}. Other fields stay, and so does a g-counter that is already higher. Returns the same as crdt_change.';

--
-- Name: crdt_assigned(jsonb, jsonb, jsonb, integer, bigint, bigint, uuid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.crdt_assigned(state jsonb, fields jsonb, wanted jsonb, origin integer, counter bigint, hlc bigint, request uuid DEFAULT NULL::uuid) RETURNS jsonb
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  incarnations jsonb := coalesce(state, '{"0.0": {}}');
  node text := origin::text;
  incarnation text;
  other text;
  field text;
  value jsonb;
  type text;
  now jsonb;
  missing numeric;
  place text[];
  elements text[];
  operations jsonb := '{}';
begin
  if jsonb_typeof(wanted) is distinct from 'object' then
    raise exception 'crdt: must be an object that maps field names to values' using errcode = 'PQ005';
  end if;
  select l into incarnation from jsonb_object_keys(incarnations) l
    order by split_part(l, '.', 2)::bigint desc, split_part(l, '.', 1)::bigint desc limit 1;
  for field, value in select w.key, w.value from jsonb_each(wanted) w order by w.key collate "C" loop
    type := fields ->> field;
    if type is null then
      raise exception 'crdt.%: the collection declares no such field', left(field, 80)
        using errcode = 'PQ003', column = field;
    end if;
    if type <> 'lww-register' and jsonb_typeof(value) <> (case type when 'or-set' then 'array' else 'number' end) then
      raise exception 'crdt.%: must be a valid value of a %', field, type using errcode = 'PQ005', column = field;
    end if;
    now := pgquorum.crdt_value(incarnations, field, type);
    if type = 'lww-register' then
      if pgquorum.crdt_plain(value) <> now then
        operations := operations || jsonb_build_object(field, jsonb_build_object('set', value));
      end if;
    elsif type = 'or-set' then
      -- All elements at once: one by one, each would copy all others.
      elements := array(select pgquorum.crdt_element(e.value) from jsonb_array_elements(value) e);
      if array_position(elements, null) is not null then
        raise exception 'crdt.%: contains a value that cannot be an element', field
          using errcode = 'PQ005', column = field;
      elsif cardinality(elements) > 10000 then
        raise exception 'crdt.%: the set would have more than 10000 elements', field
          using errcode = 'PQ006', column = field;
      end if;
      for other in select l.key from jsonb_each(incarnations) l where l.value -> 'f' -> field ? 's' loop
        place := array[other, 'f', field, 's'];
        incarnations := jsonb_set(incarnations, place, (incarnations #> place)
          - array(select jsonb_object_keys(incarnations #> place) except select unnest(elements)));
        if incarnations #> place = '{}' then incarnations := pgquorum.crdt_cut(incarnations, place); end if;
      end loop;
      elements := array(
        select unnest(elements)
        except select s from jsonb_each(incarnations) l, jsonb_object_keys(l.value -> 'f' -> field -> 's') s
      );
      if elements <> '{}' then
        place := array[incarnation, 'f', field, 's'];
        incarnations := pgquorum.crdt_put(incarnations, place, coalesce(incarnations #> place, '{}')
          || (select jsonb_object_agg(e, jsonb_build_object(node, counter)) from unnest(elements) e));
      end if;
    else
      missing := value::numeric - now::numeric;
      if missing > 0 or missing < 0 and type = 'pn-counter' then
        operations := operations || jsonb_build_object(field,
          jsonb_build_object(case when missing > 0 then 'increment' else 'decrement' end, abs(missing)));
      end if;
    end if;
  end loop;
  if operations <> '{}' then
    return pgquorum.crdt_apply(incarnations, fields, operations, origin, counter, hlc, request);
  end if;
  return pgquorum.crdt_put(incarnations, array[incarnation, 'ops', node], to_jsonb(counter));
end
$$;

--
-- Name: FUNCTION crdt_assigned(state jsonb, fields jsonb, wanted jsonb, origin integer, counter bigint, hlc bigint, request uuid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.crdt_assigned(state jsonb, fields jsonb, wanted jsonb, origin integer, counter bigint, hlc bigint, request uuid) IS 'The state in which the fields have the wanted values, as one operation of the node `origin`. A g-counter that is already higher stays as it is.';

--
-- Name: crdt_check(jsonb, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.crdt_check(fields jsonb, operations jsonb) RETURNS void
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
declare
  field text;
  operation jsonb;
  type text;
  verb text;
  value jsonb;
  problem text;
begin
  if jsonb_typeof(operations) is distinct from 'object' or operations = '{}' then
    raise exception 'crdt: must be an object that maps field names to operations' using errcode = 'PQ005';
  end if;
  for field, operation in select o.key, o.value from jsonb_each(operations) o order by o.key collate "C" loop
    type := fields ->> field;
    if type is null then
      raise exception 'crdt.%: the collection declares no such field', left(field, 80)
        using errcode = 'PQ003', column = field;
    end if;
    verb := null;
    if jsonb_typeof(operation) = 'object' and (select count(*) from jsonb_object_keys(operation)) = 1 then
      select o.key, o.value into verb, value from jsonb_each(operation) o;
    end if;
    if not coalesce(verb = any (case type
      when 'g-counter' then array['increment'] when 'pn-counter' then array['increment', 'decrement']
      when 'lww-register' then array['set'] when 'or-set' then array['add', 'remove'] end), false) then
      raise exception 'crdt.%: must be an object with one operation of a %', field, type
        using errcode = 'PQ004', column = field;
    end if;
    problem := case
      when verb in ('increment', 'decrement') then case
        when jsonb_typeof(value) <> 'number' then 'must be a whole number from 1 to 9007199254740991'
        when value::numeric not between 1 and 9007199254740991 or value::numeric <> trunc(value::numeric)
          then 'must be a whole number from 1 to 9007199254740991' end
      when verb in ('add', 'remove') then case
        when pgquorum.crdt_element(value) is null
          then 'must be a string of at most 1024 bytes as JSON, a boolean, or a whole number of at most'
            ' 9007199254740991'
        end
      when octet_length(value::text) > 65536 then 'is larger than 65536 bytes'
      when jsonb_path_exists(value, 'strict $.**{64} ? (@.type() == "object" || @.type() == "array")')
        then 'has more than 64 levels'
    end;
    if problem is not null then
      raise exception 'crdt.%.%: %', field, verb, problem using errcode = 'PQ005', column = field;
    end if;
  end loop;
end
$_$;

--
-- Name: FUNCTION crdt_check(fields jsonb, operations jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.crdt_check(fields jsonb, operations jsonb) IS 'Raises an error for operations that the declared fields do not have, and for values that cannot be used.';

--
-- Name: crdt_cut(jsonb, text[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.crdt_cut(target jsonb, path text[]) RETURNS jsonb
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  loop
    target := target #- path;
    path := trim_array(path, 1);
    exit when cardinality(path) <= 1 or target #> path is distinct from '{}';
  end loop;
  return target;
end
$$;

--
-- Name: FUNCTION crdt_cut(target jsonb, path text[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.crdt_cut(target jsonb, path text[]) IS 'Removes the value at a path. Also removes the objects below the first level that become empty, so that equal states are equal JSON.';

--
-- Name: crdt_element(jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.crdt_element(value jsonb) RETURNS text
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    SET search_path TO 'pg_catalog', 'pg_temp'
    RETURN CASE jsonb_typeof(value) WHEN 'string'::text THEN CASE WHEN (octet_length((value)::text) <= 1024) THEN (value)::text ELSE NULL::text END WHEN 'boolean'::text THEN (value)::text WHEN 'number'::text THEN CASE WHEN ((abs((value)::numeric) <= ('9007199254740991'::bigint)::numeric) AND ((value)::numeric = trunc((value)::numeric))) THEN ((value)::bigint)::text ELSE NULL::text END ELSE NULL::text END;

--
-- Name: FUNCTION crdt_element(value jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.crdt_element(value jsonb) IS 'The text under which an or-set keeps an element. Null when the value cannot be an element.';

--
-- Name: crdt_execute(text, text, jsonb, jsonb, uuid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.crdt_execute(collection text, key text, operations jsonb, wanted jsonb, request uuid, OUT origin smallint, OUT counter bigint, OUT hlc bigint, OUT repeated boolean, OUT crdt jsonb) RETURNS record
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET plan_cache_mode TO 'force_generic_plan'
    SET "DateStyle" TO 'ISO, YMD'
    SET bytea_output TO 'hex'
    AS $_$
#variable_conflict use_column
declare
  target record;
  version record;
  canonical text;
  me smallint;
  is_unconfirmed boolean;
  last_own bigint;
  changed jsonb;
begin
  target := pgquorum.crdt_target(crdt_execute.collection, crdt_execute.key, true);
  if current_setting('pgquorum.port', true) <> '' then perform pgquorum.report_write(); end if;
  -- First the row, then its version: users' statements and replicators lock them in the same order.
  execute format('select %s from %s k where %s for no key update', target.key_sql, target.rows, target.matches)
    into canonical using target.texts;
  perform pgquorum.refuse_on_learner();
  perform pgquorum.refuse_read_only(c.name) from pgquorum.collection c
    where c.name = crdt_execute.collection and c.definition ? 'readOnly';
  if canonical is null then
    raise exception 'collection % has no row with this key', crdt_execute.collection using errcode = 'PQ002';
  end if;
  execute format(
    'select k.origin, k.counter, coalesce(k.seen, k.clock) as seen, k.crdt, k.shard from %s k'
      ' where %s and not k.deleted for no key update', target.versions, target.version_matches
  ) into version using target.texts;
  if version.seen is null then
    raise exception 'the row of collection % has no version', crdt_execute.collection using errcode = 'PQ007',
      hint = 'The row was written with triggers disabled. Any update of the row gives it a version.';
  end if;
  perform pgquorum.write_shards(c.name, array[version.shard]) from pgquorum.collection c
    where c.name = crdt_execute.collection and c.definition ->> 'writes' = 'leased';
  select i.number, n.started is distinct from pg_postmaster_start_time() and n.former is null
    into strict me, is_unconfirmed from pgquorum.identity i, pgquorum.node n;
  if crdt_execute.request is not null then
    -- A request may both write the row and operate on its fields. Operations have hlc 0: they order nothing.
    select r.origin, r.counter into crdt_execute.origin, crdt_execute.counter from pgquorum.request r
      where r.collection = crdt_execute.collection and r.key = canonical
        and r.request = crdt_execute.request and r.hlc = 0
      order by r.origin = me desc, r.counter desc limit 1;
    if not found then
      select a.key::smallint, a.value::bigint into crdt_execute.origin, crdt_execute.counter
        from jsonb_each(version.crdt) l,
          jsonb_each_text(l.value -> 'k' -> crdt_execute.request::text -> 'at') a
        order by a.key::integer limit 1;
    end if;
    if found then
      crdt_execute.repeated := true;
      crdt_execute.crdt := pgquorum.crdt_values(version.crdt, target.fields);
      return;
    end if;
  end if;
  if pg_trigger_depth() > 0 and not pgquorum.may_count() then
    raise exception 'a trigger changes CRDT fields, so the gateway must first rule out other tries of its request'
      using errcode = 'PQ032';
  end if;
  crdt_execute.origin := me;
  crdt_execute.counter := nextval('pgquorum.dot');
  last_own := coalesce((version.seen ->> me::text)::bigint, 0);
  if is_unconfirmed then
    insert into pgquorum.unconfirmed_field (collection, key, origin, last_confirmed, last_seen, crdt)
      select crdt_execute.collection, canonical, me, d.last_value, last_own, version.crdt
      from pgquorum.unconfirmed_dot d on conflict do nothing;
  end if;
  if crdt_execute.counter <= last_own then
    -- The sequence has gone back.
    perform pgquorum.advance_dot(last_own);
    crdt_execute.counter := nextval('pgquorum.dot');
  end if;
  crdt_execute.hlc := pgquorum.allowed_hlc(pgquorum.transaction_hlc());
  crdt_execute.repeated := false;
  if wanted is null then
    changed := pgquorum.crdt_apply(version.crdt, target.fields, operations,
      me, crdt_execute.counter, crdt_execute.hlc, crdt_execute.request);
  else
    changed := pgquorum.crdt_assigned(version.crdt, target.fields, wanted,
      me, crdt_execute.counter, crdt_execute.hlc, crdt_execute.request);
  end if;
  -- If the key has no open conflicts, other nodes can apply this operation before the earlier ones of other nodes.
  execute format('update %s k set crdt = $2, seen = $3, unopposed = $4, applied = false where %s',
    target.versions, target.version_matches
  ) using target.texts, changed, version.seen || jsonb_build_object(me, crdt_execute.counter),
    case when not exists (select from pgquorum.conflict c
      where c.collection = crdt_execute.collection and c.key = canonical and c.state = 'open'
    ) then crdt_execute.counter end;
  if crdt_execute.request is not null then
    insert into pgquorum.request (collection, key, request, origin, counter, hlc)
      values (crdt_execute.collection, canonical, crdt_execute.request, me, crdt_execute.counter, 0);
    if exists (select from jsonb_each(changed) l where l.value -> 'k' ? crdt_execute.request::text) then
      insert into pgquorum.unfolded (collection, key) values (crdt_execute.collection, canonical)
        on conflict do nothing;
    end if;
  end if;
  crdt_execute.crdt := pgquorum.crdt_values(changed, target.fields);
end
$_$;

--
-- Name: FUNCTION crdt_execute(collection text, key text, operations jsonb, wanted jsonb, request uuid, OUT origin smallint, OUT counter bigint, OUT hlc bigint, OUT repeated boolean, OUT crdt jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.crdt_execute(collection text, key text, operations jsonb, wanted jsonb, request uuid, OUT origin smallint, OUT counter bigint, OUT hlc bigint, OUT repeated boolean, OUT crdt jsonb) IS 'Does operations on the fields of a row, or sets the fields to the wanted values: all or none, each request once.';

--
-- Name: crdt_get(text, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.crdt_get(collection text, key text) RETURNS jsonb
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET plan_cache_mode TO 'force_generic_plan'
    SET "DateStyle" TO 'ISO, YMD'
    SET bytea_output TO 'hex'
    AS $$
#variable_conflict use_column
declare
  target record;
  is_there boolean;
  state jsonb;
begin
  target := pgquorum.crdt_target(crdt_get.collection, crdt_get.key, false);
  execute format('select true, (select k.crdt from %s k where %s) from %s k where %s',
    target.versions, target.version_matches, target.rows, target.matches) into is_there, state using target.texts;
  return case when is_there then pgquorum.crdt_values(state, target.fields) end;
end
$$;

--
-- Name: FUNCTION crdt_get(collection text, key text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.crdt_get(collection text, key text) IS 'The values of the CRDT fields of a row. Null when there is no such row.';

--
-- Name: crdt_plain(jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.crdt_plain(value jsonb) RETURNS jsonb
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
declare
  number numeric;
begin
  if not jsonb_path_exists(value, 'strict $.** ? (@.type() == "number")') then return value; end if;
  case jsonb_typeof(value)
    when 'array' then
      return (
        select jsonb_agg(pgquorum.crdt_plain(e.part) order by e.place)
        from jsonb_array_elements(value) with ordinality e(part, place)
      );
    when 'object' then
      return (select jsonb_object_agg(e.name, pgquorum.crdt_plain(e.part)) from jsonb_each(value) e(name, part));
    else
      number := trim_scale(value::numeric);
      if number = trunc(number) and abs(number) <= 9007199254740991 then return to_jsonb(number); end if;
      -- Outside of this range the cast fails.
      if abs(number) between 4.95e-324 and 1.7976931348623157e308
        and pgquorum.shortest_decimal(number::double precision) = number then
        return to_jsonb(number);
      end if;
      raise exception 'the value has a number with more digits than a double can store' using errcode = 'PQ005';
  end case;
end
$_$;

--
-- Name: FUNCTION crdt_plain(value jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.crdt_plain(value jsonb) IS 'A JSON value with its numbers in their shortest form. Refuses numbers that a double cannot hold, because replication would change them.';

--
-- Name: crdt_put(jsonb, text[], jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.crdt_put(target jsonb, path text[], value jsonb) RETURNS jsonb
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  for depth in 1 .. cardinality(path) - 1 loop
    if target #> path[1:depth] is null then target := jsonb_set(target, path[1:depth], '{}'); end if;
  end loop;
  return jsonb_set(target, path, value);
end
$$;

--
-- Name: FUNCTION crdt_put(target jsonb, path text[], value jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.crdt_put(target jsonb, path text[], value jsonb) IS 'Sets the value at a path. Objects on the way are made where they are missing.';

--
-- Name: crdt_target(text, text, boolean); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.crdt_target(collection text, key text, writes boolean, OUT rows text, OUT versions text, OUT matches text, OUT version_matches text, OUT key_sql text, OUT texts text[], OUT fields jsonb) RETURNS record
    LANGUAGE plpgsql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $_$
#variable_conflict use_column
declare
  found_collection pgquorum.collection;
  target regclass;
begin
  select c.* into found_collection from pgquorum.collection c where c.name = crdt_target.collection;
  if not found then
    raise exception 'there is no collection %', left(crdt_target.collection, 80) using errcode = 'PQ001';
  end if;
  rows := format('%I.%I', found_collection.table_schema, found_collection.table_name);
  target := rows::regclass;
  perform pgquorum.require_rights(found_collection, writes);
  texts := case when cardinality(found_collection.key_columns) = 1 then array[crdt_target.key]
    else array(select k from jsonb_array_elements_text(crdt_target.key::jsonb) k) end;
  if cardinality(texts) <> cardinality(found_collection.key_columns) then
    raise exception 'the key of collection % must be a JSON array of % strings',
      found_collection.name, cardinality(found_collection.key_columns) using errcode = 'PQ005';
  end if;
  -- Types without their length: a cast to varchar(3) would cut a text, and find another row.
  select
      string_agg(format('k.%I = ($1)[%s]::%s', c.name, c.place, format_type(a.atttypid, -1)), ' and ' order by c.place),
      string_agg(format('k.%I = ($1)[%s]::%s', pgquorum.version_key_name(c.name), c.place, format_type(a.atttypid, -1)),
        ' and ' order by c.place),
      string_agg(format('k.%I::text', c.name), ', ' order by c.place)
    into matches, version_matches, key_sql
    from unnest(found_collection.key_columns) with ordinality c(name, place)
    join pg_attribute a on a.attrelid = target and a.attname = c.name;
  key_sql := format('pgquorum.key_text(%s)', key_sql);
  versions := format('pgquorum.%I', 'version_' || found_collection.name);
  fields := coalesce(found_collection.definition -> 'conflicts' -> 'crdt', '{}');
end
$_$;

--
-- Name: FUNCTION crdt_target(collection text, key text, writes boolean, OUT rows text, OUT versions text, OUT matches text, OUT version_matches text, OUT key_sql text, OUT texts text[], OUT fields jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.crdt_target(collection text, key text, writes boolean, OUT rows text, OUT versions text, OUT matches text, OUT version_matches text, OUT key_sql text, OUT texts text[], OUT fields jsonb) IS 'Checks the caller''s rights, and returns where a key of a collection is found, as parts of SQL.';

--
-- Name: crdt_total(jsonb, text, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.crdt_total(state jsonb, field text, type text) RETURNS numeric
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
declare
  cells numeric;
  requests numeric;
begin
  if type = 'g-counter' then
    select sum(c.value::numeric) into cells
      from jsonb_each(state) incarnation, jsonb_each(incarnation.value -> 'f' -> field -> 'g') c;
  else
    select sum((c.value ->> 0)::numeric - (c.value ->> 1)::numeric) into cells
      from jsonb_each(state) incarnation, jsonb_each(incarnation.value -> 'f' -> field -> 'p') c;
  end if;
  if jsonb_path_exists(state, '$.*.k') then
    select sum(one.amount) into requests from (
      select max((k.value -> 'd' ->> field)::numeric) as amount
      from jsonb_each(state) incarnation, jsonb_each(incarnation.value -> 'k') k group by k.key
    ) one where type <> 'g-counter' or one.amount > 0;
  end if;
  return coalesce(cells, 0) + coalesce(requests, 0);
end
$_$;

--
-- Name: FUNCTION crdt_total(state jsonb, field text, type text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.crdt_total(state jsonb, field text, type text) IS 'The sum of a counter: what each node has counted, and what each request has added.';

--
-- Name: crdt_value(jsonb, text, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.crdt_value(state jsonb, field text, type text) RETURNS jsonb
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  case type
    when 'lww-register' then
      return coalesce((
        select one.register -> 0
        from jsonb_each(state) incarnation,
          lateral (select incarnation.value -> 'f' -> field -> 'r' as register offset 0) one
        where one.register is not null
        order by (one.register ->> 1)::numeric desc, (one.register ->> 2)::numeric desc,
          (one.register ->> 3)::numeric desc limit 1
      ), 'null');
    when 'or-set' then
      return coalesce((
        select jsonb_agg(one.element order by jsonb_typeof(one.element),
          case jsonb_typeof(one.element)
            when 'number' then one.element::numeric when 'boolean' then (one.element = 'true')::integer end,
          (one.element #>> '{}') collate "C")
        from (
          select distinct s.key::jsonb as element
          from jsonb_each(state) incarnation, jsonb_each(incarnation.value -> 'f' -> field -> 's') s
        ) one
      ), '[]');
    else
      return to_jsonb(
        least(greatest(pgquorum.crdt_total(state, field, type), -9007199254740991), 9007199254740991)
      );
  end case;
end
$$;

--
-- Name: FUNCTION crdt_value(state jsonb, field text, type text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.crdt_value(state jsonb, field text, type text) IS 'The value of a field of this type: a number, any JSON, or a sorted array.';

--
-- Name: crdt_values(jsonb, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.crdt_values(state jsonb, fields jsonb) RETURNS jsonb
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  return coalesce((
    select jsonb_object_agg(f.key, pgquorum.crdt_value(state, f.key, f.value)) from jsonb_each_text(fields) f
  ), '{}');
end
$$;

--
-- Name: FUNCTION crdt_values(state jsonb, fields jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.crdt_values(state jsonb, fields jsonb) IS 'The values of all declared fields. A field without operations has 0, null or [].';

--
-- Name: definition_for(oid, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.definition_for(of_table oid, definition jsonb) RETURNS jsonb
    LANGUAGE plpgsql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
declare
  embedding record;
  metadata text;
  hnsw record;
begin
  select a.attname::text as name, a.attnum, t.typname::text as type, greatest(a.atttypmod, 0) as dimension
    into embedding from pg_attribute a join pg_type t on t.oid = a.atttypid
    where a.attrelid = of_table and a.attnum > 0 and a.attgenerated = '' and (
      t.typname in ('vector', 'halfvec', 'sparsevec')
      or t.typname = 'bit' and a.attname = definition #>> '{attached,embedding}')
    order by a.attname is distinct from definition #>> '{attached,embedding}', a.attnum limit 1;
  select coalesce(min(a.attname) filter (where a.attname = definition #>> '{attached,metadata}'),
      min(a.attname) filter (where a.attname = 'metadata'), case when count(*) = 1 then min(a.attname) end)
    into metadata from pg_attribute a
    where a.attrelid = of_table and a.attnum > 0 and a.attgenerated = '' and a.atttypid = 'jsonb'::regtype;
  if embedding.name is null or embedding.type <> definition ->> 'vectorType' then
    definition := definition || '{"metric": "cosine", "index": {"type": "none"}}';
  end if;
  select replace(substring(o.opcname from '_([^_]+)_ops$'), 'ip', 'inner-product') as metric, r.reloptions::text
    into hnsw from pg_index i join pg_class r on r.oid = i.indexrelid join pg_opclass o on o.oid = i.indclass[0]
    join pg_am m on m.oid = r.relam
    where i.indrelid = of_table and i.indkey[0] = embedding.attnum and i.indpred is null and m.amname = 'hnsw'
    order by r.relname limit 1;
  if found and definition #>> '{index,type}' = 'none' then
    definition := definition || jsonb_build_object('metric', hnsw.metric, 'index', jsonb_build_object('type', 'hnsw',
      'm', coalesce(substring(hnsw.reloptions from '[{,]m=([0-9]+)')::integer, 16),
      'efConstruction', coalesce(substring(hnsw.reloptions from 'ef_construction=([0-9]+)')::integer, 64)));
  end if;
  return definition || jsonb_build_object('dimension', coalesce(embedding.dimension, 0),
    'vectorType', coalesce(embedding.type, 'vector'),
    'attached', definition -> 'attached' || jsonb_build_object('embedding', embedding.name, 'metadata', metadata));
end
$_$;

--
-- Name: FUNCTION definition_for(of_table oid, definition jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.definition_for(of_table oid, definition jsonb) IS 'The definition of a collection, with the columns for embeddings and metadata that its table has now.';

--
-- Name: delete_copies(pgquorum.schema_change, boolean); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.delete_copies(change pgquorum.schema_change, is_replaced boolean) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET row_security TO 'off'
    AS $$
declare
  one pg_class;
begin
  -- The session is one of replication, so foreign keys do not act.
  for one in select r.* from jsonb_each(change.copies) c join pg_class r on r.oid = to_regclass(c.key)
    where c.value = to_jsonb(is_replaced)
  loop
    execute format(case one.relkind when 'm' then 'refresh materialized view %s with no data' else 'delete from %s' end,
      one.oid::regclass);
  end loop;
end
$$;

--
-- Name: FUNCTION delete_copies(change pgquorum.schema_change, is_replaced boolean); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.delete_copies(change pgquorum.schema_change, is_replaced boolean) IS 'See pgquorum.schema_change.copies.';

--
-- Name: delete_vanished(pgquorum.collection, boolean); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.delete_vanished(here pgquorum.collection, is_all boolean) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET row_security TO 'off'
    AS $_$
declare
  version regclass := format('pgquorum.%I', 'version_' || here.name);
  me smallint;
  floor bigint;
  one regclass;
begin
  if current_setting('pgquorum.port', true) <> '' then perform pgquorum.report_write(); end if;
  if here.definition ? 'readOnly' then perform pgquorum.refuse_read_only(here.name); end if;
  if current_setting('transaction_isolation') <> 'read committed' then
    raise exception 'a change of the partitions of a replicated table needs the isolation level READ COMMITTED'
      using errcode = '25001', hint = 'An older snapshot does not show the newest rows.';
  end if;
  -- No partition may come between the plan and the snapshot of the statement below.
  for one in select p.partrelid from pg_partitioned_table p where p.partrelid = any (pgquorum.tree_of(here.relation))
  loop
    execute format('lock table only %s in share update exclusive mode', one);
  end loop;
  select n.number, greatest(pgquorum.transaction_hlc(), (n.floors ->> here.name)::bigint) into strict me, floor
    from pgquorum.identity n;
  floor := pgquorum.allowed_hlc(floor);
  execute format('select pgquorum.advance_dot(max((coalesce(v.seen, v.clock) ->> $1::text)::bigint)) from %s v',
    version) using me;
  -- Siblings and the rows that lost a clash stay open: see outlastsWritesSql in libs/core/src/model/changes.
  execute format($sql$
    with gone as materialized (
      select v.*, nextval('pgquorum.dot') as __counter from %1$s v
      where not v.deleted and not exists (select from %2$s t where %3$s)
    ), deleted as (
      update %1$s v set hlc = pgquorum.hlc_above(v.hlc + 16, $2), origin = $1, counter = g.__counter, seen = null,
        clock = coalesce(v.seen, v.clock) || jsonb_build_object($1, g.__counter), deleted = true, applied = false,
        request = null
      from gone g where %4$s and (v.origin, v.counter) = (g.origin, g.counter) returning v.*
    ) update pgquorum.conflict c set state = 'superseded', state_hlc = $2, state_origin = $1, applied = false
    from deleted v where c.collection = $3 and %5$s and c.state = 'open' and c.kind <> 'clash' and $4 $sql$,
    version, here.relation, case when is_all then 'false' else pgquorum.same_key_sql(here, 't') end,
    pgquorum.same_key_sql(here, 'g', is_version => true),
    (select string_agg(format('v.%I = (c.key_texts ->> %s)::%s', a.attname, k.place - 1, format_type(a.atttypid, -1)),
      ' and ') from unnest(here.key_columns) with ordinality k (name, place)
      join pg_attribute a on a.attrelid = version and a.attname = pgquorum.version_key_name(k.name))
  ) using me, floor, here.name, here.definition #>> '{conflicts,strategy}' <> 'vector-clock';
end
$_$;

--
-- Name: FUNCTION delete_vanished(here pgquorum.collection, is_all boolean); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.delete_vanished(here pgquorum.collection, is_all boolean) IS 'Writes tombstones for the keys whose rows are gone, or for all keys. The other nodes then delete their rows.';

--
-- Name: derived_from(uuid, bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.derived_from(request uuid, counter bigint) RETURNS text
    LANGUAGE plpgsql IMMUTABLE STRICT
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  digits text := replace(request::text, '-', '');
begin
  return case when substr(digits, 13, 1) = 'e' and right(digits, 13) = right(lpad(to_hex(counter), 16, '0'), 13) then
    concat(('x' || left(digits, 4))::bit(16)::integer, '.',
      ('x' || substr(digits, 5, 8) || substr(digits, 14, 6))::bit(56)::bigint) end;
end
$$;

--
-- Name: FUNCTION derived_from(request uuid, counter bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.derived_from(request uuid, counter bigint) IS 'If a version has only added an embedding to a row: the version that the user has written. Otherwise null.';

--
-- Name: derived_request(uuid, smallint, bigint, bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.derived_request(request uuid, origin smallint, counter bigint, drawn bigint) RETURNS uuid
    LANGUAGE plpgsql IMMUTABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  dot text := lpad(to_hex(origin::integer), 4, '0') || lpad(to_hex(counter), 14, '0');
begin
  return (case when pgquorum.derived_from(request, counter) is null then overlay(dot placing 'e' from 13 for 0)
    else left(replace(request::text, '-', ''), 19) end || right(lpad(to_hex(drawn), 16, '0'), 13))::uuid;
end
$$;

--
-- Name: FUNCTION derived_request(request uuid, origin smallint, counter bigint, drawn bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.derived_request(request uuid, origin smallint, counter bigint, drawn bigint) IS 'The request id of a derived write with the counter drawn. The other arguments are of the version that it replaces.';

--
-- Name: describe_collection(regclass, text, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.describe_collection(of_table regclass, name text, definition jsonb) RETURNS jsonb
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
declare
  place record;
  key jsonb := pgquorum.key_of(of_table);
  attempt integer := 0;
begin
  select n.nspname::text as schema, r.relname::text as name into place
    from pg_class r join pg_namespace n on n.oid = r.relnamespace where r.oid = of_table;
  if concat(place.schema, place.name, (select string_agg(concat_ws(' ', k ->> 'name', n.nspname, y.typname), ' ')
    from jsonb_array_elements(key) k join pg_type y on y.oid = to_regtype(k ->> 'type')
    join pg_namespace n on n.oid = y.typnamespace))
    ~ '["''$\\[:cntrl:]]|pgquorum_(?!id)' then
    perform pgquorum.refuse_schema_change(format('table %s or a part of its key has an unusual name', of_table),
      'Choose a name without quotes, dollar signs, backslashes and "pgquorum_".');
  end if;
  while name is null loop
    name := case place.schema when 'public' then place.name else place.schema || '_' || place.name end;
    if attempt > 0 or name collate "C" !~ '^[a-z][a-z0-9_]{0,47}$' then
      name := regexp_replace(regexp_replace(lower(name collate "C"), '[^a-z0-9_]', '_', 'g'), '^(?![a-z])', 't');
      name := left(name, 39) || '_' || left(md5(place.schema || '.' || place.name || repeat('.', attempt - 1)), 8);
    end if;
    attempt := attempt + 1;
    if exists (select from pgquorum.collection c where c.name = describe_collection.name)
      or exists (select from pgquorum.topology_part p where p.kind = 'aliases' and p.name = describe_collection.name)
    then name := null; end if;
  end loop;
  definition := pgquorum.definition_for(of_table, definition);
  return jsonb_build_object('name', name,
    'epoch', coalesce((select o.epoch from pgquorum.reconciled o where o.collection = describe_collection.name), 0),
    'live', jsonb_build_object('definition', definition, 'table', jsonb_build_object('collection', name,
      'schema', place.schema, 'table', place.name, 'key', key, 'shards', definition -> 'shards',
      'attached', definition -> 'attached')));
end
$_$;

--
-- Name: FUNCTION describe_collection(of_table regclass, name text, definition jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.describe_collection(of_table regclass, name text, definition jsonb) IS 'An entry of pgquorum.schema_change.collections for a table as it is now. Chooses a free name if none is given.';

--
-- Name: describe_index(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.describe_index(of_index oid) RETURNS jsonb
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select jsonb_build_object('schema', n.nspname, 'name', r.relname, 'table', t.relname,
    'fingerprint', pgquorum.index_fingerprint(r.oid), 'needsTransaction', (i.indpred::text !~ '[{]VAR ') is true
    or exists (
      select from regexp_matches(concat(i.indexprs, i.indpred), ':consttype ([0-9]+)', 'g') m (id)
      join pg_type c on c.oid = m.id[1]::oid join pg_type e on e.oid in (c.oid, c.typelem)
      where e.typtype not in ('b', 'e') and e.typnamespace <> 'pg_catalog'::regnamespace))
  from pg_index i join pg_class r on r.oid = i.indexrelid join pg_class t on t.oid = i.indrelid
  join pg_namespace n on n.oid = r.relnamespace where i.indexrelid = of_index
$$;

--
-- Name: FUNCTION describe_index(of_index oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.describe_index(of_index oid) IS 'See NewIndex in libs/core/src/replication/apply/schema/indexes.pg.ts.';

--
-- Name: drop_leftover_indexes(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.drop_leftover_indexes() RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  leftover regclass;
begin
  for leftover in select i.index from pgquorum.leftover_index i where exists (select from pg_locks l
    where l.pid = pg_backend_pid() and l.relation = i.relation and l.mode = 'AccessExclusiveLock')
  loop
    execute format('drop index %s', leftover);
  end loop;
end
$$;

--
-- Name: FUNCTION drop_leftover_indexes(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.drop_leftover_indexes() IS 'Cleans up after the builds that this transaction has interrupted, if that needs no further lock.';

--
-- Name: indexed_vectors(jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.indexed_vectors(definition jsonb) RETURNS jsonb
    LANGUAGE sql IMMUTABLE
    RETURN jsonb_build_object('column', COALESCE((definition #> '{attached,embedding}'::text[]), (definition -> 'embeddingColumn'::text), '"embedding"'::jsonb), 'vectorType', (definition -> 'vectorType'::text), 'dimension', (definition -> 'dimension'::text), 'metric', (definition -> 'metric'::text));

--
-- Name: FUNCTION indexed_vectors(definition jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.indexed_vectors(definition jsonb) IS 'The part of a collection''s definition that an edition must have in order to serve its searches.';

--
-- Name: embedded_columns(jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.embedded_columns(definition jsonb) RETURNS text[]
    LANGUAGE sql IMMUTABLE
    RETURN array_remove(ARRAY[CASE WHEN (definition ? 'embedder'::text) THEN (pgquorum.indexed_vectors(definition) ->> 'column'::text) ELSE NULL::text END, (definition #>> '{nextEmbedder,into}'::text[])], NULL::text);

--
-- Name: FUNCTION embedded_columns(definition jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.embedded_columns(definition jsonb) IS 'The columns that the embedders of a collection fill.';

--
-- Name: embedding_source(pgquorum.collection); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.embedding_source(c pgquorum.collection) RETURNS text
    LANGUAGE sql STABLE
    RETURN md5(concat_ws(' '::text, ((c).relation)::oid, EXTRACT(epoch FROM (c).unversioned_at), (c).partitions, pgquorum.columns_fingerprint(((c).relation)::oid), pgquorum.embedded_columns((c).definition)));

--
-- Name: FUNCTION embedding_source(c pgquorum.collection); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.embedding_source(c pgquorum.collection) IS 'A text that changes when rows may have begun to wait for an embedding without a trigger.';

--
-- Name: empty_number_cache(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.empty_number_cache() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  perform setval('pgquorum.number_cache', (new.learners ? new.name)::integer);
  return null;
end
$$;

--
-- Name: FUNCTION empty_number_cache(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.empty_number_cache() IS 'Runs when the node gets another number or role, is prepared for pg_upgrade, or its start is no longer confirmed.';

--
-- Name: end_permit(uuid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.end_permit(of_id uuid) RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  permit pgquorum.quiesce;
  has_script boolean := to_regnamespace('pgquorum_ddl') is not null;
begin
  -- A statement that has seen the permit at its start locks the row only at its end.
  perform from pgquorum.quiesce q where q.id = of_id and q.is_asked and q.state = 'quiesced';
  if found and has_script then lock table pgquorum_ddl.wants_permit in exclusive mode; end if;
  -- Sending the sequences needs this lock. A transaction may take it before or after it has locked the permit, so wait
  -- for neither while holding the other.
  loop
    begin
      select * into permit from pgquorum.quiesce q where q.id = of_id for update;
      exit when permit.positions is null or pg_try_advisory_xact_lock(hashtextextended('pgquorum collections', 0));
      raise no_data_found;
    exception when no_data_found then
      perform pg_sleep(0.05);
    end;
  end loop;
  delete from pgquorum.keyless_table k where k.permit = of_id;
  delete from pgquorum.quiesce q where q.id = of_id;
  if permit.positions is not null and has_script then
    perform pgquorum.send_sequences(array(
      select s.seqrelid from jsonb_each_text(pgquorum.sequence_positions()) p
      join pg_sequence s on s.seqrelid = p.key::oid
      where p.value::numeric > coalesce((permit.positions ->> p.key)::numeric, s.seqstart - 1)));
  end if;
  if permit.state = 'quiesced' and has_script then update pgquorum_ddl.answer set permit = null; end if;
  return not permit.is_asked
    or exists (select from pgquorum.schema_change c where c.number > permit.last_change and c.tag = 'SET MERGE');
end
$$;

--
-- Name: FUNCTION end_permit(of_id uuid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.end_permit(of_id uuid) IS 'Ends a permit. The other nodes open when they have its last schema change. True if the caller must renew triggers.';

--
-- Name: ended_collection(pgquorum.collection, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.ended_collection(here pgquorum.collection, reason text) RETURNS jsonb
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  if exists (select from pgquorum.topology_part p where p.kind = 'aliases' and p.value ->> 'collection' = here.name)
  then
    perform pgquorum.refuse_schema_change(format('an alias stands for collection %s', here.name), 'Remove the alias.');
  end if;
  if pgquorum.is_just_made(here.relation, 0) then
    null;
  elsif exists (select from pg_class r where r.oid = here.relation) then
    perform pgquorum.require_quiesced(reason);
  -- Late changes of a dropped table are discarded by their epoch. That loses rows only if the table was copied before:
  -- the transaction has then read it, and has written to another one.
  elsif pgquorum_ddl.has_written() and exists (select from pg_locks l
    where l.pid = pg_backend_pid() and l.relation = here.relation and l.mode = 'AccessShareLock')
  then
    perform pgquorum.require_quiesced(format('it drops %I.%I, whose rows it may have copied', here.table_schema,
      here.table_name));
  end if;
  return jsonb_build_object('name', here.name, 'live', null, 'epoch', 1 + greatest(
    (select o.epoch from pgquorum.reconciled o where o.collection = here.name),
    (select t.index from pgquorum.topology t)));
end
$$;

--
-- Name: FUNCTION ended_collection(here pgquorum.collection, reason text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.ended_collection(here pgquorum.collection, reason text) IS 'The entry of pgquorum.schema_change.collections for a table that stops being a collection.';

--
-- Name: evaluated_code(jsonb, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.evaluated_code(event jsonb, statement text) RETURNS text
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select string_agg(c.code, ' ') from (
    select statement where event -> 'rewritten' = 'true' or event ->> 'tag' = 'ALTER DOMAIN'
    union all select e.code from jsonb_array_elements(event -> 'objects') o,
      lateral (select (o ->> 'id')::oid, event -> 'before' -> (o ->> 'id')) t (id, before), lateral (
        select concat(format_type(a.atttypid, null), ' ', pg_get_expr(f.adbin, f.adrelid))
        from pg_attribute a left join pg_attrdef f on f.adrelid = a.attrelid and f.adnum = a.attnum
        where a.attrelid = t.id and a.attnum > 0 and not a.attisdropped and not t.before -> 'columns' ? a.attnum::text
        union all select pg_get_constraintdef(k.oid) from pg_constraint k
        where k.conrelid = t.id and k.contype = 'c' and k.convalidated
          and t.before -> 'constraints' -> k.oid::text is distinct from 'true'
      ) e (code) where o ->> 'type' = 'table' and t.before is not null
  ) c (code)
$$;

--
-- Name: FUNCTION evaluated_code(event jsonb, statement text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.evaluated_code(event jsonb, statement text) IS 'What a statement has computed or checked for existing rows. Only the settings of this code go to the other nodes, because others may be secret.';

--
-- Name: event_horizon(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.event_horizon() RETURNS xid8
    LANGUAGE plpgsql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET jit TO 'off'
    AS $$
declare
  seen pg_snapshot := pg_current_snapshot();
  silent xid[];
begin
  -- Reading pg_locks briefly stops the lock manager, so it is done only if a transaction stays prepared.
  if not exists (select from pg_prepared_xacts p where abs(date_part('epoch', clock_timestamp() - p.prepared)) > 1) then
    return pg_snapshot_xmin(seen);
  end if;
  with locks as materialized (select l.virtualtransaction, l.transactionid, l.relation, l.pid from pg_locks l)
  select array_agg(own.transactionid) into silent from locks own
    where own.pid is null and own.transactionid is not null and not exists (select from locks held
      where held.virtualtransaction = own.virtualtransaction and held.relation = 'pgquorum.event'::regclass);
  -- A transaction leaves pg_prepared_xacts before it releases its first lock, so that view is read second.
  silent := array(select p.transaction from pg_prepared_xacts p where p.transaction = any (silent));
  return coalesce(
    (select x from pg_snapshot_xip(seen) x where x::xid <> all (silent) order by x limit 1), pg_snapshot_xmax(seen));
end
$$;

--
-- Name: FUNCTION event_horizon(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.event_horizon() IS 'No new event can appear with a lower xid. A prepared transaction that has written no event does not hold this back.';

--
-- Name: fence(text, bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.fence(resource text, epoch bigint) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  if resource is null or epoch is null then
    raise exception 'pgquorum.fence needs a resource and an epoch' using errcode = 'null_value_not_allowed';
  end if;
  perform pgquorum.fence_all(array[resource], array[epoch]);
end
$$;

--
-- Name: FUNCTION fence(resource text, epoch bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.fence(resource text, epoch bigint) IS 'Call this in a transaction that needs a lease. It raises an error unless the lease is held with this epoch. The commit checks this again. Both checks read only this node.';

--
-- Name: fence_all(text[], bigint[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.fence_all(resources text[], epochs bigint[]) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
declare
  checked bigint := pgquorum.check_leases(resources, epochs);
  place tid;
begin
  if current_setting('transaction_read_only')::boolean then return; end if;
  insert into pgquorum.fenced (resources, epochs, index) values (resources, epochs, checked) returning ctid into place;
  delete from pgquorum.fenced f where f.ctid = place;
end
$$;

--
-- Name: FUNCTION fence_all(resources text[], epochs bigint[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.fence_all(resources text[], epochs bigint[]) IS 'Like pgquorum.fence, for many leases.';

--
-- Name: fence_commit(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.fence_commit() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  perform pgquorum.share_lock(pgquorum.lease_lock_key());
  if new.index is distinct from (select t.lease_index from pgquorum.topology t) then
    perform pgquorum.check_leases(new.resources, new.epochs);
  end if;
  return null;
end
$$;

--
-- Name: FUNCTION fence_commit(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.fence_commit() IS 'The second check of a fence.';

--
-- Name: fill_number_cache(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.fill_number_cache() RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  here pgquorum.node;
begin
  -- Waits for a transaction that is changing the row, and keeps others from changing it until the end of this one.
  select n.* into here from pgquorum.node n for share;
  if here.pg_upgrade is not null then return false; end if;
  -- While the node changes its number, the new number is known, and so is where the unconfirmed writes began.
  if here.started is distinct from pg_postmaster_start_time() and here.former is null then return false; end if;
  if pg_sequence_last_value('pgquorum.number_cache')
    is distinct from pgquorum.number_cache_value(here, pg_postmaster_start_time()) then
    perform setval('pgquorum.number_cache', pgquorum.number_cache_value(here, pg_postmaster_start_time()));
  end if;
  return true;
end
$$;

--
-- Name: FUNCTION fill_number_cache(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.fill_number_cache() IS 'Caches the number of this node. False when the start of the server is not confirmed.';

--
-- Name: fill_template(text, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.fill_template(statement text, entry jsonb) RETURNS text
    LANGUAGE plpgsql IMMUTABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET standard_conforming_strings TO 'on'
    AS $_$
declare
  one record;
  types text := jsonb_path_query_array(entry, '$.live.table.key[*].type');
begin
  -- See keyFormats and keyPartTextSql in libs/core/src/tables/key-types.ts.
  if types !~ 'date|timestamp' then statement := replace(statement, ' set datestyle = ''ISO, YMD''', ''); end if;
  if types !~ 'timestamp' then statement := replace(statement, ' set timezone = ''UTC''', ''); end if;
  if types !~ 'real|double' then statement := replace(statement, ' set extra_float_digits = 1', ''); end if;
  if types !~ 'bytea' then statement := replace(statement, ' set bytea_output = hex', ''); end if;
  for one in select k.value as key, k.ordinality - 1 as place
    from jsonb_array_elements(entry #> '{live,table,key}') with ordinality k
  loop
    if one.key ->> 'type' <> 'numeric' then
      statement := regexp_replace(statement,
        format('trim_scale\(([a-z.]*"[a-z_]*_key_%s_?")\)', one.place),
        case when one.key ->> 'type' in ('real', 'double precision') then '(\1 + 0::real)' else '\1' end, 'g');
    end if;
    statement := replace(statement, format('pgquorum_version_key_%s_', one.place),
      pgquorum.version_key_name(one.key ->> 'name'));
    statement := replace(replace(replace(statement, format('pgquorum_key_%s_', one.place), one.key ->> 'name'),
      format('pgquorum_type_%s_', one.place), one.key ->> 'type'),
      format(' collate pgquorum_collation_%s_', one.place), coalesce(' collate ' || (one.key ->> 'collation'), ''));
  end loop;
  return replace(replace(replace(statement, 'pgquorum_schema_', coalesce(entry #>> '{live,table,schema}', 'pgquorum')),
    'pgquorum_table_', coalesce(entry #>> '{live,table,table}', '?')), 'pgquorum_name_', entry ->> 'name');
end
$_$;

--
-- Name: FUNCTION fill_template(statement text, entry jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.fill_template(statement text, entry jsonb) IS 'Puts the names of a collection into a statement. describe_collection has refused names that would need escapes.';

--
-- Name: finish_schema_change(pgquorum.schema_change, boolean); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.finish_schema_change(change pgquorum.schema_change, is_origin boolean) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET standard_conforming_strings TO 'on'
    SET "DateStyle" TO 'ISO, YMD'
    SET "TimeZone" TO 'UTC'
    SET bytea_output TO 'hex'
    SET extra_float_digits TO '1'
    AS $$
declare
  entry jsonb;
begin
  perform pgquorum.check_schema_fence(change, is_origin);
  if change.schemas is not null then perform pgquorum.follow_schemas(change.schemas); end if;
  perform pgquorum.drop_leftover_indexes();
  if pgquorum.place_moved_triggers() or change.collections <> '[]' then perform pgquorum.place_wait_triggers(); end if;
  perform pgquorum.place_local_triggers(array_agg(t)) from jsonb_object_keys(change.fingerprint) f, to_regclass(f) t
    where t is not null having count(*) > 0;
  if change.tag = 'SETVAL' then
    perform pgquorum.skip_numbers(s, u.value::numeric)
      from jsonb_each_text(change.sequences) u join pg_sequence s on s.seqrelid = to_regclass(u.key);
  elsif change.sequences is not null then
    perform pgquorum.step_sequences(change.sequences);
  end if;
  if is_origin then
    perform pgquorum.report_gap(c, format('schema change %s has changed its columns', change.number))
      from pgquorum.with_changed_values(change) c;
  end if;
  -- Each node reports a drop, because consumers may read its last writes after the gap of another node.
  for entry in select e from jsonb_array_elements(change.collections) e where e -> 'live' = 'null' loop
    perform pgquorum.report_gap(entry ->> 'name', format('schema change %s has dropped it', change.number));
    delete from pgquorum.gap g where g.collection = entry ->> 'name';
  end loop;
  insert into pgquorum.schema_change select (change).*;
  for entry in select e from jsonb_array_elements(change.collections) e where e -> 'isNew' = 'true' loop
    if is_origin and entry ? 'hasRows' then
      perform pgquorum.write_again(c.relation) from pgquorum.collection c where c.name = entry ->> 'name';
    end if;
    execute pgquorum.fill_template((pgquorum.template_for(entry #> '{live,table,key}')).stamp, entry);
  end loop;
end
$$;

--
-- Name: FUNCTION finish_schema_change(change pgquorum.schema_change, is_origin boolean); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.finish_schema_change(change pgquorum.schema_change, is_origin boolean) IS 'Writes the row of a schema change, and then gives versions to the rows of the tables that it has turned into collections.';

--
-- Name: follow_collection(jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.follow_collection(entry jsonb) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET standard_conforming_strings TO 'on'
    SET quote_all_identifiers TO 'off'
    SET default_tablespace TO ''
    SET client_min_messages TO 'warning'
    AS $$
declare
  here pgquorum.collection;
  is_live boolean := entry -> 'live' <> 'null';
  template pgquorum.install_template;
  statement text;
begin
  select * into here from pgquorum.collection c where c.name = entry ->> 'name';
  insert into pgquorum.former_table select r, here.key_columns, here.name
    from unnest(array[here.relation, to_regclass('pgquorum.' || quote_ident('version_' || here.name))]) r
    where r is not null on conflict (relation, key_columns) do update set collection = excluded.collection;
  if here.name is not null and is_live then
    perform pgquorum.follow_rename(here, entry #> '{live,table}');
  else
    insert into pgquorum.reconciled (collection, epoch) values (entry ->> 'name', (entry ->> 'epoch')::bigint)
      on conflict (collection) do update set epoch = excluded.epoch;
    template := pgquorum.template_for(coalesce(entry #> '{live,table,key}', '[]'));
    if template.statements is null then
      raise exception 'this node has no template for the key of collection %', entry ->> 'name' using errcode = '55000',
        hint = 'Its replicator writes the templates. Run the same version of pgquorum on all nodes.';
    end if;
    foreach statement in array template.statements loop
      execute replace(pgquorum.fill_template(statement, entry), 'pgquorum_epoch_', entry ->> 'epoch');
    end loop;
  end if;
  update pgquorum.collection c set definition = entry #> '{live,definition}'
    where c.name = entry ->> 'name' and c.definition <> entry #> '{live,definition}';
end
$$;

--
-- Name: FUNCTION follow_collection(entry jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.follow_collection(entry jsonb) IS 'Installs, renews or removes our objects for one entry of pgquorum.schema_change.collections.';

--
-- Name: follow_partitions(pgquorum.collection); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.follow_partitions(here pgquorum.collection) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  -- In a database that is being restored from a dump, all tables have other oids, and may still lack their rows.
  if exists (select from jsonb_each_text(here.partitions) p where starts_with(p.value, here.relation::oid || ' '))
    and not pgquorum.partitions_of(here.relation) @> here.partitions
  then
    perform pgquorum.delete_vanished(here, false);
  end if;
  perform pgquorum.place_partition_triggers(here.relation);
  perform pgquorum.write_appeared(here);
end
$$;

--
-- Name: FUNCTION follow_partitions(here pgquorum.collection); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.follow_partitions(here pgquorum.collection) IS 'Reconciles the triggers and the versions of a collection with the current partitions of its table.';

--
-- Name: follow_rename(pgquorum.collection, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.follow_rename(here pgquorum.collection, live jsonb) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  version regclass := format('pgquorum.%I', 'version_' || here.name);
  schema_now text := live ->> 'schema';
  name_now text := live ->> 'table';
  key_now text[] := array(select k ->> 'name' from jsonb_array_elements(live -> 'key') k);
  at integer := (select min(n) from generate_subscripts(key_now, 1) n where key_now[n] <> here.key_columns[n]);
  in_versions text := pgquorum.version_key_name(here.key_columns[at]);
  in_versions_now text := pgquorum.version_key_name(key_now[at]);
  body text;
begin
  if at is null and name_now = here.table_name then return; end if;
  -- The functions keep the rules of their collection. They quote every name (libs/core/src/tables/trigger.ts).
  for body in select pg_get_functiondef(g.tgfoid) from pg_trigger g join pg_proc p on p.oid = g.tgfoid
    where g.tgrelid = here.relation and p.pronamespace = 'pgquorum'::regnamespace and g.tgname <> 'pgquorum_wait'
  loop
    body := replace(body, format('"%s"."%s"', here.table_schema, here.table_name), 'pgquorum_table_');
    if at is not null then
      body := replace(body, 'collate "C"', 'pgquorum_collation_');
      -- The version table may have another name for the column: see versionKeys in trigger.ts.
      body := replace(body, format('v."%s"', in_versions), 'v.pgquorum_version_key_');
      body := replace(body, format('/* v */"%s"', in_versions), '/* v */pgquorum_version_key_');
      body := replace(body, format('"%s"', here.key_columns[at]), format('"%s"', key_now[at]));
      body := replace(body, 'pgquorum_version_key_', format('"%s"', in_versions_now));
      body := replace(body, 'pgquorum_collation_', 'collate "C"');
    end if;
    body := replace(body, format('tg_table_name <> %L', here.table_name), format('tg_table_name <> %L', name_now));
    body := replace(body, format('I'', %L, %L)', schema_now, here.table_name),
      format('I'', %L, %L)', schema_now, name_now));
    execute replace(body, 'pgquorum_table_', format('"%s"."%s"', schema_now, name_now));
  end loop;
  if at is not null then
    execute format('alter table %s rename %I to %I', version, in_versions, in_versions_now);
    execute replace(pg_get_functiondef(format('pgquorum.%I', 'keep_request_' || here.name)::regproc),
      format('old."%s"', in_versions), format('old."%s"', in_versions_now));
  end if;
  update pgquorum.collection c set table_name = name_now, key_columns = key_now where c.name = here.name;
end
$$;

--
-- Name: FUNCTION follow_rename(here pgquorum.collection, live jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.follow_rename(here pgquorum.collection, live jsonb) IS 'Renews the triggers of a collection after its table or one of its key columns was renamed.';

--
-- Name: follow_schemas(jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.follow_schemas(made jsonb) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  insert into pgquorum_ddl.replicated_schema select m.key, s.schema_node, s.is_here, s.revision
    from jsonb_each(made) m, (select * from pgquorum_ddl.replicated_schema limit 1) s where m.value = 'true'
    on conflict do nothing;
  delete from pgquorum_ddl.replicated_schema s where made -> s.name = 'false';
end
$$;

--
-- Name: FUNCTION follow_schemas(made jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.follow_schemas(made jsonb) IS 'A schema that a schema change creates is replicated from the same transaction on. The topology follows later.';

--
-- Name: follow_table(oid, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.follow_table(of_table oid, event jsonb) RETURNS jsonb
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  here pgquorum.collection;
  -- The collection of the table, or that of its partitioned table.
  whole text := (select c.name from pgquorum.collection c
    where c.relation = coalesce(pg_partition_root(of_table), of_table));
  before jsonb := event -> 'before' -> of_table::text;
  exists_now boolean := exists (select from pg_class r where r.oid = of_table);
  reason text;
  entry jsonb;
  entries jsonb := '[]';
  is_new boolean := event ->> 'tag' in ('CREATE TABLE', 'CREATE SCHEMA') and exists (
    select from jsonb_array_elements(event -> 'objects') o
    where o ->> 'tag' = 'CREATE TABLE' and (o ->> 'id')::oid = of_table);
begin
  select * into here from pgquorum.collection c where c.relation = of_table;
  insert into pgquorum.just_made select pg_current_xact_id(), of_table, 0 where is_new
    union all select pg_current_xact_id(), of_table, a.attnum from pg_attribute a
    where a.attrelid = of_table and a.attnum > 0 and not a.attisdropped and not before -> 'columns' ? a.attnum::text
    on conflict do nothing;
  if exists_now and whole is not null then
    reason := coalesce(pgquorum.why_unfit(of_table),
      case when here.name is null then pgquorum.why_unfit_partition(of_table) end, (
      select 'the triggers of pgquorum must stay as they are: name only your own triggers'
      from pg_trigger g join pg_proc p on p.oid = g.tgfoid
      where g.tgrelid = of_table and p.pronamespace = 'pgquorum'::regnamespace
      having count(*) filter (where g.tgenabled = 'A' and g.tgname like 'pgquorum%' and g.tgname <> 'pgquorum_wait') < 4
        or count(*) filter (where g.tgenabled <> 'A') <> 1 or bool_or(g.tgenabled = 'D')));
    if reason is not null then
      perform pgquorum.refuse_schema_change(
        format('table %s could not stay a collection: %s', of_table::regclass, reason),
        'Or detach the collection first: pgquorum detach ' || whole);
    end if;
    perform pgquorum.refuse_schema_change(format('in table %s, %s', c.relation, w.reason),
      'First change its counters and groups with pgquorum.set_merge().')
      from pgquorum.collection c, pgquorum.why_not_merged(c.relation, c.definition -> 'conflicts') w (reason)
      where c.name = whole and w.reason is not null;
  end if;
  if before is not null then perform pgquorum.check_foreign_keys(of_table, before); end if;
  if here.name is not null then entry := pgquorum.changed_collection(here, event); end if;
  -- Nothing is under way for a table that is no collection. If it is empty here, a tool is still building it.
  if exists_now and (whole is not null or pgquorum.has_rows(of_table)) then
    reason := pgquorum.why_quiesce(of_table, event);
    if reason is not null then perform pgquorum.require_quiesced('it ' || reason); end if;
  end if;
  if entry is not null then
    perform pgquorum.follow_collection(entry);
    entries := entries || entry;
  end if;
  if is_new or exists_now and entry -> 'live' = 'null'
    or here.name is null and pgquorum.key_of(of_table) is not null and (before -> 'hasKey' = 'false'
      or before -> 'isLogged' = 'false' and pgquorum_ddl.outline(of_table) -> 'isLogged' = 'true')
  then
    entry := pgquorum.new_collection(of_table);
    if entry is not null then
      entry := entry || pgquorum.gain_key(of_table);
      perform pgquorum.follow_collection(entry);
      entries := entries || entry;
    end if;
  end if;
  if pgquorum.is_replicated(of_table) then
    perform pgquorum.check_reruns(of_table, whole is null);
  elsif exists_now and pgquorum.checks_rows(of_table, event) then
    perform pgquorum.check_local_rows(coalesce(pg_partition_root(of_table), of_table));
  end if;
  return entries;
end
$$;

--
-- Name: FUNCTION follow_table(of_table oid, event jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.follow_table(of_table oid, event jsonb) IS 'Checks what a statement has done to one table, and reconciles our objects with it. Returns the entries.';

--
-- Name: forget_secret(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.forget_secret() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  new.secret := null;
  return new;
end
$$;

--
-- Name: FUNCTION forget_secret(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.forget_secret() IS 'Deletes the secret of a job that ends.';

--
-- Name: gain_key(regclass); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.gain_key(of_table regclass) RETURNS jsonb
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  has_rows boolean := pgquorum.has_rows(of_table);
  only_here text := 'only:' || (select n.name from pgquorum.node n);
  others text[];
  wanted text;
begin
  if has_rows and not pgquorum.is_just_made(of_table, 0) then perform pgquorum.require_all_nodes(of_table); end if;
  perform pgquorum.ask_for_local_rows(of_table);
  select k.filled_on, q.merge into others, wanted
    from pgquorum.keyless_table k join pgquorum.quiesce q on q.id = k.permit where k.relation = of_table;
  -- They may be outdated. If they are copies of each other, a new key may make several rows of each.
  if others is not null and wanted is null then
    perform pgquorum.refuse_schema_change(
      format('table %s would now be replicated, with the rows that it has on %s', of_table,
        array_to_string(others, ', ')),
      format('To keep only the rows of this node: pgquorum migrate --merge %s. To keep those of all nodes:'
        ' pgquorum migrate --merge all', only_here));
  elsif cardinality(others) + has_rows::integer > 1 and wanted = 'all' and exists (
    select from jsonb_array_elements(pgquorum.key_of(of_table)) k
    where pg_get_serial_sequence(of_table::text, k ->> 'name') is not null
  ) then
    perform pgquorum.refuse_schema_change(format('each node would number its rows of %s from the same start', of_table),
      'Use a key of type uuid with the default gen_random_uuid().');
  end if;
  return jsonb_strip_nulls(jsonb_build_object('hasRows', nullif(has_rows, false),
    'replacesRows', nullif(wanted = only_here or pgquorum.has_copies(of_table), false)));
end
$$;

--
-- Name: FUNCTION gain_key(of_table regclass); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.gain_key(of_table regclass) IS 'Applies the rules of attach to a table that becomes a collection. Returns a part of its entry.';

--
-- Name: guard_partitions(regclass); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.guard_partitions(of_table regclass) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  execute format('lock table %s in row exclusive mode', of_table);
  perform pgquorum.refuse_foreign_triggers(t.relid) from pg_partition_tree(of_table) t;
end
$$;

--
-- Name: FUNCTION guard_partitions(of_table regclass); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.guard_partitions(of_table regclass) IS 'Like has_own_triggers, for all partitions. The lock blocks new triggers until the transaction ends.';

--
-- Name: has_copies(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.has_copies(of_table oid) RETURNS boolean
    LANGUAGE sql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select pgquorum.is_just_made(of_table, 0) or exists (select from pgquorum.keyless_table k
    join pgquorum.quiesce q on q.id = k.permit where k.relation = of_table and k.filled_on is null)
$$;

--
-- Name: FUNCTION has_copies(of_table oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.has_copies(of_table oid) IS 'Whether the rows that other nodes have of a table that is no collection are only copies of rows of this node.';

--
-- Name: has_its_key(text, regclass); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.has_its_key(collection text, of_table regclass) RETURNS boolean
    LANGUAGE plpgsql IMMUTABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  return not exists (
    select from pgquorum.changed_table t
    where t.collection = has_its_key.collection and t.change in ('key', 'key_type')
  );
end
$$;

--
-- Name: FUNCTION has_its_key(collection text, of_table regclass); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.has_its_key(collection text, of_table regclass) IS 'Whether the key columns still have their names and their kinds of type. Costs nothing once a statement is planned.';

--
-- Name: topology_part; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.topology_part (
    kind text NOT NULL COLLATE pg_catalog."C",
    name text NOT NULL COLLATE pg_catalog."C",
    value jsonb NOT NULL
);

--
-- Name: TABLE topology_part; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.topology_part IS 'Each node, collection, setting and decision of the topology (libs/core/src/topology/topology.ts).';

--
-- Name: writer_setting(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.writer_setting() RETURNS jsonb
    LANGUAGE sql STABLE
    RETURN (SELECT (p.value -> 'value'::text) FROM pgquorum.topology_part p WHERE ((p.kind = 'settings'::text) AND (p.name = 'writer'::text)));

--
-- Name: FUNCTION writer_setting(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.writer_setting() IS 'See WriterSetting in libs/core/src/writer/rules/terms.ts.';

--
-- Name: is_late_change(bigint, bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.is_late_change(number bigint, revision bigint) RETURNS boolean
    LANGUAGE sql STABLE
    RETURN (EXISTS (SELECT FROM jsonb_to_recordset((pgquorum.writer_setting() -> 'schemaCuts'::text)) c(number bigint, revision bigint) WHERE ((is_late_change.number > c.number) AND (is_late_change.revision < c.revision))));

--
-- Name: FUNCTION is_late_change(number bigint, revision bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.is_late_change(number bigint, revision bigint) IS 'Whether a failover has taken the role from the schema node before the next one had this change of it.';

--
-- Name: has_late_change(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.has_late_change() RETURNS boolean
    LANGUAGE sql STABLE
    RETURN COALESCE((SELECT pgquorum.is_late_change(s.number, s.revision) AS is_late_change FROM pgquorum.schema_change s ORDER BY s.number DESC LIMIT 1), false);

--
-- Name: FUNCTION has_late_change(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.has_late_change() IS 'If true, this node has left the history of the schema for ever.';

--
-- Name: has_made_values(oid, integer); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.has_made_values(of_table oid, attnum integer) RETURNS boolean
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select a.attgenerated = '' and (a.attidentity <> '' or d.tree ~ 'SQLVALUEFUNCTION|COERCEVIAIO' or exists (
    select from regexp_matches(d.tree, ':(?:op)?funcid ([0-9]+)', 'g') m (id) join pg_proc p on p.oid = m.id[1]::oid
    -- Postgres does not check that a function of the application, or a default of its arguments, is immutable.
    where p.provolatile <> 'i' or p.oid >= 16384 and p.probin is null)) is true
  from pg_attribute a join pg_type t on t.oid = a.atttypid, lateral (select coalesce(
    (select f.adbin from pg_attrdef f where f.adrelid = a.attrelid and f.adnum = a.attnum), t.typdefaultbin
  )::text) d (tree)
  where a.attrelid = of_table and a.attnum = has_made_values.attnum
$$;

--
-- Name: FUNCTION has_made_values(of_table oid, attnum integer); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.has_made_values(of_table oid, attnum integer) IS 'Whether the default of a column may give another value on another node.';

--
-- Name: has_own_triggers(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.has_own_triggers(of_table oid) RETURNS boolean
    LANGUAGE plpgsql IMMUTABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  return pgquorum.refuse_foreign_triggers(of_table);
end
$$;

--
-- Name: FUNCTION has_own_triggers(of_table oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.has_own_triggers(of_table oid) IS 'True, or the error of refuse_foreign_triggers. Costs nothing once a statement is planned.';

--
-- Name: has_rows(regclass); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.has_rows(of_table regclass) RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  has boolean;
begin
  execute format('select exists (select from %s)', of_table) into has;
  return has;
end
$$;

--
-- Name: FUNCTION has_rows(of_table regclass); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.has_rows(of_table regclass) IS 'Whether a table has a row on this node.';

--
-- Name: has_vectors(regclass, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.has_vectors(of_table regclass, vectors jsonb) RETURNS boolean
    LANGUAGE plpgsql IMMUTABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  -- The column may have a domain as its type.
  return exists (select from pg_attribute a join pg_type t on t.oid = a.atttypid
    where a.attrelid = of_table and a.attname = (vectors ->> 'column')::name
      and greatest(a.atttypmod, t.typtypmod) = (vectors ->> 'dimension')::integer
      and (vectors ->> 'vectorType')::name = case t.typtype
        when 'd' then (select b.typname from pg_type b where b.oid = pgquorum.base_type(t.oid)) else t.typname end);
end
$$;

--
-- Name: FUNCTION has_vectors(of_table regclass, vectors jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.has_vectors(of_table regclass, vectors jsonb) IS 'Whether the table has the column that indexed_vectors describes. Otherwise the index is not used.';

--
-- Name: hlc_above(bigint, bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.hlc_above(after_replaced bigint, of_transaction bigint) RETURNS bigint
    LANGUAGE sql
    RETURN CASE WHEN (after_replaced > of_transaction) THEN pgquorum.allowed_hlc(after_replaced) ELSE of_transaction END;

--
-- Name: FUNCTION hlc_above(after_replaced bigint, of_transaction bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.hlc_above(after_replaced bigint, of_transaction bigint) IS 'The timestamp of a version that replaces another one. The old one may be far ahead, if a wrong clock has made it.';

--
-- Name: hold_shards(text, integer[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.hold_shards(of_collection text, wanted integer[]) RETURNS TABLE(shard integer, role text)
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  perform pgquorum.share_lock(k.lock_key) from (
    select distinct pgquorum.shard_lock_key(of_collection, w.wanted_shard) as lock_key
    from unnest(wanted) w(wanted_shard) order by lock_key
  ) k;
  return query
    select r.shard, r.role from pgquorum.shard_role r
    where r.collection = of_collection and r.shard = any(wanted) order by r.shard for share;
end
$$;

--
-- Name: FUNCTION hold_shards(of_collection text, wanted integer[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.hold_shards(of_collection text, wanted integer[]) IS 'The roles of this node for these shards. They stay the same until the end of the transaction.';

--
-- Name: index_cutoff(double precision[], double precision, double precision, double precision); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.index_cutoff(costs double precision[], typical double precision, smallest double precision, recall double precision) RETURNS double precision
    LANGUAGE sql IMMUTABLE
    RETURN (SELECT CASE WHEN ((index_cutoff.typical = (0)::double precision) OR (abs(l.last) = 'Infinity'::double precision)) THEN l.last ELSE (l.last + (SELECT (z.beyond_margin * CASE WHEN (z.beyond_margin > (0)::double precision) THEN index_cutoff.typical ELSE index_cutoff.smallest END) FROM (SELECT ((GREATEST((0)::double precision, ln((((2)::double precision * avg(exp(GREATEST(('-50'::integer)::double precision, (((2)::double precision * (c.c - l.last)) / index_cutoff.typical))))) / ((1)::double precision - index_cutoff.recall)))) / (2)::double precision) - (2)::double precision) AS "?column?" FROM unnest(index_cutoff.costs) c(c)) z(beyond_margin))) END AS "case" FROM (SELECT (index_cutoff.costs)[cardinality(index_cutoff.costs)] AS last) l);

--
-- Name: FUNCTION index_cutoff(costs double precision[], typical double precision, smallest double precision, recall double precision); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.index_cutoff(costs double precision[], typical double precision, smallest double precision, recall double precision) IS 'The estimate up to which entries must be ranked, so that rows with these sorted costs are found with this recall. typical and smallest are standard deviations of the estimates.';

--
-- Name: index_fingerprint(regclass); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.index_fingerprint(of_index regclass) RETURNS text
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET "TimeZone" TO 'UTC'
    SET "DateStyle" TO 'ISO, YMD'
    SET "IntervalStyle" TO 'postgres'
    SET extra_float_digits TO '1'
    SET bytea_output TO 'hex'
    SET quote_all_identifiers TO 'off'
    SET standard_conforming_strings TO 'on'
    AS $$
  select md5(i.indisunique || pgquorum.comparable(substring(pg_get_indexdef(i.indexrelid, 0, true) from ' ON .*')))
  from pg_index i where i.indexrelid = of_index
$$;

--
-- Name: FUNCTION index_fingerprint(of_index regclass); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.index_fingerprint(of_index regclass) IS 'A hash of the definition of an index, without its name.';

--
-- Name: index_question(real[], real[], text, double precision); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.index_question(near real[], centre real[], metric text, noise double precision, OUT plane0 bit varying, OUT plane1 bit varying, OUT plane2 bit varying, OUT plane3 bit varying, OUT step double precision, OUT shift double precision, OUT weight double precision, OUT square double precision, OUT spread double precision) RETURNS record
    LANGUAGE plpgsql IMMUTABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  weight := 1;
  if metric = 'inner-product' then
    select -sum(n * c), greatest(1e-6, sum(n * c) / nullif(sum(c * c), 0)) into shift, weight
      from unnest(near::float8[], centre::float8[]) v(n, c);
  end if;
  select max(abs(n - weight * c)) / 8, sum((n - weight * c) ^ 2) into step, square from unnest(near, centre) v(n, c);
  shift := coalesce(shift, square / 2);
  spread := sqrt(noise ^ 2 * square + cardinality(near) * step ^ 2 / 12);
  select string_agg((level >> 3)::text, ''), string_agg((level >> 2 & 1)::text, ''),
      string_agg((level >> 1 & 1)::text, ''), string_agg((level & 1)::text, '') into plane0, plane1, plane2, plane3
    from (select least(15, floor((n - weight * c) / nullif(step, 0))::integer + 8) as level
      from unnest(near, centre) v(n, c) offset 0) l;
end
$$;

--
-- Name: FUNCTION index_question(near real[], centre real[], metric text, noise double precision, OUT plane0 bit varying, OUT plane1 bit varying, OUT plane2 bit varying, OUT plane3 bit varying, OUT step double precision, OUT shift double precision, OUT weight double precision, OUT square double precision, OUT spread double precision); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.index_question(near real[], centre real[], metric text, noise double precision, OUT plane0 bit varying, OUT plane1 bit varying, OUT plane2 bit varying, OUT plane3 bit varying, OUT step double precision, OUT shift double precision, OUT weight double precision, OUT square double precision, OUT spread double precision) IS 'Prepares a vector for the comparison with binary codes. Each plane has one of four bits of every element.';

--
-- Name: wanted_vectors(jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.wanted_vectors(definition jsonb) RETURNS jsonb
    LANGUAGE sql IMMUTABLE
    RETURN (pgquorum.indexed_vectors(definition) || CASE WHEN ((definition -> 'nextEmbedder'::text) ? 'isFilled'::text) THEN jsonb_build_object('column', (definition #> '{nextEmbedder,into}'::text[]), 'dimension', (definition #> '{nextEmbedder,dimension}'::text[])) ELSE '{}'::jsonb END);

--
-- Name: FUNCTION wanted_vectors(definition jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.wanted_vectors(definition jsonb) IS 'Like indexed_vectors, for the next edition. Before a collection switches to a new model, it names the column of the new model.';

--
-- Name: index_source(pgquorum.collection); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.index_source(c pgquorum.collection) RETURNS text
    LANGUAGE sql STABLE
    RETURN md5(concat_ws(' '::text, ((c).relation)::oid, EXTRACT(epoch FROM (c).unversioned_at), (c).partitions, pgquorum.wanted_vectors((c).definition), ((c).definition -> 'index'::text), ((c).definition -> 'quantization'::text), (SELECT (a.xmin)::text AS xmin FROM pg_attribute a WHERE ((a.attrelid = ((index_source.c).relation)::oid) AND (a.attname = ((pgquorum.wanted_vectors((index_source.c).definition) ->> 'column'::text))::name)))));

--
-- Name: FUNCTION index_source(c pgquorum.collection); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.index_source(c pgquorum.collection) IS 'A text that changes when the index needs a new edition: its options have changed, or vectors may have changed without a trigger.';

--
-- Name: is_joining(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.is_joining() RETURNS boolean
    LANGUAGE sql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select not pg_try_advisory_xact_lock_shared(hashtextextended('pgquorum joining', 0))
    or exists (select from pgquorum.topology_node n where n.state = 'joining')
$$;

--
-- Name: FUNCTION is_joining(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.is_joining() IS 'If false, no node begins to join in this transaction (libs/core/src/membership/joining/schema-pause.pg.ts).';

--
-- Name: is_just_made(oid, integer); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.is_just_made(of_table oid, attnum integer) RETURNS boolean
    LANGUAGE sql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select exists (select from pgquorum.just_made m where m.transaction = pg_current_xact_id() and m.relation = of_table
    and m.attnum in (0, is_just_made.attnum))
$$;

--
-- Name: FUNCTION is_just_made(of_table oid, attnum integer); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.is_just_made(of_table oid, attnum integer) IS 'Whether this transaction has made the column or its table.';

--
-- Name: writer_open; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED SEQUENCE pgquorum.writer_open
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE writer_open; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.writer_open IS 'The epoch of the writer lease under which this node takes sessions of the SQL port, or 0. It is a sequence because transactions with an old snapshot must see its newest value.';

--
-- Name: writer_until; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED SEQUENCE pgquorum.writer_until
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE writer_until; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.writer_until IS 'When the writer lease may end, in ms since 1970 by the clock of this server. The replicator renews it. A server that was frozen would otherwise run its waiting statements, and they would win against those of the next writer.';

--
-- Name: is_open_writer(bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.is_open_writer(epoch bigint) RETURNS boolean
    LANGUAGE sql
    RETURN (((pg_sequence_last_value('pgquorum.writer_open'::regclass) = epoch) AND ((pg_sequence_last_value('pgquorum.writer_until'::regclass))::double precision >= (date_part('epoch'::text, clock_timestamp()) * (1000)::double precision))) IS TRUE);

--
-- Name: FUNCTION is_open_writer(epoch bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.is_open_writer(epoch bigint) IS 'Whether the port may write here under this epoch of the lease.';

--
-- Name: is_plain(regclass, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.is_plain(of_table regclass, columns_fingerprint text) RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  fires "char" := case current_setting('session_replication_role') when 'replica' then 'R' else 'O' end;
begin
  return exists (
    select from pg_class r where r.oid = of_table and r.relkind = 'r' and not r.relhassubclass
      and (is_plain.columns_fingerprint is null or pgquorum.columns_fingerprint(r.oid) = is_plain.columns_fingerprint)
      and not exists (
        select from pg_trigger g where g.tgrelid = r.oid and g.tgenabled in ('A', fires)
          and g.tgname not like 'pgquorum\_%' and g.tgname not in ('!pgquorum_guard', '~pgquorum_text')
      )
      -- Postgres refuses "on conflict" if the table has a rule on update, even an inactive one.
      and not exists (
        select from pg_rewrite w where w.ev_class = r.oid and (w.ev_enabled in ('A', fires) or w.ev_type = '2')
      )
      and not exists (select from pg_index i where i.indrelid = r.oid and i.indisunique and not i.indimmediate)
  );
end
$$;

--
-- Name: FUNCTION is_plain(of_table regclass, columns_fingerprint text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.is_plain(of_table regclass, columns_fingerprint text) IS 'Whether the table has these columns and no deferrable unique constraint, and a write of this session fires no foreign key, no rule and no trigger of a user. It is volatile, so it sees what was committed while the statement waited for its lock on the table. A null fingerprint accepts any columns.';

--
-- Name: is_planned_plain(regclass, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.is_planned_plain(of_table regclass, columns_fingerprint text) RETURNS boolean
    LANGUAGE plpgsql IMMUTABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  return pgquorum.is_plain(of_table, columns_fingerprint);
end
$$;

--
-- Name: FUNCTION is_planned_plain(of_table regclass, columns_fingerprint text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.is_planned_plain(of_table regclass, columns_fingerprint text) IS 'Like is_plain, but costs nothing once a statement is planned. Postgres plans again whenever the table is altered.';

--
-- Name: is_replicated(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.is_replicated(of_table oid) RETURNS boolean
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select exists (select from pgquorum.collection c where c.relation = coalesce(pg_partition_root(of_table), of_table))
$$;

--
-- Name: FUNCTION is_replicated(of_table oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.is_replicated(of_table oid) IS 'Whether a table is a collection, or a partition of one.';

--
-- Name: is_unreadable(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.is_unreadable(of_type oid) RETURNS boolean
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select exists (select from pgquorum.types_inside(of_type) i join pg_type t on t.oid = i.type
    where t.typsend = 0 or t.typreceive = 0
      -- Postgres reads no value of its internal types.
      or t.typcategory = 'Z' and t.oid < 16384 and t.oid <> '"char"'::regtype
      -- It does not read empty vectors, or the names of overloaded functions and operators.
      or t.oid = any ('{int2vector,oidvector,regproc,regoper}'::regtype[])
      -- It has no function that takes a value of this type and returns the binary format.
      or t.oid = 'refcursor'::regtype
      -- The stand-in for an empty query could change the order of the bounds.
      or i.in_range and t.oid = 'tsquery'::regtype)
$$;

--
-- Name: FUNCTION is_unreadable(of_type oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.is_unreadable(of_type oid) IS 'Whether some values of the type cannot pass from one node to another (libs/core/src/postgres/columns.pg.ts).';

--
-- Name: keep_floor(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.keep_floor() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  of_collection text := coalesce(new.collection, old.collection);
begin
  update pgquorum.node n set floors = (n.floors - of_collection) || coalesce((
    select jsonb_build_object(of_collection, max(h.hlc)) from pgquorum.horizon h
    where h.collection = of_collection having max(h.hlc) > 0
  ), '{}');
  if new.hlc > coalesce(pg_sequence_last_value('pgquorum.floor'), 0) then
    perform setval('pgquorum.floor', new.hlc);
  end if;
  if new.epoch > 0 then perform setval('pgquorum.has_purged_epoch', 1); end if;
  return null;
end
$$;

--
-- Name: FUNCTION keep_floor(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.keep_floor() IS 'Copies the purge horizons to where writes read them: two sequences and pgquorum.node.floors.';

--
-- Name: key_hash(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.key_hash(key text) RETURNS bigint
    LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
    RETURN ((('x'::text || encode(substr(sha256(convert_to(key, 'UTF8'::name)), 1, 4), 'hex'::text)))::bit(32))::bigint;

--
-- Name: FUNCTION key_hash(key text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.key_hash(key text) IS 'The first 32 bits of the sha256 of a key''s canonical text. Gateways compute the same.';

--
-- Name: key_of(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.key_of(of_table oid) RETURNS jsonb
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select jsonb_agg(jsonb_strip_nulls(jsonb_build_object('name', a.attname,
    'type', format_type(pgquorum.key_type(pgquorum.base_type(a.atttypid)), -1),
    'collation', (select format('%s.%I', l.collnamespace::regnamespace, l.collname) from pg_collation l
      where l.oid = a.attcollation))) order by c.place)
  from pg_constraint k, unnest(k.conkey) with ordinality c (attnum, place), pg_attribute a
  where k.conrelid = of_table and k.contype = 'p' and a.attrelid = k.conrelid and a.attnum = c.attnum
$$;

--
-- Name: FUNCTION key_of(of_table oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.key_of(of_table oid) IS 'The columns of the primary key, each with the widest type of its kind.';

--
-- Name: key_part_text(anyelement); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.key_part_text(part anyelement) RETURNS text
    LANGUAGE sql STABLE PARALLEL RESTRICTED
    SET "DateStyle" TO 'ISO, YMD'
    SET "TimeZone" TO 'UTC'
    SET bytea_output TO 'hex'
    SET extra_float_digits TO '1'
    AS $$select part::pg_catalog.text$$;

--
-- Name: FUNCTION key_part_text(part anyelement); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.key_part_text(part anyelement) IS 'The text of a key column, whatever the session has set.';

--
-- Name: key_text(text[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.key_text(VARIADIC texts text[]) RETURNS text
    LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
    RETURN CASE WHEN (cardinality(texts) = 1) THEN (texts)[1] ELSE (array_to_json(texts))::text END;

--
-- Name: FUNCTION key_text(VARIADIC texts text[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.key_text(VARIADIC texts text[]) IS 'The canonical text of a key: that of its column, or the JSON array of the texts of its columns.';

--
-- Name: key_type(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.key_type(of_type oid) RETURNS oid
    LANGUAGE sql STABLE
    RETURN CASE WHEN (of_type = ANY (ARRAY[('smallint'::regtype)::oid, ('integer'::regtype)::oid])) THEN ('bigint'::regtype)::oid WHEN (of_type = ('character varying'::regtype)::oid) THEN ('text'::regtype)::oid ELSE of_type END;

--
-- Name: FUNCTION key_type(of_type oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.key_type(of_type oid) IS 'The type in which version tables hold a key column of this type: the widest one of its kind.';

--
-- Name: writer_fence; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE SEQUENCE pgquorum.writer_fence
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE writer_fence; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.writer_fence IS 'The highest epoch of the writer lease whose holder has fenced this node. No transaction of the SQL port with a lower epoch can commit here.';

--
-- Name: read_fence(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.read_fence() RETURNS bigint
    LANGUAGE sql
    RETURN COALESCE(pg_sequence_last_value('pgquorum.writer_fence'::regclass), (0)::bigint);

--
-- Name: FUNCTION read_fence(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.read_fence() IS 'Reads the fence. pgquorum.raise_fence reports the caller until it ends.';

--
-- Name: cut; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.cut AS
 SELECT node,
    number,
    epoch,
    successor,
    "position",
    "ceilingMs" AS ceiling_ms,
    state,
    "isUnknown" AS is_unknown
   FROM jsonb_to_recordset((pgquorum.writer_setting() -> 'cuts'::text)) c(node text, number smallint, epoch bigint, successor text, "position" bigint, "ceilingMs" bigint, state text, "isUnknown" boolean);

--
-- Name: VIEW cut; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.cut IS 'For each of the last failovers: how far the successor had the log of the old writer when it opened.';

--
-- Name: late_from(bigint, bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.late_from(of_origin bigint, of_epoch bigint) RETURNS bigint
    LANGUAGE sql
    SET search_path TO 'pg_catalog', 'pg_temp'
    RETURN COALESCE((SELECT min(c."position") AS min FROM pgquorum.cut c WHERE ((c.number = late_from.of_origin) AND (c.epoch > late_from.of_epoch))), CASE WHEN (pgquorum.read_fence() > GREATEST(of_epoch, ((pgquorum.writer_setting() #>> '{last,epoch}'::text[]))::bigint)) THEN (0)::bigint ELSE '9223372036854775807'::bigint END);

--
-- Name: FUNCTION late_from(of_origin bigint, of_epoch bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.late_from(of_origin bigint, of_epoch bigint) IS 'Transactions that the SQL port has made on the origin under this epoch may be late from this position on. It is 0 while a failover has not decided its cut.';

--
-- Name: lease_lock_key(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.lease_lock_key() RETURNS bigint
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN hashtextextended('pgquorum leases'::text, (0)::bigint);

--
-- Name: FUNCTION lease_lock_key(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.lease_lock_key() IS 'The key of the advisory lock that orders commits and changes of holder.';

--
-- Name: lock_keys(text, text[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.lock_keys(of_collection text, keys text[]) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  if cardinality(keys) = 0 then return; end if;
  insert into pgquorum.key_lock (collection, key)
    select of_collection, k.key from unnest(keys) k(key) order by k.key collate "C";
  delete from pgquorum.key_lock l where l.collection = of_collection and l.key = any (keys);
end
$$;

--
-- Name: FUNCTION lock_keys(of_collection text, keys text[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.lock_keys(of_collection text, keys text[]) IS 'Locks keys that have no row, until the transaction ends.';

--
-- Name: lock_members(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.lock_members() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  lock table pgquorum.member_lock in exclusive mode;
  return null;
end
$$;

--
-- Name: FUNCTION lock_members(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.lock_members() IS 'Makes a change of the members wait for the transactions that rely on them.';

--
-- Name: lock_request(uuid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.lock_request(request uuid) RETURNS void
    LANGUAGE sql
    SET search_path TO 'pg_catalog', 'pg_temp'
    RETURN pgquorum.lock_keys(''::text, ARRAY[(request)::text]);

--
-- Name: FUNCTION lock_request(request uuid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.lock_request(request uuid) IS 'Locks the idempotency key of a transaction until the transaction ends.';

--
-- Name: shard_role; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.shard_role (
    collection text NOT NULL COLLATE pg_catalog."C",
    shard integer NOT NULL,
    role text DEFAULT 'replica'::text NOT NULL COLLATE pg_catalog."C",
    epoch bigint DEFAULT 1 NOT NULL,
    CONSTRAINT shard_role_role CHECK ((role = ANY (ARRAY['replica'::text, 'joining'::text, 'leaving'::text, 'none'::text])))
);

--
-- Name: TABLE shard_role; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.shard_role IS 'What this node is for each shard. Every transaction that writes to a shard, or applies changes to it, checks this.';

--
-- Name: COLUMN shard_role.role; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.shard_role.role IS 'replica: holds the shard. joining: is copying it. leaving: still has rows of it, and deletes them. none: has nothing.';

--
-- Name: COLUMN shard_role.epoch; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.shard_role.epoch IS 'The epoch of the entry in the shard map by which the node got this role.';

--
-- Name: lock_sessions(bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.lock_sessions(lock_key bigint) RETURNS TABLE(ours boolean, granted boolean, exclusive boolean)
    LANGUAGE sql
    SET search_path TO 'pg_catalog', 'pg_temp'
    BEGIN ATOMIC
 SELECT (a.usesysid = ( SELECT c.relowner
            FROM pg_class c
           WHERE (c.oid = ('pgquorum.shard_role'::regclass)::oid))),
     l.granted,
     (l.mode = 'ExclusiveLock'::text)
    FROM (pg_locks l
      JOIN pg_stat_get_activity(NULL::integer) a(datid, pid, usesysid, application_name, state, query, wait_event_type, wait_event, xact_start, query_start, backend_start, state_change, client_addr, client_hostname, client_port, backend_xid, backend_xmin, backend_type, ssl, sslversion, sslcipher, sslbits, ssl_client_dn, ssl_client_serial, ssl_issuer_dn, gss_auth, gss_princ, gss_enc, gss_delegation, leader_pid, query_id) ON ((a.pid = l.pid)))
   WHERE ((l.locktype = 'advisory'::text) AND (l.objsubid = 1) AND ((((l.classid)::bigint << 32) | (l.objid)::bigint) = lock_sessions.lock_key) AND (l.pid <> pg_backend_pid()));
END;

--
-- Name: FUNCTION lock_sessions(lock_key bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.lock_sessions(lock_key bigint) IS 'The other sessions that hold this advisory lock or wait for it. `ours`: sessions of pgquorum''s own role.';

--
-- Name: lose_key(pgquorum.collection); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.lose_key(here pgquorum.collection) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  if pgquorum.is_just_made(here.relation, 0) then return; end if;
  perform pgquorum.require_all_nodes(here.relation);
  if here.definition ?| '{replicationFactor,tenant}' or here.definition ->> 'writes' = 'leased' then
    perform pgquorum.refuse_schema_change(
      format('the shards or the tenants of collection %s depend on its primary key', here.name),
      'Create a table with the new key, and import the rows.');
  elsif exists (select from pgquorum.conflict c where c.collection = here.name and c.state = 'open') then
    perform pgquorum.refuse_schema_change(
      format('the losing rows of the open conflicts of collection %s would be lost with its primary key', here.name),
      'First run: pgquorum conflicts resolve --collection ' || here.name);
  end if;
  insert into pgquorum.keyless_table select q.id, here.relation from pgquorum.quiesce q where q.state = 'quiesced'
    on conflict (permit, relation) do update set filled_on = null;
end
$$;

--
-- Name: FUNCTION lose_key(here pgquorum.collection); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.lose_key(here pgquorum.collection) IS 'Checks that a collection with rows may lose its key. The other nodes have the same rows then, and are closed.';

--
-- Name: made_schemas(jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.made_schemas(event jsonb) RETURNS jsonb
    LANGUAGE plpgsql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  return (select jsonb_object_agg(o ->> 'schema', event ->> 'tag' = 'CREATE SCHEMA'
      or (select c.tag from pgquorum.schema_change c where c.schemas ? (o ->> 'schema') order by c.number limit 1)
        is distinct from 'CREATE SCHEMA'
      or not exists (select from pgquorum_ddl.replicated_schema s
        where not event -> 'objects' @> jsonb_build_array(jsonb_build_object('type', 'schema', 'schema', s.name))))
    from jsonb_array_elements(event -> 'objects') o
    where o ->> 'type' = 'schema' and case event ->> 'tag' when 'CREATE SCHEMA' then true when 'DROP SCHEMA' then
      o ->> 'schema' in (select s.name from pgquorum_ddl.replicated_schema s) end);
end
$$;

--
-- Name: FUNCTION made_schemas(event jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.made_schemas(event jsonb) IS 'The value of pgquorum.schema_change.schemas. A dropped schema stays in the list if an operator has put it there, or if the list would become empty, which would switch the event triggers off.';

--
-- Name: mark_port_commit(bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.mark_port_commit(epoch bigint) RETURNS text
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    AS $$
declare
  place tid;
begin
  -- A schema change is recorded in a security-restricted operation, where Postgres allows no deferred trigger.
  insert into pgquorum.port_commit
    values (epoch, current_setting('pgquorum_ddl.following', true) is distinct from 'true') returning ctid into place;
  delete from pgquorum.port_commit c where c.ctid = place;
  return set_config('pgquorum.is_marked', 'on', true);
end
$$;

--
-- Name: FUNCTION mark_port_commit(epoch bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.mark_port_commit(epoch bigint) IS 'Marks this transaction as one of the SQL port.';

--
-- Name: mark_transaction(uuid, text, double precision, smallint, text[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.mark_transaction(id uuid, answer text, kept_ms double precision, confirmed_as smallint, writers text[]) RETURNS bigint
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET jit TO 'off'
    AS $$
declare
  own record;
begin
  select n.name, n.number, n.started = pg_postmaster_start_time() as is_confirmed, t.transaction_index
    into strict own from pgquorum.node n, pgquorum.topology t;
  if confirmed_as is not null and (own.is_confirmed and own.number = confirmed_as) is not true then
    raise exception 'the other nodes have not yet confirmed node % since its server started', own.name
      using errcode = 'PQ060';
  end if;
  -- On one node only: with a lock on each, a transaction and a backup could wait for each other.
  if own.name = writers[1] then
    lock table pgquorum.commit_gate in row share mode;
  end if;
  insert into pgquorum.transaction_writers (id, nodes) values (id, array_to_string(writers, ' '));
  delete from pgquorum.transaction_writers w where w.id = mark_transaction.id::text;
  insert into pgquorum.transaction_marker (id, node, is_committed, answer, expires_at)
    values (id, own.name, true, answer, clock_timestamp() + kept_ms * interval '1 ms')
    on conflict do nothing;
  if not found then
    raise exception 'another request has ended this transaction' using errcode = 'PQ060';
  end if;
  return own.transaction_index;
end
$$;

--
-- Name: FUNCTION mark_transaction(id uuid, answer text, kept_ms double precision, confirmed_as smallint, writers text[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.mark_transaction(id uuid, answer text, kept_ms double precision, confirmed_as smallint, writers text[]) IS 'Writes the marker of a transaction. Returns the index of the decisions that this node has.';

--
-- Name: may_commit(bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.may_commit(epoch bigint) RETURNS boolean
    LANGUAGE sql
    RETURN ((pgquorum.read_fence() <= epoch) AND ((pg_sequence_last_value('pgquorum.writer_until'::regclass))::double precision >= (date_part('epoch'::text, clock_timestamp()) * (1000)::double precision)));

--
-- Name: FUNCTION may_commit(epoch bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.may_commit(epoch bigint) IS 'Whether a transaction of the SQL port may still commit here.';

--
-- Name: may_count(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.may_count() RETURNS boolean
    LANGUAGE sql STABLE
    RETURN ((COALESCE(current_setting('pgquorum.request'::text, true), ''::text) = ''::text) OR (((current_setting('pgquorum.may_count'::text, true) = 'on'::text) OR (current_setting('pgquorum.revive'::text, true) = 'on'::text)) IS TRUE));

--
-- Name: FUNCTION may_count(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.may_count() IS 'False while a gateway writes for a request whose triggers may also count in another try.';

--
-- Name: merge_patch(jsonb, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.merge_patch(target jsonb, patch jsonb) RETURNS jsonb
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  if jsonb_typeof(patch) is distinct from 'object' then return patch; end if;
  if jsonb_typeof(target) is distinct from 'object' then target := '{}'; end if;
  return coalesce((
    select jsonb_object_agg(coalesce(p.key, t.key), case
      when p.key is null then t.value
      when jsonb_typeof(p.value) = 'object' then pgquorum.merge_patch(t.value, p.value)
      else p.value end)
    from jsonb_each(target) t full join jsonb_each(patch) p on p.key = t.key
    where p.value is distinct from 'null'
  ), '{}');
end
$$;

--
-- Name: FUNCTION merge_patch(target jsonb, patch jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.merge_patch(target jsonb, patch jsonb) IS 'A JSON merge patch (RFC 7386): objects are merged, null removes a field, anything else replaces what is there.';

--
-- Name: names_large_objects(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.names_large_objects(of_type oid) RETURNS boolean
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    RETURN (SELECT ((('oid'::regtype)::oid = t.oid) OR (('oid'::regtype)::oid = pgquorum.base_type(t.typelem))) FROM pg_type t WHERE (t.oid = pgquorum.base_type(names_large_objects.of_type)));

--
-- Name: FUNCTION names_large_objects(of_type oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.names_large_objects(of_type oid) IS 'Whether a column of this type may have the numbers of large objects, which are not replicated.';

--
-- Name: index_build; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.index_build (
    index oid NOT NULL,
    relation oid NOT NULL,
    search_path text NOT NULL COLLATE pg_catalog."C",
    is_awaited boolean DEFAULT false NOT NULL,
    problem text COLLATE pg_catalog."C"
);

--
-- Name: TABLE index_build; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.index_build IS 'The work of libs/core/src/ddl/indexes/builds.pg.ts. A row stays until its build has left nothing behind.';

--
-- Name: COLUMN index_build.is_awaited; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_build.is_awaited IS 'Whether the next schema change cannot run before this build.';

--
-- Name: needed_builds(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.needed_builds(statement text) RETURNS SETOF pgquorum.index_build
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select b.* from pgquorum.index_build b where exists (
    select from pg_class r where strpos(lower(statement), lower(r.relname::text collate "default")) > 0 and case
      when r.oid = b.index then statement ~* 'using[[:space:]]+index|attach[[:space:]]+partition'
      when r.oid = b.relation then statement ~* 'including[[:space:]]+(all|indexes)|attach[[:space:]]+partition'
      else statement ~* '[[:<:]](index|unique|primary)[[:>:]]' and statement !~* 'concurrently|on[[:space:]]+only'
    end and r.oid = any (array[b.index, b.relation] || array(select pg_partition_ancestors(b.relation)::oid)))
$$;

--
-- Name: FUNCTION needed_builds(statement text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.needed_builds(statement text) IS 'The builds before whose end a statement may succeed with another result: it copies, attaches or uses their indexes.';

--
-- Name: new_collection(regclass); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.new_collection(of_table regclass) RETURNS jsonb
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  key jsonb := pgquorum.key_of(of_table);
  r pg_class;
  template pgquorum.install_template := pgquorum.template_for(key);
  reason text := pgquorum.why_unfit(of_table);
begin
  select * into r from pg_class c where c.oid = of_table;
  if r.relispartition and pgquorum.is_replicated(of_table) then return null; end if;
  if key is null or r.relpersistence = 'u' or r.relispartition then
    raise warning 'the rows of table % stay on the node where they are written, because it %', of_table,
      case when r.relispartition then 'is a partition of such a table' when key is null then 'has no primary key yet'
      else 'is unlogged' end;
    return null;
  end if;
  if template.statements is null then
    reason := 'its key has other types than smallint, integer, bigint, uuid, text, varchar, char, boolean, date,'
      ' timestamp, timestamptz, numeric, real, double precision, bytea, inet and enums, or too many columns: choose'
      ' another key';
  end if;
  if reason is not null then
    perform pgquorum.refuse_schema_change(format('table %s cannot be a collection: %s', of_table, reason),
      'A table that should stay on each node belongs into a schema that is not replicated.');
  end if;
  return pgquorum.describe_collection(of_table, null, template.definition) || '{"isNew": true}';
end
$$;

--
-- Name: FUNCTION new_collection(of_table regclass); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.new_collection(of_table regclass) IS 'The entry of pgquorum.schema_change.collections for a table that is new or has just got its key, or null.';

--
-- Name: new_sequences(jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.new_sequences(event jsonb) RETURNS jsonb
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
declare
  members integer[] := array(select n.member from pgquorum.topology_node n, pgquorum.topology t
    where n.state <> 'removed' and n.role <> 'witness' order by n.member <> t.member, n.member);
  places integer := greatest(20, cardinality(members));
  changed record;
  one record;
  first numeric;
  range numeric;
  made jsonb := '[]';
begin
  for changed in select s as state, bool_or(o ->> 'tag' = 'CREATE SEQUENCE') as is_new
    from jsonb_array_elements(event -> 'objects') o join pg_sequence s on s.seqrelid = (o ->> 'id')::oid
    where o ->> 'type' = 'sequence' and o ->> 'tag' in ('CREATE SEQUENCE', 'ALTER SEQUENCE') group by s
  loop
    if not changed.is_new then continue when not pgquorum.renew_sequence(changed.state, event, places); end if;
    select s.*, pgquorum.type_max(s) into one from pg_sequence s where s.seqrelid = (changed.state).seqrelid;
    execute format('select last_value::numeric + case when is_called then $1 else 0 end from %s',
      one.seqrelid::regclass) into first using one.seqincrement;
    if event ->> 'tag' = 'CREATE SEQUENCE' and one.seqincrement > 0 and not one.seqcycle then
      insert into pgquorum.new_sequence values (one.seqrelid) on conflict do nothing;
    end if;
    range := greatest(0, div(first, 100000000));
    if one.seqincrement between 2 and 500000 and not one.seqcycle and one.seqmax = one.type_max
      and first < pgquorum.range_end(range) and pgquorum.range_end(range + places - 1) <= one.seqmax
    then
      -- A migration may set its new sequence to any number. So the range ends only when that is known.
      made := made || jsonb_build_object('name', one.seqrelid::regclass, 'range', range::text,
        'increment', one.seqincrement::text, 'last_range',
        case event ->> 'tag' when 'CREATE SEQUENCE' then one.seqmax / 100000000 - 1 else range end::text);
      continue;
    end if;
    perform pgquorum.refuse_schema_change(
      format('the type of %s is too small for a new range on each node', one.seqrelid::regclass),
      'First run: ALTER SEQUENCE ... AS bigint')
      where not changed.is_new and one.seqincrement between 2 and 500000 and one.seqmax = one.type_max;
    if one.seqincrement > 0 then
      -- The next number of place 0, as in ddl/tables/sequence-steps.ts.
      first := first + one.seqincrement * mod(places - mod(floor((first - 1) / one.seqincrement), places), places);
    end if;
    if one.seqcycle or first + one.seqincrement::numeric * places not between one.seqmin and one.seqmax then
      perform pgquorum.refuse_schema_change(format('%s has too few numbers left for all nodes', one.seqrelid::regclass),
        'Give it a larger type first.') where not changed.is_new;
      raise warning 'several nodes can draw the same numbers from sequence %, because it cycles or is short',
        one.seqrelid::regclass;
    else
      made := made || jsonb_build_object('name', one.seqrelid::regclass, 'first', first::text,
        'increment', one.seqincrement::text);
    end if;
  end loop;
  return case when made <> '[]' then jsonb_build_object('all', made, 'places', places, 'members', members,
    'removed', (select count(*) from pgquorum.topology_node n where n.state = 'removed' and n.role <> 'witness'),
    'newest', (select max(n.member) from pgquorum.topology_node n)) end;
end
$_$;

--
-- Name: FUNCTION new_sequences(event jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.new_sequences(event jsonb) IS 'The value of pgquorum.schema_change.sequences for a statement.';

--
-- Name: next_schema_change(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.next_schema_change(tag text) RETURNS pgquorum.schema_change
    LANGUAGE sql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select jsonb_populate_record(null::pgquorum.schema_change, jsonb_build_object('tag', next_schema_change.tag,
    'number', coalesce(max(c.number), 0) + 1, 'node', (select n.name from pgquorum.node n), 'made_at', clock_timestamp()
  ) || '{"query": "", "nested": false, "ordinal": 0, "settings": {}, "collections": [], "fingerprint": {}}')
  from pgquorum.schema_change c
$$;

--
-- Name: FUNCTION next_schema_change(tag text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.next_schema_change(tag text) IS 'An empty schema change. The caller has the collections lock.';

--
-- Name: note_outdated_views(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.note_outdated_views() RETURNS void
    LANGUAGE sql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET jit TO 'off'
    AS $$
  delete from pgquorum.outdated_view;
  insert into pgquorum.outdated_view (relation, version)
    select r.oid, r.xmin from pg_class r join pg_namespace n on n.oid = r.relnamespace
    where r.relkind = 'm' and n.nspname::text in (select s.name from pgquorum.whole_schema s) on conflict do nothing
$$;

--
-- Name: FUNCTION note_outdated_views(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.note_outdated_views() IS 'Runs when this node opens as the writer after another node.';

--
-- Name: now_hlc(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.now_hlc() RETURNS bigint
    LANGUAGE sql PARALLEL SAFE
    RETURN ((date_part('epoch'::text, clock_timestamp()) * ((1000 * 65536))::double precision))::bigint;

--
-- Name: FUNCTION now_hlc(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.now_hlc() IS 'The time of the server as an hlc: the milliseconds since 1970, followed by 16 bits for their fraction.';

--
-- Name: node; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.node (
    only_row boolean DEFAULT true NOT NULL,
    cluster text NOT NULL COLLATE pg_catalog."C",
    name text NOT NULL COLLATE pg_catalog."C",
    zone text NOT NULL COLLATE pg_catalog."C",
    log text NOT NULL COLLATE pg_catalog."C",
    number smallint NOT NULL,
    spare smallint,
    former smallint,
    former_spare smallint,
    continues boolean DEFAULT false NOT NULL,
    system_identifier text NOT NULL COLLATE pg_catalog."C",
    timeline text NOT NULL COLLATE pg_catalog."C",
    started timestamp with time zone,
    identity_problem text COLLATE pg_catalog."C",
    pg_upgrade jsonb,
    joining_since timestamp with time zone,
    learners jsonb DEFAULT '{}'::jsonb NOT NULL,
    floors jsonb DEFAULT '{}'::jsonb NOT NULL,
    members_index bigint DEFAULT 0 NOT NULL,
    edges_index bigint DEFAULT '-1'::integer NOT NULL,
    initialized_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT node_log CHECK ((log = ANY (ARRAY['wal'::text, 'kafka'::text]))),
    CONSTRAINT node_number CHECK (((number > 0) AND ((spare IS NULL) OR ((spare > 0) AND (number <> spare))))),
    CONSTRAINT node_only_row CHECK (only_row)
);

--
-- Name: TABLE node; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.node IS 'This node, in one row.';

--
-- Name: COLUMN node.log; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.node.log IS 'The change log that new edges into this node read.';

--
-- Name: COLUMN node.number; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.node.number IS 'The origin of the writes that are made here.';

--
-- Name: COLUMN node.spare; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.node.spare IS 'The number that the node takes next, when it finds that it was restored, cloned or promoted. Null until it has one.';

--
-- Name: COLUMN node.former; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.node.former IS 'The number that the node had before. Set while the writes that it made under that number are checked.';

--
-- Name: COLUMN node.former_spare; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.node.former_spare IS 'The spare number that went with former. A promoted server has made its unconfirmed writes under it.';

--
-- Name: COLUMN node.continues; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.node.continues IS 'Set together with former if the node was promoted and has lost nothing. It then needs no resync.';

--
-- Name: COLUMN node.started; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.node.started IS 'The last confirmed start of the server. A replicator confirms a start when it has checked that this is the database that the other nodes remember.';

--
-- Name: COLUMN node.identity_problem; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.node.identity_problem IS 'Why a replicator cannot tell whether this is the database that the other nodes remember.';

--
-- Name: COLUMN node.pg_upgrade; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.node.pg_upgrade IS 'Set while the node is prepared for pg_upgrade. It refuses writes. Has what is needed to create its slots again.';

--
-- Name: COLUMN node.joining_since; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.node.joining_since IS 'Set while the node copies the rows of the other nodes: it has no vector indexes yet, and gateways do not ask it.';

--
-- Name: COLUMN node.learners; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.node.learners IS 'The name of each learner to the time when this node learned of its role. It changes together with pgquorum.member.';

--
-- Name: COLUMN node.floors; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.node.floors IS 'Collection name to the highest purge horizon of its shards, an hlc. New writes get a later time.';

--
-- Name: COLUMN node.members_index; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.node.members_index IS 'The last decision about nodes that is applied to pgquorum.member.';

--
-- Name: COLUMN node.edges_index; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.node.edges_index IS 'The last decision about edges that is applied to pgquorum.source.';

--
-- Name: number_cache_value(pgquorum.node, timestamp with time zone); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.number_cache_value(here pgquorum.node, started timestamp with time zone) RETURNS bigint
    LANGUAGE sql IMMUTABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    RETURN CASE WHEN ((here).learners ? (here).name) THEN (1)::bigint ELSE (((((date_part('epoch'::text, started) * (1000000)::double precision))::bigint & '140737488355327'::bigint) << 16) | ((here).number)::bigint) END;

--
-- Name: FUNCTION number_cache_value(here pgquorum.node, started timestamp with time zone); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.number_cache_value(here pgquorum.node, started timestamp with time zone) IS 'What pgquorum.number_cache holds for this node and this start of the server.';

--
-- Name: open_range(regclass); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.open_range(of_sequence regclass) RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  perform from pg_sequence s where s.seqrelid = of_sequence and s.seqmax = pgquorum.range_end(s.seqmax / 100000000);
  if found then execute format('alter sequence %s no minvalue no maxvalue', of_sequence); end if;
  return found;
end
$$;

--
-- Name: FUNCTION open_range(of_sequence regclass); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.open_range(of_sequence regclass) IS 'Removes the limits of this node''s range. False if it has none.';

--
-- Name: partitions_of(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.partitions_of(of_table oid) RETURNS jsonb
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  with recursive tree (oid, fingerprint) as (
    select p.partrelid, p.partrelid::text from pg_partitioned_table p where p.partrelid = of_table
    union all select i.inhrelid, t.fingerprint || ' ' || i.xmin from tree t join pg_inherits i on i.inhparent = t.oid
    where not i.inhdetachpending
  ) select coalesce(jsonb_object_agg(t.oid, t.fingerprint), '{}') from tree t where t.oid <> of_table
$$;

--
-- Name: FUNCTION partitions_of(of_table oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.partitions_of(of_table oid) IS 'The oids of the partitions on all levels, each with a text that changes if it is attached again. Takes no lock.';

--
-- Name: pass_gates(text, integer[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.pass_gates(of_collection text, wanted integer[]) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET jit TO 'off'
    AS $$
declare
  closed integer;
begin
  -- This lock does not wait for an update that closes the gate. The next statement sees such an update.
  perform from pgquorum.transaction_gate g where g.collection = of_collection and g.shard = any (wanted)
    order by g.shard for key share;
  select g.shard into closed from pgquorum.transaction_gate g
    where g.collection = of_collection and g.shard = any (wanted)
      and (g.closed_until > clock_timestamp() or g.sealed_epoch is not null);
  if found then
    raise exception 'the transactions on shard % of % are moving to another node', closed, of_collection
      using errcode = 'PQ060';
  end if;
end
$$;

--
-- Name: FUNCTION pass_gates(of_collection text, wanted integer[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.pass_gates(of_collection text, wanted integer[]) IS 'For a transaction: raises an error if one of these shards is closed to it. Otherwise a move waits for its end.';

--
-- Name: pause_event(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.pause_event() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  reported pgquorum.pause := coalesce(new, old);
begin
  insert into pgquorum.event (type, body) select 'pause', jsonb_build_object(
    'happened', case when tg_op = 'DELETE' then 'ended' else 'paused' end,
    'collection', reported.collection, 'from', reported.origin, 'to', n.number,
    'code', reported.code, 'reason', reported.reason)
  from pgquorum.node n;
  return null;
end
$$;

--
-- Name: FUNCTION pause_event(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.pause_event() IS 'Emits an event when a collection is paused or resumed, or when the reason changes.';

--
-- Name: pause_since(timestamp with time zone); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.pause_since(began timestamp with time zone) RETURNS void
    LANGUAGE plpgsql
    AS $$
begin
  perform pg_sleep(least(0.0005 + date_part('epoch', clock_timestamp() - began) / 6, 0.008));
end
$$;

--
-- Name: FUNCTION pause_since(began timestamp with time zone); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.pause_since(began timestamp with time zone) IS 'Sleeps between two checks of a wait that began at this time.';

--
-- Name: place_local_triggers(oid[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.place_local_triggers(among oid[] DEFAULT NULL::oid[]) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET plan_cache_mode TO 'force_custom_plan'
    SET jit TO 'off'
    AS $_$
declare
  one record;
begin
  if to_regnamespace('pgquorum_ddl') is null then return; end if;
  for one in
    select coalesce(w.relation, g.tgrelid)::regclass as relation, w.relation is not null as is_wanted
    from (select t.relation from pgquorum.local_table t
      where (among is null or t.relation = any (among)) and t.kind <> 'm' and t.is_owned and not t.is_declared
        and t.schema in (select s.name from pgquorum_ddl.replicated_schema s)
        -- On a joining node, all tables are local at first.
        and not exists (select from pgquorum.node n where n.joining_since is not null)) w
    full join (select g.tgrelid from pg_trigger g where (among is null or g.tgrelid = any (among))
      and g.tgname = 'pgquorum_local' and g.tgfoid = 'pgquorum.warn_local'::regproc) g on g.tgrelid = w.relation
    -- The server has room for only so many locks.
    where g.tgrelid is null or w.relation is null order by 1 limit 500
  loop
    begin
      execute format(case when one.is_wanted then
        'lock table only %1$s in share row exclusive mode nowait;
        create or replace trigger pgquorum_local before insert or update or delete or truncate on %1$s
          for each statement execute function pgquorum.warn_local()'
      else 'lock table only %1$s nowait; drop trigger if exists pgquorum_local on %1$s' end, one.relation);
    exception when lock_not_available or undefined_table or syntax_error or insufficient_privilege then
      null; -- the table is busy, or was dropped and has only a number now, or its owner has revoked its own privileges
    end;
  end loop;
end
$_$;

--
-- Name: FUNCTION place_local_triggers(among oid[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.place_local_triggers(among oid[]) IS 'Puts warn_local on the local tables of replicated schemas that are not declared local, and on no other table.';

--
-- Name: place_moved_triggers(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.place_moved_triggers() RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  perform pgquorum.place_partition_triggers(c.relation) from pgquorum.repartitioned_by_migration() c;
  return found;
end
$$;

--
-- Name: FUNCTION place_moved_triggers(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.place_moved_triggers() IS 'Reconciles our triggers with the partitions. False if no partition has moved.';

--
-- Name: place_partition_triggers(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.place_partition_triggers(of_table oid) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  partitions oid[] := (pgquorum.tree_of(of_table))[2:];
  one record;
begin
  for one in select g.tgname, g.tgrelid::regclass as relation from pg_trigger g join pg_proc p on p.oid = g.tgfoid
    where g.tgnargs > 0 and g.tgtype & 1 = 0 and p.pronamespace = 'pgquorum'::regnamespace
      and (g.tgrelid = any (partitions)) <> (g.tgfoid in (select o.tgfoid from pg_trigger o where o.tgrelid = of_table))
  loop
    execute format('drop trigger %I on %s', one.tgname, one.relation);
  end loop;
  for one in select g.*, part::regclass from unnest(partitions) part, pg_trigger g join pg_proc p on p.oid = g.tgfoid
    where g.tgrelid = of_table and p.pronamespace = 'pgquorum'::regnamespace and g.tgname <> 'pgquorum_wait'
      and not exists (select from pg_trigger o where o.tgrelid = part and o.tgname = g.tgname)
      and pgquorum.why_unfit_partition(part) is null order by part
  loop
    execute format('create trigger %I %s %s on %s %s for each statement execute function %s(partition)', one.tgname,
      case one.tgtype & 2 when 0 then 'after' else 'before' end,
      (select string_agg(e.name, ' or ') from (values (4, 'insert'), (8, 'delete'), (16, 'update'), (32, 'truncate'))
        e (bit, name) where one.tgtype & e.bit <> 0), one.part,
      'referencing ' || nullif(concat('old table ' || quote_ident(one.tgoldtable),
        ' new table ' || quote_ident(one.tgnewtable)), ''), one.tgfoid::regproc);
    if one.tgenabled = 'A' then
      execute format('alter table %s enable always trigger %I', one.part, one.tgname);
    end if;
  end loop;
end
$$;

--
-- Name: FUNCTION place_partition_triggers(of_table oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.place_partition_triggers(of_table oid) IS 'Creates the triggers of a collection''s table on its partitions, and drops them from former partitions.';

--
-- Name: place_wait_triggers(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.place_wait_triggers() RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
declare
  one record;
begin
  for one in
    select coalesce(w.oid, g.tgrelid)::regclass as relation, w.oid is not null as is_wanted
    from (select distinct r.oid from pgquorum.collection c cross join unnest(pgquorum.tree_of(c.relation)) t (oid)
      join pg_class r on r.oid = t.oid and (r.oid = c.relation or pg_has_role(r.relowner, 'usage'))
      where c.table_schema in (select s.name from pgquorum_ddl.replicated_schema s)) w
    full join (select g.tgrelid from pg_trigger g where g.tgname = 'pgquorum_wait' and g.tgparentid = 0
      and g.tgfoid = 'pgquorum.wait_while_closed'::regproc) g on g.tgrelid = w.oid
    -- A table that has lost its key stays closed, because its rows may still be replaced.
    where g.tgrelid is null or w.oid is null and coalesce(pg_sequence_last_value('pgquorum.closed'), 0) = 0 order by 1
  loop
    -- Another session may do the same while this one waits for the table.
    execute format(case when one.is_wanted then
      'create or replace trigger pgquorum_wait before insert or update or delete or truncate on %1$s
        for each statement execute function pgquorum.wait_while_closed();
      alter table %1$s enable always trigger pgquorum_wait'
    else 'drop trigger if exists pgquorum_wait on %s' end, one.relation);
  end loop;
end
$_$;

--
-- Name: FUNCTION place_wait_triggers(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.place_wait_triggers() IS 'Puts wait_while_closed on the collections of replicated schemas, and on no other table.';

--
-- Name: plan_search(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.plan_search(collection text) RETURNS pgquorum.search_plan
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
declare
  c pgquorum.collection;
  vectors jsonb;
  plan pgquorum.search_plan;
begin
  select * into c from pgquorum.collection l where l.name = plan_search.collection;
  if not found then
    raise exception 'there is no collection %', left(plan_search.collection, 80) using errcode = 'PQ001';
  end if;
  if c.definition ? 'replicationFactor' then
    perform pgquorum.refuse_part(c.name, 'a search');
  end if;
  vectors := pgquorum.indexed_vectors(c.definition);
  if vectors -> 'dimension' = '0' then
    raise exception 'collection % has no vector column of a fixed dimension', c.name using errcode = '0A000';
  end if;
  plan.relation := c.relation;
  select format('%s.%I', r.relnamespace::regnamespace, r.relname) into plan.rows from pg_class r
    where r.oid = c.relation;
  if not found then
    raise exception 'the table of collection % was dropped', c.name using errcode = '42P01';
  end if;
  plan.vector := format('t.%I', vectors ->> 'column');
  plan.type := format(case vectors ->> 'vectorType' when 'bit' then 'pg_catalog.%I' else 'public.%I' end,
    vectors ->> 'vectorType');
  plan.dimension := vectors ->> 'dimension';
  plan.metric := vectors ->> 'metric';
  plan.operator := '{"cosine": "<=>", "l2": "<->", "inner-product": "<#>", "l1": "<+>", "hamming": "<~>",
    "jaccard": "<%>"}'::jsonb ->> plan.metric;
  select string_agg(format('t.%I', n.name), ', ' order by n.place),
      format('pgquorum.key_text(%s)', string_agg(format('pgquorum.key_part_text(%s)', format(
        case when t.typname = 'numeric' then 'pg_catalog.trim_scale(t.%I)'
          when t.typname in ('float4', 'float8') then 't.%I + 0::real' else 't.%I' end, n.name)),
        ', ' order by n.place)),
      string_agg(format('t.%I operator(pg_catalog.=) (%s)::%s.%I', n.name, case cardinality(c.key_columns)
          when 1 then 'e.key' else format('e.key::pg_catalog.jsonb operator(pg_catalog.->>) %s', n.place - 1) end,
        t.typnamespace::regnamespace, t.typname), ' and ')
    into plan.keys, plan.id, plan.has_key from unnest(c.key_columns) with ordinality n(name, place)
    join pg_attribute a on a.attrelid = c.relation and a.attname = n.name::name
    join pg_type t on t.oid = pgquorum.key_type(pgquorum.base_type(a.atttypid));
  -- An old snapshot may name an edition that was retired since. That lacks the caller's own rows, or is dropped.
  select s.number, s.entries into plan.edition, plan.entries from pgquorum.serving_edition(c.name) s
    where strpos(pg_get_functiondef(to_regproc(format('pgquorum.%I', 'bump_insert_' || c.name))),
      format('index_log_%s ', s.number)) > 0;
  if found then return plan; end if;
  select format(f.expression, '%1$s', plan.dimension) || ' operator(public.' || replace(f.operator, '%', '%%')
      || ') ' || format(f.expression, '%2$s', plan.dimension), f.candidates
    into plan.indexed, plan.candidates_per_row
    from pg_index i join pg_opclass o on o.oid = i.indclass[0]
    join pg_amop m on m.amopfamily = o.opcfamily and m.amoppurpose = 'o' join pg_operator p on p.oid = m.amopopr
    join (values (null, '%s', plan.operator, 1), ('halfvec', '%s::public.halfvec(%s)', plan.operator, 2),
      ('bit', 'public.binary_quantize(%s)::bit(%s)', '<~>', 20)) f(type, expression, operator, candidates)
      on p.oprname = f.operator and coalesce(o.opcname ^@ f.type, true) and (f.type is null) = (i.indexprs is null)
    where i.indrelid = c.relation and i.indisvalid and i.indpred is null and exists (
      select from pg_depend d join pg_attribute a on a.attrelid = d.refobjid and a.attnum = d.refobjsubid
      where d.classid = 'pg_class'::regclass and d.objid = i.indexrelid and a.attname = vectors ->> 'column')
    order by f.candidates limit 1;
  return plan;
end
$_$;

--
-- Name: FUNCTION plan_search(collection text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.plan_search(collection text) IS 'How to search a collection. It tells nothing of the rows.';

--
-- Name: planned_columns_fingerprint(regclass); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.planned_columns_fingerprint(of_table regclass) RETURNS text
    LANGUAGE plpgsql IMMUTABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  return pgquorum.columns_fingerprint(of_table);
end
$$;

--
-- Name: FUNCTION planned_columns_fingerprint(of_table regclass); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.planned_columns_fingerprint(of_table regclass) IS 'Like columns_fingerprint, but free once a statement is planned. Postgres plans again when the table is altered.';

--
-- Name: planned_ties(regclass); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.planned_ties(of_table regclass) RETURNS jsonb
    LANGUAGE plpgsql IMMUTABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  return (select coalesce(jsonb_agg(distinct t.columns), '[]') from pgquorum.ties_of(of_table) t
    where cardinality(t.columns) > 1);
end
$$;

--
-- Name: FUNCTION planned_ties(of_table regclass); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.planned_ties(of_table regclass) IS 'The columns that must change as one. Free once a statement is planned, like planned_columns_fingerprint.';

--
-- Name: port_demand(boolean); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.port_demand(with_shards boolean) RETURNS text
    LANGUAGE plpgsql STABLE
    AS $_$
declare
  copies text := coalesce(nullif(current_setting('pgquorum.copies', true), ''), '1');
  zones text := coalesce(nullif(current_setting('pgquorum.zones', true), ''), '1');
begin
  if copies = '1' and zones = '1' then return ''; end if;
  if copies !~ '^[1-9][0-9]?$' or zones !~ '^[1-9][0-9]?$' then
    raise exception 'pgquorum.copies and pgquorum.zones must be whole numbers from 1 to 64'
      using errcode = 'invalid_parameter_value';
  end if;
  perform pgquorum.check_demand(copies::integer, zones::integer, with_shards);
  return format(' %s %s', copies, zones);
end
$_$;

--
-- Name: FUNCTION port_demand(with_shards boolean); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.port_demand(with_shards boolean) IS 'Checks the copies and zones of a session of the SQL port. Returns them for pgquorum.report_write, or an empty text. Call it with a safe search_path.';

--
-- Name: port_lock_key(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.port_lock_key() RETURNS bigint
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN hashtextextended('pgquorum sql port'::text, (0)::bigint);

--
-- Name: FUNCTION port_lock_key(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.port_lock_key() IS 'The key of the advisory lock that the writing transactions of the SQL port share. A hand-over sets pgquorum.writer_open to 0, and then takes this lock exclusively. After that, none of these transactions is left.';

--
-- Name: possible_counters(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.possible_counters(of_table oid) RETURNS jsonb
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
  select coalesce(
    jsonb_agg(jsonb_build_object('name', a.attname, 'isNullable', not a.attnotnull) order by a.attnum), '[]')
  from pg_attribute a where a.attrelid = of_table and a.attnum > 0 and not a.attisdropped
    and a.attname !~* '^.?id$|_id$|version' and a.attname !~ '[a-z]Id$'
    and coalesce(pgquorum.why_no_counter(of_table, a.attname) like 'it can be null%', true)
$_$;

--
-- Name: FUNCTION possible_counters(of_table oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.possible_counters(of_table oid) IS 'The columns that could be counters, at least after "set not null". It leaves out those that are named like ids.';

--
-- Name: progress_of(bigint, bigint, text[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.progress_of(of_origin bigint, edges_index bigint, of_collections text[] DEFAULT NULL::text[], OUT reached bigint, OUT applied bigint, OUT why_unapplied text, OUT has_missed boolean, OUT stored bigint, OUT why_unstored text, OUT confirmed_at_most bigint) RETURNS record
    LANGUAGE plpgsql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  missed text;
  lacking bigint;
begin
  reached := pgquorum.applied_position(of_origin, edges_index);
  applied := reached;
  stored := reached;
  has_missed := false;
  if not (exists (select from pgquorum.dead_letter d where d.origin = of_origin)
    or exists (select from pgquorum.pause u where u.origin = of_origin and u.missed)
    or exists (select from pgquorum.parked k where k.origin = of_origin))
  then
    return;
  end if;
  missed := (select format('has missed changes of collection %s', u.collection) from pgquorum.pause u
    where u.origin = of_origin and u.missed and (of_collections is null or u.collection = any (of_collections))
    limit 1);
  has_missed := missed is not null;
  why_unapplied := coalesce(
    (select format('has a dead letter in collection %s', d.collection) from pgquorum.dead_letter d
      where d.origin = of_origin and (of_collections is null or d.collection = any (of_collections)) limit 1),
    missed,
    (select format('has parked changes of collection %s', k.collection) from pgquorum.parked k
      where k.origin = of_origin and (of_collections is null or k.collection = any (of_collections)) limit 1)
  );
  if why_unapplied is not null then applied := null; end if;
  select o.position, o.problem into lacking, why_unstored from (
    select 0 as position, missed as problem where has_missed
    union all
    (select coalesce(k.position, 0), format('lacks values of a parked change in collection %s', k.collection)
      from pgquorum.parked k where k.origin = of_origin and k.lacks_row order by k.position nulls first limit 1)
    union all
    (select coalesce(d.position, 0), format('lacks values of a dead letter in collection %s', d.collection)
      from pgquorum.dead_letter d where d.origin = of_origin and d.lacks_row order by d.position nulls first limit 1)
  ) o order by o.position limit 1;
  if lacking is null then return; end if;
  if reached is not null then stored := least(reached, lacking - 1); end if;
  -- Kafka may deliver a change again. The node may then have confirmed commits beyond it.
  confirmed_at_most := (select min(greatest(k.position - 1, k.reached)) from pgquorum.parked k
    where k.origin = of_origin and k.lacks_row and k.position is not null);
end
$$;

--
-- Name: FUNCTION progress_of(of_origin bigint, edges_index bigint, of_collections text[], OUT reached bigint, OUT applied bigint, OUT why_unapplied text, OUT has_missed boolean, OUT stored bigint, OUT why_unstored text, OUT confirmed_at_most bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.progress_of(of_origin bigint, edges_index bigint, of_collections text[], OUT reached bigint, OUT applied bigint, OUT why_unapplied text, OUT has_missed boolean, OUT stored bigint, OUT why_unstored text, OUT confirmed_at_most bigint) IS 'How far this node has the log of the origin. reached: it has read the log up to here. applied: the same, but null while a change of these collections is set aside or missed. stored: it has all values up to here, applied or not. confirmed_at_most: if a parked change lacks values, the node has confirmed no commit beyond this.';

--
-- Name: queue_index_build(pgquorum.schema_change); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.queue_index_build(change pgquorum.schema_change) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  made pg_index;
begin
  select i.* into made from pg_index i join pg_class r on r.oid = i.indexrelid and r.relkind = 'i'
    where r.oid = to_regclass(format('%I.%I', change.index ->> 'schema', change.index ->> 'name')) and not i.indisvalid;
  if not found then return; end if;
  -- Libraries create a table and its indexes, and use them at once. If nobody has to wait, the index is valid then.
  if pg_relation_size(made.indrelid) = 0 then
    begin
      execute format('lock table %s nowait', made.indrelid::regclass);
      perform pgquorum.run_as_migration_role(change, format('reindex index %s', made.indexrelid::regclass));
      return;
    exception when lock_not_available or wrong_object_type then
      null; -- it is in use, or is a materialized view
    end;
  end if;
  insert into pgquorum.index_build values (made.indexrelid, made.indrelid, change.settings ->> 'search_path')
    on conflict do nothing;
end
$$;

--
-- Name: FUNCTION queue_index_build(change pgquorum.schema_change); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.queue_index_build(change pgquorum.schema_change) IS 'If the index of a schema change is invalid here, leaves it to the replicator to build it.';

--
-- Name: raise_fence(bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.raise_fence(epoch bigint) RETURNS text
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  if epoch > pgquorum.read_fence() then
    -- Two holders may do this at once, and the fence must not go down.
    lock table pgquorum.writer_note in share row exclusive mode;
    perform setval('pgquorum.writer_fence', greatest(epoch, pgquorum.read_fence()));
  end if;
  return (
    select case when count(l.pid) > 0 then 'busy' when count(*) > 0 then 'prepared' else 'clear' end
    from pg_locks l join pg_database d on d.oid = l.database and d.datname = current_database()
    where l.relation = 'pgquorum.writer_fence'::regclass and l.mode = 'RowExclusiveLock'
      and l.pid is distinct from pg_backend_pid()
  );
end
$$;

--
-- Name: FUNCTION raise_fence(epoch bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.raise_fence(epoch bigint) IS 'For the holder of the writer lease. Says whether transactions that have passed the fence before can still commit: running ones (busy), only prepared ones (prepared), or none (clear).';

--
-- Name: range_end(numeric); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.range_end(of_range numeric) RETURNS numeric
    LANGUAGE sql IMMUTABLE
    RETURN (((of_range + (1)::numeric) * (100000000)::numeric) - (1000003)::numeric);

--
-- Name: FUNCTION range_end(of_range numeric); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.range_end(of_range numeric) IS 'The maximum of a sequence that draws from this range.';

--
-- Name: range_of(pg_sequence); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.range_of(s pg_sequence) RETURNS numeric
    LANGUAGE sql IMMUTABLE
    RETURN CASE WHEN (((s).seqincrement > 1) AND (((s).seqmax)::numeric = pgquorum.range_end((((s).seqmax / 100000000))::numeric))) THEN GREATEST((0)::bigint, ((s).seqstart / 100000000)) ELSE NULL::bigint END;

--
-- Name: FUNCTION range_of(s pg_sequence); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.range_of(s pg_sequence) IS 'The range from which this node draws. Null if the sequence uses steps instead of ranges.';

--
-- Name: rank_rows(pgquorum.search_plan, text, integer, text, text[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.rank_rows(plan pgquorum.search_plan, target text, k integer, rows text, keys text[], OUT ids text[], OUT distances double precision[]) RETURNS record
    LANGUAGE plpgsql STABLE
    AS $_$
begin
  -- The sum keeps an index of pgvector out, which might return fewer rows.
  execute format('select coalesce(array_agg(%s), ''{}''), array_agg(t.__distance) from (
      select %s, (%s operator(public.%s) %s) + 0 as __distance from (%s) t order by __distance, %2$s limit %7$s) t
    where t.__distance <> ''NaN''', plan.id, plan.keys, plan.vector, plan.operator, target, rows, k)
    into ids, distances using keys;
end
$_$;

--
-- Name: FUNCTION rank_rows(plan pgquorum.search_plan, target text, k integer, rows text, keys text[], OUT ids text[], OUT distances double precision[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.rank_rows(plan pgquorum.search_plan, target text, k integer, rows text, keys text[], OUT ids text[], OUT distances double precision[]) IS 'The k nearest of the rows that a query returns. The query gets the keys as $1.';

--
-- Name: received(jsonb, numeric, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.received(previous jsonb, sent_ms numeric, clock_errors jsonb) RETURNS jsonb
    LANGUAGE plpgsql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET jit TO 'off'
    AS $$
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

--
-- Name: FUNCTION received(previous jsonb, sent_ms numeric, clock_errors jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.received(previous jsonb, sent_ms numeric, clock_errors jsonb) IS 'For each origin: up to which time this node has all its writes, and what it has not applied. For each backup with an archive: the collections that it lacks.';

--
-- Name: reconcile_dump_rights(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.reconcile_dump_rights() RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  is_wanted boolean;
  relations text;
begin
  -- An owner that is a superuser, or has the rights of pgquorum's role, needs no grant.
  select not pg_has_role(d.datdba, current_user, 'usage') into is_wanted
    from pg_database d where d.datname = current_database();
  if is_wanted then is_wanted := not exists (select from pgquorum.dump_obstacle); end if;
  select string_agg(r.oid::regclass::text, ', ' order by r.oid) into relations
    from pg_depend d join pg_class r on r.oid = d.objid
    where d.refclassid = 'pg_namespace'::regclass and d.refobjid = 'pgquorum'::regnamespace
    and d.classid = 'pg_class'::regclass and r.relkind in ('r', 'S') and pg_has_role(r.relowner, 'usage')
    and is_wanted <> exists (select from aclexplode(r.relacl) a where a.grantee = 'pg_database_owner'::regrole);
  if relations is null then return; end if;
  execute format(
    case when is_wanted then 'grant select on %s to %s' else 'revoke select on %s from %s' end,
    relations, 'pg_database_owner'
  );
end
$$;

--
-- Name: FUNCTION reconcile_dump_rights(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.reconcile_dump_rights() IS 'Lets the owner of the database read the tables of this schema, unless pgquorum.dump_obstacle has a row. The caller holds the lock of the collections.';

--
-- Name: record_commit(uuid, uuid, text, text, boolean); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.record_commit(id uuid, of_request uuid, hash text, answer text, has_two_phases boolean) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET jit TO 'off'
    AS $$
begin
  perform pgquorum.lock_request(of_request);
  if exists (select from pgquorum.request_record r
    where r.request = of_request and (r.kind = 'commit' or r.kind = 'abort' and r.name = id::text))
  then
    raise exception 'another transaction has taken the idempotency key' using errcode = 'PQ060';
  end if;
  -- A prepared row would block the edge that brings a record with the same name.
  insert into pgquorum.request_record (request, kind, name, body_hash, content)
    select of_request, 'commit', id || case when has_two_phases then ' ' || n.name else '' end, hash, answer
    from pgquorum.node n;
end
$$;

--
-- Name: FUNCTION record_commit(id uuid, of_request uuid, hash text, answer text, has_two_phases boolean); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.record_commit(id uuid, of_request uuid, hash text, answer text, has_two_phases boolean) IS 'Writes the record of a transaction with an idempotency key. Raises an error if the key is taken on this node.';

--
-- Name: record_schema_change(jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.record_schema_change(event jsonb) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET quote_all_identifiers TO 'off'
    AS $$
declare
  change pgquorum.schema_change;
  one record;
  changed oid[] := '{}';
  moved pgquorum.collection[];
  here pgquorum.collection;
  made jsonb := pgquorum.made_schemas(event);
  entries jsonb;
  is_replaced boolean;
begin
  perform pg_advisory_xact_lock(hashtextextended('pgquorum collections', 0));
  -- The foreign keys of our own tables must act. The setting ends with the refresh in which this runs.
  set local session_replication_role = origin;
  if event ->> 'tag' in ('CREATE TABLE AS', 'SELECT INTO') then event := pgquorum.as_create_table(event); end if;
  perform pgquorum.check_statement(event, made);
  perform pgquorum.check_dependents(event);
  if event ->> 'tag' = 'CREATE SCHEMA' then perform pgquorum.follow_schemas(made); end if;
  moved := array(select c from pgquorum.repartitioned_by_migration() c);
  delete from pgquorum.just_made m where m.transaction <> pg_current_xact_id();
  change := pgquorum.next_schema_change(event ->> 'tag');
  select coalesce(nullif(substr(event ->> 'context', length('SQL statement "') + 1), ''), event ->> 'query'),
    event ->> 'context' <> '', event ->> 'ordinal', event -> 'settings', pgquorum.new_sequences(event), made
    into change.query, change.nested, change.ordinal, change.settings, change.sequences, change.schemas;
  -- This node has checked the body of a function. It may name a temporary table, which the other nodes lack.
  change.settings := change.settings || '{"check_function_bodies": "off"}'
    || coalesce(pgquorum.settings_read_by(pgquorum.evaluated_code(event, change.query)), '{}');
  perform pgquorum.check_constants(change.query);
  change.index := pgquorum.check_indexes(event, change.query);
  select jsonb_build_object(r.oid::regclass::text, false) into change.copies from pg_class r
    where r.relkind = 'm' and r.oid = to_regclass(quote_ident(change.index ->> 'schema') || '.'
      || quote_ident(change.index ->> 'table'));
  foreach here in array moved loop
    change.collections := change.collections || pgquorum.repartition(here, event);
  end loop;
  for one in
    select distinct t.oid, coalesce(r.oid::regclass::text, t.named) as named
    from jsonb_array_elements((event -> 'objects') || pgquorum.with_renamed_key(event)) o,
    lateral (select case
        when o ->> 'type' in ('table', 'table column') then (o ->> 'id')::oid
        when o ->> 'type' = 'index' then (select i.indrelid from pg_index i where i.indexrelid = (o ->> 'id')::oid)
        when o ->> 'type' not in ('trigger', 'table constraint', 'default value') then null
        when o ? 'names' then to_regclass(format('%I.%I', o #>> '{names,0}', o #>> '{names,1}'))::oid
        when o ->> 'type' = 'trigger' then (select g.tgrelid from pg_trigger g where g.oid = (o ->> 'id')::oid)
        else (select k.conrelid from pg_constraint k where k.oid = (o ->> 'id')::oid)
      end, case when o ? 'names' and o ->> 'type' = 'table' then
        format('%I.%I', o #>> '{names,0}', o #>> '{names,1}') end
    ) t (oid, named) left join pg_class r on r.oid = t.oid
    where event ->> 'tag' <> 'COMMENT' and (r.relkind in ('r', 'p') or t.named is not null)
      and coalesce(r.relnamespace::regnamespace::text, quote_ident(o ->> 'schema'))
        in (select quote_ident(s.name) from pgquorum_ddl.replicated_schema s)
    order by 2
  loop
    perform pgquorum.restore_triggers(change, one.oid);
    entries := pgquorum.follow_table(one.oid, event);
    change.collections := change.collections || entries;
    is_replaced := entries @> '[{"replacesRows": true}]';
    if event ->> 'tag' in ('ALTER TABLE', 'CREATE INDEX', 'ALTER TYPE')
      and (is_replaced or pgquorum.has_copies(one.oid) and pgquorum.key_of(one.oid) is null)
    then
      change.copies := coalesce(change.copies, '{}') || jsonb_build_object(one.named, is_replaced);
    end if;
    change.fingerprint := change.fingerprint || jsonb_build_object(one.named, pgquorum.table_fingerprint(one.oid));
    changed := changed || one.oid;
  end loop;
  -- A new name also appears in the constraints and defaults of other tables, and the old one is gone. Partitions
  -- change with their table, and foreign keys to it with its partitions.
  if change.query ~* 'rename|partition' or cardinality(moved) > 0
    or exists (select from pg_partitioned_table p where p.partrelid = any (changed))
  then
    select change.fingerprint || coalesce(jsonb_object_agg(l.name, n.value), '{}') into change.fingerprint from (
      select distinct on (f.key) f.key as name, f.value
      from pgquorum.schema_change s, jsonb_each_text(s.fingerprint) f order by f.key, s.number desc
    ) l, pgquorum.table_fingerprint(to_regclass(l.name)) n (value) where l.value is distinct from n.value;
  end if;
  perform pgquorum.send_schema_change(change);
  perform pgquorum.write_appeared(c) from pgquorum.repartitioned_by_migration() c;
  perform pgquorum.send_made_values(c, event) from pgquorum.collection c where c.relation = any (changed)
    and not change.collections @> jsonb_build_array(jsonb_build_object('name', c.name, 'hasRows', true));
end
$$;

--
-- Name: FUNCTION record_schema_change(event jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.record_schema_change(event jsonb) IS 'The event trigger calls this at the end of a statement that has changed a replicated schema. An error undoes it.';

--
-- Name: refuse_changed_key(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.refuse_changed_key(collection text) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  changed pgquorum.changed_table;
begin
  select * into changed from pgquorum.changed_table t
    where t.collection = refuse_changed_key.collection and t.change in ('key', 'key_type');
  if not found then return; end if;
  raise exception 'the key column % of % %', changed.key_column, changed."table",
    case changed.change when 'key' then 'was renamed or dropped' else 'has another kind of type now' end
    using errcode = 'PQ014', hint = format(
      '%s it back, or detach the collection (POST /v1/collections/%s/detach).',
      case changed.change when 'key' then 'Rename' else 'Change' end, collection
    );
end
$$;

--
-- Name: FUNCTION refuse_changed_key(collection text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.refuse_changed_key(collection text) IS 'Raises an error if a key column was renamed, dropped or given another kind of type. Versions are found by the key.';

--
-- Name: refuse_commit(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.refuse_commit(reason text) RETURNS integer
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  portal refcursor := 'pgquorum_commit';
begin
  if not exists (select from pg_cursors c where c.name = portal::text) then
    raise exception 'the transaction must be repeated: %', reason using errcode = 'PQ050';
  end if;
  close portal;
  open portal for select where false;
  if current_setting('pgquorum.refused', true) is distinct from 'on' then
    perform set_config('pgquorum.refused', 'on', true);
    raise notice 'the transaction must be repeated: %', reason using errcode = 'PQ050';
  end if;
  return -1;
end
$$;

--
-- Name: FUNCTION refuse_commit(reason text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.refuse_commit(reason text) IS 'Prevents a commit that was sent together with the statements of its transaction, because a condition does not hold. Returns -1. The client then rolls back.';

--
-- Name: refuse_duplicate(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.refuse_duplicate(constraint_name text) RETURNS integer
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  raise exception 'duplicate key value violates unique constraint "%"', constraint_name using errcode = '23505';
end
$$;

--
-- Name: FUNCTION refuse_duplicate(constraint_name text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.refuse_duplicate(constraint_name text) IS 'Raises the error of a deferrable unique constraint, which Postgres does not check in the role of a replica.';

--
-- Name: refuse_elsewhere(text, integer[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.refuse_elsewhere(of_collection text, wanted integer[]) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  elsewhere integer;
begin
  perform from pgquorum.hold_shards(of_collection, wanted);
  select w.shard into elsewhere from unnest(wanted) w(shard) where not exists (
    select from pgquorum.shard_role r where r.collection = of_collection and r.shard = w.shard and r.role = 'replica'
  ) limit 1;
  if elsewhere is not null then
    raise exception 'this node does not hold shard % of collection %', elsewhere, of_collection
      using errcode = 'PQ021', hint = coalesce((
        select format('Write on one of the replicas (%s), or through the gateway.', array_to_string(m.replicas, ', '))
        from pgquorum.shard_map m where m.collection = of_collection and m.shard = elsewhere
      ), 'Write through the gateway.');
  end if;
end
$$;

--
-- Name: FUNCTION refuse_elsewhere(of_collection text, wanted integer[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.refuse_elsewhere(of_collection text, wanted integer[]) IS 'Called by the triggers of sharded collections. Raises an error if this node does not hold one of these shards.';

--
-- Name: refuse_foreign_triggers(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.refuse_foreign_triggers(of_table oid) RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  found_name name;
  found_owner name;
begin
  select g.tgname, r.rolname into found_name, found_owner
    from pg_trigger g join pg_class c on c.oid = g.tgrelid
    join pg_proc p on p.oid = g.tgfoid join pg_roles r on r.oid = p.proowner
    where g.tgrelid = of_table and not g.tgisinternal and not pg_has_role(p.proowner, c.relowner, 'member') limit 1;
  if found then
    raise exception 'trigger % of table % would run a function of role % with the privileges of pgquorum',
      found_name, of_table::regclass, found_owner using errcode = 'PQ030',
      hint = 'Drop the trigger and revoke the privilege TRIGGER from that role, or make the owner of the table the'
        ' owner of the function.';
  end if;
  return true;
end
$$;

--
-- Name: FUNCTION refuse_foreign_triggers(of_table oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.refuse_foreign_triggers(of_table oid) IS 'Raises an error when a trigger of the table runs a function of a role that may not act as the table''s owner.';

--
-- Name: refuse_hidden(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.refuse_hidden(collection text) RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  raise exception 'row-level security hides rows of collection % from the owner of its table', collection
    using errcode = '42501',
    hint = 'pgquorum would delete the hidden rows on all nodes. Run alter table ... no force row level security, or'
      ' give the owner bypassrls. Except for truncate, a policy that shows the owner all rows is also enough.';
end
$$;

--
-- Name: FUNCTION refuse_hidden(collection text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.refuse_hidden(collection text) IS 'The triggers check as the table''s owner whether a row exists. Row-level security that is forced on the table applies to the owner too.';

--
-- Name: refuse_moving_merge(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.refuse_moving_merge(of_table oid) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET standard_conforming_strings TO 'on'
    AS $$
declare
  sent text;
  assigned name;
begin
  get diagnostics sent = pg_context;
  -- The context has only the name of an SQL function, and EXECUTE only that of its statement.
  if strpos(sent, 'SQL function "') > 0 then
    select concat_ws(';', sent, string_agg(concat(p.prosrc, pg_get_function_sqlbody(p.oid)), ';')) into sent
      from regexp_matches(sent, 'SQL function "([^"]+)"', 'g') m (name) join pg_proc p on p.proname = m.name[1]::name;
  end if;
  sent := lower(concat(sent, ';', current_query()));
  if strpos(sent, 'execute') > 0 then
    select concat_ws(';', sent, lower(string_agg(s.statement, ';'))) into sent from pg_prepared_statements s
      where s.from_sql and strpos(sent, lower(s.name)) > 0;
  end if;
  if strpos(sent, 'merge') = 0 then return; end if;
  select a.attname into assigned
  from regexp_split_to_table(replace(sent, '"', ''), '\mmerge\s+into\s+(only\s+)?') m (statement),
    regexp_split_to_table(m.statement, '\mwhen\s+(not\s+)?matched\M') w (clause),
    regexp_matches(substring(w.clause from '\mthen\s+update\s+set\M([^;]*)'),
      '(?:^|,)\s*(\([^()]*\)|[^=,()]+)\s*=', 'g') s (targets),
    pg_partitioned_table p join pg_attribute a on a.attrelid = p.partrelid and a.attnum = any (p.partattrs)
  where p.partrelid = any (pgquorum.tree_of(of_table))
    and strpos(regexp_replace(' ' || s.targets[1] || ' ', '\W+', ' ', 'g'),
      regexp_replace(' ' || lower(a.attname::text collate "default") || ' ', '\W+', ' ', 'g')) > 0
    and exists (select from pg_class r where (r.oid = of_table or r.relkind = 'v')
      and starts_with(regexp_replace(m.statement, '^[^\s.]+[.]', ''), lower(r.relname::text collate "default")));
  if found then
    raise exception 'MERGE cannot assign the partition column % of the replicated table %', assigned, of_table::regclass
      using errcode = '0A000', detail = 'Postgres hides the rows that MERGE moves to another partition from triggers.',
      hint = 'Leave this column out of UPDATE SET, or change it with an UPDATE statement.';
  end if;
end
$$;

--
-- Name: FUNCTION refuse_moving_merge(of_table oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.refuse_moving_merge(of_table oid) IS 'The update trigger of a partitioned table calls this. Postgres treats a row that MERGE moves as deleted and inserted, but fires these two triggers only if MERGE has such actions. Only the text tells MERGE from UPDATE.';

--
-- Name: refuse_old_writer(text, integer); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.refuse_old_writer(of_collection text, of_shard integer) RETURNS bigint
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  raise exception 'another node has taken over shard % of collection %', of_shard, of_collection
    using errcode = 'PQ022', detail = 'This node has a row of the new writer, but not yet its lease.',
      hint = 'Write through the gateway, and check the replicator of this node.';
end
$$;

--
-- Name: FUNCTION refuse_old_writer(of_collection text, of_shard integer); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.refuse_old_writer(of_collection text, of_shard integer) IS 'Raises the error for a write over a row of a later writer. Such a write would win against that writer.';

--
-- Name: refuse_on_learner(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.refuse_on_learner() RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  here pgquorum.node;
begin
  select n.* into here from pgquorum.node n;
  if here.learners ? here.name or pg_sequence_last_value('pgquorum.number_cache') = 1 then
    raise exception 'node % is a learner and only serves reads: write on node %', here.name, (
      select string_agg(distinct m.name, ' or ') from pgquorum.member m
      where not m.retired and m.name <> here.name and not here.learners ? m.name
    ) using errcode = '25006', hint = 'Use the API, or the SQL port without pgquorum.route=nearest.';
  end if;
end
$$;

--
-- Name: FUNCTION refuse_on_learner(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.refuse_on_learner() IS 'Raises an error if this node is a learner.';

--
-- Name: refuse_other_writer(text, integer); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.refuse_other_writer(of_collection text, of_shard integer) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET jit TO 'off'
    AS $$
declare
  writer text;
begin
  select l.holder into writer from pgquorum.lease l, pgquorum.reconciled r, pgquorum.collection c, pgquorum.topology t
    where r.collection = of_collection and c.name = of_collection and l.holder <> t.name
      and l.resource = pgquorum.shard_lease(c.name, r.epoch, c.definition, of_shard);
  if found then
    raise exception 'shard % of collection % is written on node %', of_shard, of_collection, writer
      using errcode = 'PQ022', hint = format('Write on node %s, or through the gateway.', writer);
  end if;
  raise exception 'shard % of collection % is changing its writer', of_shard, of_collection
    using errcode = 'PQ022', hint = 'Try again in a moment, or write through the gateway, which waits.';
end
$$;

--
-- Name: FUNCTION refuse_other_writer(of_collection text, of_shard integer); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.refuse_other_writer(of_collection text, of_shard integer) IS 'Raises the error that names the writer of a shard.';

--
-- Name: refuse_part(text, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.refuse_part(of_collection text, what text) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  held bigint;
  total bigint;
  callers text;
begin
  if current_setting('pgquorum.scope', true) = 'node' or current_setting('application_name') ^@ 'pgquorum ' then
    return;
  end if;
  get diagnostics callers = pg_context;
  if what = 'UPDATE' and current_setting('pgquorum.inserting_' || of_collection, true) = 'on'
    and concat(current_query(), callers) ~* '\mon\s+conflict\M' then
    return; -- an upsert
  end if;
  select count(*) filter (where r.role = 'replica'), count(*) into held, total
    from pgquorum.shard_role r where r.collection = of_collection;
  if held < total then
    raise exception '% would reach only a part of collection %', what, of_collection using errcode = 'PQ023',
      detail = format('This node holds %s of its %s shards.', held, total),
      hint = 'Use the gateway, which reaches all shards. If you mean the rows of this node, run'
        ' "set pgquorum.scope = node" first.';
  end if;
end
$$;

--
-- Name: FUNCTION refuse_part(of_collection text, what text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.refuse_part(of_collection text, what text) IS 'Raises an error if this node holds only some shards of the collection, unless the session has declared that it means only these shards.';

--
-- Name: refuse_port_write(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.refuse_port_write() RETURNS void
    LANGUAGE plpgsql
    AS $$
begin
  raise exception 'this node is no longer the writer' using errcode = 'admin_shutdown',
    hint = 'Connect again, and repeat the transaction.';
end
$$;

--
-- Name: FUNCTION refuse_port_write(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.refuse_port_write() IS 'Raises the error for a session of the port on a former writer.';

--
-- Name: refuse_read_only(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.refuse_read_only(collection text) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  raise exception 'collection % is read-only', collection using errcode = 'PQ015',
    hint = format('To allow writes again, run: pgquorum collections change %s --read-only off', collection);
end
$$;

--
-- Name: FUNCTION refuse_read_only(collection text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.refuse_read_only(collection text) IS 'The definition of the collection has readOnly.';

--
-- Name: refuse_renamed(text, text, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.refuse_renamed(collection text, own text, written text) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  raise exception 'table % has the triggers of collection %, whose table is %', written, collection, own
    using errcode = 'PQ014',
    hint = 'Rename the table back, or detach the collection (POST /v1/collections/' || collection || '/detach).';
end
$$;

--
-- Name: FUNCTION refuse_renamed(collection text, own text, written text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.refuse_renamed(collection text, own text, written text) IS 'The table was renamed since it became a collection. Its versions are found by its name.';

--
-- Name: refuse_schema_change(text, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.refuse_schema_change(what text, way_out text) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  raise exception 'pgquorum cannot replicate this schema change: %', what using errcode = 'PQ065', hint = way_out;
end
$$;

--
-- Name: FUNCTION refuse_schema_change(what text, way_out text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.refuse_schema_change(what text, way_out text) IS 'Raises the error that undoes a schema change.';

--
-- Name: refuse_write(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.refuse_write() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  if current_setting('pgquorum.apply', true) = 'on' and session_user = tg_argv[0] then return null; end if;
  raise exception 'this node no longer belongs to the cluster: %', tg_argv[1]
    using errcode = 'PQ013', hint = 'Write to another node.';
end
$$;

--
-- Name: FUNCTION refuse_write(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.refuse_write() IS 'Refuses writes of users on a node that was removed or declared lost: no other node would get them.';

--
-- Name: register_set(text, text, text, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.register_set(collection text, key text, field text, value jsonb) RETURNS jsonb
    LANGUAGE sql
    SET search_path TO 'pg_catalog', 'pg_temp'
    BEGIN ATOMIC
 SELECT (c.crdt -> register_set.field)
    FROM pgquorum.crdt_change(register_set.collection, register_set.key, jsonb_build_object(register_set.field, jsonb_build_object('set', register_set.value))) c(origin, counter, hlc, repeated, crdt);
END;

--
-- Name: FUNCTION register_set(collection text, key text, field text, value jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.register_set(collection text, key text, field text, value jsonb) IS 'Sets an lww-register of a row. Returns its value.';

--
-- Name: renew_sequence(pg_sequence, jsonb, integer); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.renew_sequence(s pg_sequence, event jsonb, places integer) RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
declare
  -- This may have other statements too. A sequence that is renewed without need only skips numbers.
  sent text := lower(concat(event ->> 'query', ';', event ->> 'context'));
  before jsonb := coalesce(event -> 'sequences' -> s.seqrelid::text, to_jsonb(s));
  changed regclass := s.seqrelid;
  permit pgquorum.quiesce;
  first numeric;
begin
  if sent !~ 'alter[[:space:]][^;]*[[:<:]](restart|increment|start|cycle|minvalue|maxvalue)[[:>:]]' then
    return false;
  end if;
  if s.seqcycle or s.seqincrement < 0 or sent ~ 'alter[[:space:]][^;]*[[:<:]](min|max)value[[:space:]]*[-+0-9]'
    -- Tools that compare schemas try to undo this node's step and start. Renewing would bring both back.
    or s.seqincrement = 1 and (before ->> 'seqincrement')::bigint = places
      and pgquorum.range_of(jsonb_populate_record(s, before)) is null
    or s.seqstart < (before ->> 'seqstart')::bigint and sent !~ '[[:<:]]restart[[:>:]]'
  then
    perform pgquorum.refuse_schema_change(format('all nodes would draw the same numbers from %s', changed),
      format('Each node has its own numbers, here with increment %s, start %s, minimum %s and maximum %s. Leave them as'
        ' they are. If your tool compares schemas, declare these values, or use a serial column.',
        before -> 'seqincrement', before -> 'seqstart', before -> 'seqmin', before -> 'seqmax'));
  elsif exists (select from pgquorum.topology_node n where n.state = 'removed' and n.role <> 'witness')
    or exists (select from pgquorum.topology_part p
      where p.kind = 'nodes' and p.value @> '{"role": "learner", "wasDemoted": true}')
  then
    perform pgquorum.refuse_schema_change(
      format('a node that was removed or demoted may have drawn any numbers from %s', changed),
      'Create another sequence that starts above the numbers in use, or call setval under pgquorum migrate.');
  end if;
  perform pgquorum.require_quiesced(format('it gives each node other numbers of %s', changed));
  select * into permit from pgquorum.quiesce q where q.state = 'quiesced';
  if permit.absent is not null then
    perform pgquorum.refuse_schema_change(
      format('node %s is down, and may have drawn any numbers from %s', permit.absent, changed),
      'Start the node or remove it, and repeat the command.');
  end if;
  execute format('select last_value::numeric + is_called::integer * $1 from %s', changed)
    into first using s.seqincrement;
  -- Writers may draw some more numbers: here before the statement has its lock, and elsewhere before they wait.
  first := greatest(first, s.seqstart, 1000 * greatest(s.seqincrement, (before ->> 'seqincrement')::numeric, places)
    + greatest((permit.highest ->> s.seqrelid::text)::numeric, (before ->> 'last')::numeric));
  perform pgquorum.open_range(changed);
  -- Unless the statement has set it, the increment is the step that pgquorum has given to the sequence.
  if s.seqincrement = (before ->> 'seqincrement')::bigint and s.seqincrement % places = 0
    and pgquorum.range_of(jsonb_populate_record(s, before)) is null
    and sent !~ format('increment([[:space:]]+by)?[[:space:]]+%s[[:>:]]', s.seqincrement)
  then
    s.seqincrement := s.seqincrement / places;
  end if;
  execute format('alter sequence %s increment by %s start with %s restart', changed, s.seqincrement, first);
  raise warning 'sequence % continues at % or above%, so that no two nodes draw the same number', changed, first,
    case s.seqincrement when 1 then format(', in steps of %s', places) else '' end;
  return true;
end
$_$;

--
-- Name: FUNCTION renew_sequence(s pg_sequence, event jsonb, places integer); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.renew_sequence(s pg_sequence, event jsonb, places integer) IS 'If the statement has restarted the sequence or changed its increment, makes it like a new one that starts above the numbers of all nodes, and returns true. Postgres does not list the options, so this reads the text.';

--
-- Name: renumbered_columns(jsonb, smallint, bigint, smallint[], bigint, smallint, bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.renumbered_columns(crdt jsonb, origin smallint, counter bigint, numbers smallint[], unconfirmed_dot bigint, me smallint, drawn bigint) RETURNS jsonb
    LANGUAGE plpgsql IMMUTABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  state jsonb := crdt -> 'columns';
  one record;
  name text;
begin
  if state ->> 'of' is distinct from concat(origin, '.', counter) then return crdt; end if;
  for name in
    select c.key from jsonb_each(state -> 'cells') c
    where split_part(c.key, ' ', 2)::smallint = any (numbers) and (c.value -> 0)::bigint > unconfirmed_dot
  loop
    state := jsonb_set(state, array['cells', name, '2'], to_jsonb(concat(me, '.', drawn)));
  end loop;
  for one in
    select s.path, p.parts from (
      select array['base'], state ->> 'base'
      union all select array['set', e.key], e.value from jsonb_each_text(state -> 'set') e
      union all select array['rivals', (e.place - 1)::text], e.stamp
      from jsonb_array_elements_text(state -> 'rivals') with ordinality e (stamp, place)
    ) s (path, stamp), string_to_array(s.stamp, '.') p (parts)
    where p.parts[1]::smallint = any (numbers) and p.parts[2]::bigint > unconfirmed_dot
  loop
    state := jsonb_set(state, one.path, to_jsonb(concat_ws('.', me, drawn, one.parts[3])));
  end loop;
  return crdt || jsonb_build_object('columns', state || jsonb_build_object('of', concat(me, '.', drawn)));
end
$$;

--
-- Name: FUNCTION renumbered_columns(crdt jsonb, origin smallint, counter bigint, numbers smallint[], unconfirmed_dot bigint, me smallint, drawn bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.renumbered_columns(crdt jsonb, origin smallint, counter bigint, numbers smallint[], unconfirmed_dot bigint, me smallint, drawn bigint) IS 'Gives the unconfirmed changes of a restored node a dot of its new number. Cells keep their names and sums, because the other nodes may have the same increments from the lost history.';

--
-- Name: repartition(pgquorum.collection, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.repartition(here pgquorum.collection, event jsonb) RETURNS jsonb
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  now jsonb := pgquorum.partitions_of(here.relation);
  came oid[] := array(select p::oid from jsonb_object_keys(now) p where not here.partitions ? p);
  went oid[] := array(select p::oid from jsonb_object_keys(here.partitions) p where not now ? p);
  other pgquorum.collection;
  entry jsonb;
  entries jsonb := '[]';
  one regclass;
begin
  if exists (select from unnest(went) p where not pgquorum.is_just_made(p, 0)) then
    perform pgquorum.require_quiesced(format('it takes a partition from %s', here.relation));
  end if;
  if exists (select from pg_inherits i join pg_partitioned_table p on p.partrelid = i.inhparent
    where i.inhrelid = any (came) and here.partitions ? p.partdefid::text and not pgquorum.is_just_made(p.partdefid, 0)
  ) then
    perform pgquorum.require_quiesced(format('the default partition of %s may get rows of the new one', here.relation));
  end if;
  perform pgquorum.check_local_rows(i.inhrelid) from pg_inherits i
    where event ->> 'tag' = 'ALTER TABLE' and i.inhrelid = any (came) and i.inhparent <> all (came)
      and not exists (select from pgquorum.collection c where c.relation = i.inhrelid);
  -- The other nodes delete the rows that move before they run the statement, and get them again afterwards.
  if went <> '{}' then perform pgquorum.delete_vanished(here, false); end if;
  for other in select * from pgquorum.collection c where c.relation = any (came) and c.definition ? 'attached' loop
    entry := pgquorum.ended_collection(other, format('it makes %s a partition', other.relation));
    perform pgquorum.delete_vanished(other, true);
    perform pgquorum.follow_collection(entry);
    entries := entries || entry;
  end loop;
  perform pgquorum.refuse_schema_change(u.reason, 'Change the table before it becomes a partition.')
    from pg_class r join pg_namespace n on n.oid = r.relnamespace, coalesce(pgquorum.why_unfit_partition(r.oid),
      case when n.nspname not in (select s.name from pgquorum_ddl.replicated_schema s) then
        format('partition %s is not in a replicated schema', r.oid::regclass) end) u (reason)
    where r.oid = any (came) and u.reason is not null;
  perform pgquorum.place_partition_triggers(here.relation);
  for one in select r.oid from pg_class r where r.oid = any (went) and not r.relispartition
    and not exists (select from pgquorum.collection c where c.relation = r.oid)
  loop
    entry := pgquorum.new_collection(one);
    continue when entry is null;
    perform pgquorum.follow_collection(entry);
    entries := entries || entry;
  end loop;
  return entries;
end
$$;

--
-- Name: FUNCTION repartition(here pgquorum.collection, event jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.repartition(here pgquorum.collection, event jsonb) IS 'Checks the partitions that a statement has added or taken away. A table that is attached stops being a collection, and one that is detached becomes one. Returns their entries.';

--
-- Name: repartitioned(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.repartitioned() RETURNS SETOF pgquorum.collection
    LANGUAGE plpgsql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  return query select c.* from pgquorum.collection c join pg_partitioned_table p on p.partrelid = c.relation
    where c.partitions <> pgquorum.partitions_of(p.partrelid);
end
$$;

--
-- Name: FUNCTION repartitioned(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.repartitioned() IS 'The collections whose versions are not yet reconciled with their partitions.';

--
-- Name: repartitioned_by_migration(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.repartitioned_by_migration() RETURNS SETOF pgquorum.collection
    LANGUAGE plpgsql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  return query select c.* from pgquorum.repartitioned() c
    where c.table_schema in (select s.name from pgquorum_ddl.replicated_schema s) order by c.name;
end
$$;

--
-- Name: FUNCTION repartitioned_by_migration(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.repartitioned_by_migration() IS 'The collections of replicated schemas whose partitions have changed.';

--
-- Name: replicas_have(bigint, text, integer, integer, timestamp with time zone); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.replicas_have(of_ticket bigint, of_level text, of_copies integer, of_zones integer, due timestamp with time zone) RETURNS boolean
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  began timestamptz := clock_timestamp();
  has_demand boolean := of_copies > 1 or of_zones > 1;
  answer regclass := case of_level when 'all' then 'pgquorum.wait_all'::regclass else 'pgquorum.wait_quorum' end;
begin
  loop
    if has_demand then
      perform from pgquorum.wait_answer a
        where (a.level, a.copies, a.zones) = (of_level, of_copies, of_zones) and a.ticket >= of_ticket;
      if found then return true; end if;
    elsif pg_sequence_last_value(answer) >= of_ticket then
      return true;
    end if;
    -- A clock that was set back ends the wait too, because it may not reach the deadline for years.
    if clock_timestamp() >= due or clock_timestamp() < statement_timestamp() - interval '1 second' then
      raise exception 'the commits of this session have not reached % in time',
        case of_level when 'all' then 'all replicas' when 'one' then 'enough replicas'
          else 'a majority of the replicas' end
          || case when has_demand then format(' with copies => %s and zones => %s', of_copies, of_zones) else '' end
        using errcode = 'PQ070', detail = coalesce(
          (select string_agg(p.problem, ' ' order by p.problem)
            from pgquorum.wait_problem p where p.ticket >= of_ticket),
          case when pg_sequence_last_value('pgquorum.wait_taken') >= of_ticket then 'The replicas have not answered.'
            else 'The replicator of this node does not answer.' end
        ), hint = 'The commits stand, but may be lost with this node. Repeat the call, and not the transaction.';
    end if;
    if clock_timestamp() >= began + interval '250 milliseconds' then return false; end if;
    perform pgquorum.pause_since(began);
  end loop;
end
$$;

--
-- Name: FUNCTION replicas_have(of_ticket bigint, of_level text, of_copies integer, of_zones integer, due timestamp with time zone); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.replicas_have(of_ticket bigint, of_level text, of_copies integer, of_zones integer, due timestamp with time zone) IS 'A part of pgquorum.await_replicas: waits for the answer. False if the caller should ask again.';

--
-- Name: report_gap(text, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.report_gap(collection text, reason text) RETURNS void
    LANGUAGE sql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
  insert into pgquorum.gap as g (collection, reason, for_consumers, at) values ($1, $2, true, transaction_timestamp())
  on conflict (collection) do update set reason = excluded.reason, for_consumers = true, at = excluded.at
  where g.at <> excluded.at
$_$;

--
-- Name: FUNCTION report_gap(collection text, reason text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.report_gap(collection text, reason text) IS 'Tells the consumers of the change log to copy a collection again, or with * all of them. Once per transaction.';

--
-- Name: report_write(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.report_write() RETURNS void
    LANGUAGE plpgsql
    AS $$
declare
  epoch bigint := current_setting('pgquorum.port');
  level text := coalesce(lower(nullif(current_setting('pgquorum.consistency', true), '')), 'quorum');
  demand text := '';
  ignored text;
begin
  if level not in ('one', 'quorum', 'all') then
    raise exception 'pgquorum.consistency must be one, quorum or all' using errcode = 'invalid_parameter_value';
  end if;
  -- Most sessions have neither setting, and save the call.
  if current_setting('pgquorum.copies', true) <> '' or current_setting('pgquorum.zones', true) <> '' then
    demand := pgquorum.port_demand(false);
  end if;
  if epoch <> 0 then
    if not pg_try_advisory_xact_lock_shared(pgquorum.port_lock_key()) then
      perform pgquorum.share_lock(pgquorum.port_lock_key());
    end if;
    if not pgquorum.is_open_writer(epoch) then perform pgquorum.refuse_port_write(); end if;
    -- From here on, the timestamps of this transaction go through pgquorum.writer_hlc.
    ignored := set_config('pgquorum.writer_epoch', epoch::text, true);
  end if;
  -- A crash must not lose the commit before the port waits for it.
  if (level <> 'one' or demand <> '') and current_setting('synchronous_commit') = 'off' then
    perform set_config('synchronous_commit', 'local', true);
  end if;
  raise info '%', level || demand using errcode = 'PQ080';
  -- Once is enough for a transaction.
  ignored := set_config('pgquorum.port', '', true);
end
$$;

--
-- Name: FUNCTION report_write(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.report_write() IS 'Tells the SQL port that this transaction writes, with its level, copies and zones. The port removes the message, and holds back the answer to the commit. Call it with a safe search_path, and only if pgquorum.port is not empty.';

--
-- Name: require_all_nodes(regclass); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.require_all_nodes(of_table regclass) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  perform pgquorum.require_quiesced(format('it changes the primary key of %s, which has rows', of_table));
  perform pgquorum.refuse_schema_change(
    format('it changes the primary key of %s, of which node %s may have rows, and is down', of_table, q.absent),
    'Start the node or remove it, and repeat the command.') from pgquorum.quiesce q where q.absent is not null;
end
$$;

--
-- Name: FUNCTION require_all_nodes(of_table regclass); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.require_all_nodes(of_table regclass) IS 'Raises an error unless all other nodes are closed.';

--
-- Name: require_fence(bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.require_fence(expected bigint) RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  if pgquorum.read_fence() <> expected then
    raise exception 'the writer has been replaced' using errcode = 'PQ081';
  end if;
  return true;
end
$$;

--
-- Name: FUNCTION require_fence(expected bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.require_fence(expected bigint) IS 'For an edge that stores its progress, and has not recorded the transactions of the SQL port before it.';

--
-- Name: require_keys(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.require_keys() RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  keyless regclass := (select min(r.oid) from pgquorum.keyless_table k
    join pgquorum.quiesce q on q.id = k.permit and q.is_asked join pg_class r on r.oid = k.relation
    where k.filled_on is null and pgquorum.key_of(r.oid) is null);
begin
  if keyless is null then return; end if;
  raise exception 'table % would be left without a primary key, so its rows would no longer be replicated', keyless
    using errcode = 'PQ064',
    hint = 'Add the new key in the same transaction, or run your tool like this: pgquorum migrate -- <command>';
end
$$;

--
-- Name: FUNCTION require_keys(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.require_keys() IS 'Runs at the commit. A permit that statements have asked for ends then, and the other nodes write again.';

--
-- Name: require_quiesced(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.require_quiesced(reason text) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  hint text;
begin
  if not pgquorum.await_permit() then
    raise exception 'this schema change needs the isolation level read committed, because %', reason
      using errcode = 'PQ064', detail = 'Other nodes may be writing rows that this transaction cannot see.',
      hint = 'Run the transaction again with that level, or run your tool like this: pgquorum migrate -- <command>';
  end if;
  perform setval('pgquorum_ddl.asked_too_late', 1);
exception when serialization_failure or lock_not_available then
  get stacked diagnostics hint = pg_exception_hint;
  perform setval('pgquorum_ddl.asked_too_late', extract(epoch from clock_timestamp())::bigint)
    where sqlstate = '40001' or sqlerrm like '%cannot apply changes%';
  raise exception using errcode = sqlstate, message = sqlerrm, hint = coalesce(nullif(hint, ''), 'Try again.'),
    detail = format('The statement needs that, because %s.', reason);
end
$$;

--
-- Name: FUNCTION require_quiesced(reason text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.require_quiesced(reason text) IS 'Returns when the other nodes are closed and drained. The statement may have run already: then it has locked its table, and the drain succeeds only if no change of that table was on its way.';

--
-- Name: require_rights(pgquorum.collection, boolean); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.require_rights(of_collection pgquorum.collection, writes boolean) RETURNS void
    LANGUAGE plpgsql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  rows text := format('%I.%I', of_collection.table_schema, of_collection.table_name);
  target regclass := rows::regclass;
  -- The role that logged in, or that it became by "set role". The owner, who runs this, is neither.
  caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
  -- Another relation may have taken the name. Its owner must not get to run code as pgquorum's role.
  allowed boolean := target = of_collection.relation and has_table_privilege(caller, target, 'select')
    and (not writes or has_table_privilege(caller, target, 'update'));
begin
  if allowed and (select c.relrowsecurity from pg_class c where c.oid = target) then
    select r.rolsuper or r.rolbypassrls or (pg_has_role(r.oid, c.relowner, 'usage') and not c.relforcerowsecurity)
      into allowed from pg_class c, pg_roles r where c.oid = target and r.rolname = caller;
  end if;
  if allowed is distinct from true then
    raise exception 'permission denied for collection %', of_collection.name using errcode = '42501',
      hint = format(
        'The role %I needs %s on table %s. If row-level security applies to the role, it cannot use this function.',
        caller, case when writes then 'select and update' else 'select' end, rows
      );
  end if;
end
$$;

--
-- Name: FUNCTION require_rights(of_collection pgquorum.collection, writes boolean); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.require_rights(of_collection pgquorum.collection, writes boolean) IS 'For functions that run as pgquorum''s role: raises an error unless their caller could read, or update, every row.';

--
-- Name: restore_triggers(pgquorum.schema_change, oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.restore_triggers(change pgquorum.schema_change, of_table oid) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  statement text;
begin
  if change.query !~* 'able[[:space:]]+trigger[[:space:]]+(user|all)[[:>:]]' then return; end if;
  for statement in
    select format('alter table %s enable %s trigger %I', g.tgrelid::regclass, w.mode, g.tgname)
    from pg_trigger g join pg_proc p on p.oid = g.tgfoid,
      lateral (select case when g.tgname ~ '^~?pgquorum' then 'always' end) w (mode)
    where g.tgrelid = any (pgquorum.tree_of(of_table)) and p.pronamespace = 'pgquorum'::regnamespace
      and g.tgenabled <> case when w.mode is null then 'O' else 'A' end
  loop
    execute statement;
  end loop;
end
$$;

--
-- Name: FUNCTION restore_triggers(change pgquorum.schema_change, of_table oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.restore_triggers(change pgquorum.schema_change, of_table oid) IS 'DISABLE TRIGGER USER and ENABLE TRIGGER USER are meant for the triggers of the application. This undoes their effect on our triggers.';

--
-- Name: run_as_migration_role(pgquorum.schema_change, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.run_as_migration_role(change pgquorum.schema_change, statement text) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  migration_role name := pgquorum_ddl.role_of('as_migration_role');
begin
  -- Functions that check their caller look at the setting "role", and otherwise at the role that has logged in.
  insert into pgquorum_ddl.pending values ('as_migration_role', change.settings, statement);
  perform set_config('role', migration_role, true);
  refresh materialized view pgquorum_ddl.as_migration_role;
  perform set_config('role', 'none', true);
  delete from pgquorum_ddl.pending p where p.view = 'as_migration_role';
end
$$;

--
-- Name: FUNCTION run_as_migration_role(change pgquorum.schema_change, statement text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.run_as_migration_role(change pgquorum.schema_change, statement text) IS 'Runs the statement of a change.';

--
-- Name: run_schema_change(jsonb, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.run_schema_change(given jsonb, statement text) RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
declare
  change pgquorum.schema_change := jsonb_populate_record(null::pgquorum.schema_change, given);
  last bigint;
  differing text;
  was_replica boolean := current_setting('session_replication_role') = 'replica';
begin
  perform pg_advisory_xact_lock(hashtextextended('pgquorum collections', 0));
  select coalesce(max(c.number), 0) into last from pgquorum.schema_change c;
  if last >= change.number then return false; end if;
  if last < change.number - 1 then
    raise exception 'schema change % must wait for %', change.number, last + 1 using errcode = 'PQ061';
  end if;
  -- Somebody has prepared this node for the schema.
  if change.tag = 'CREATE SCHEMA' and exists (select from pg_namespace n where change.schemas ? n.nspname::text) then
    statement := null;
  end if;
  -- The statement may restart a sequence outside the range of this node.
  perform pgquorum.open_range(to_regclass(s ->> 'name')) from jsonb_array_elements(change.sequences -> 'all') s
    where change.tag like 'ALTER %';
  perform pgquorum.delete_copies(change, true);
  if statement is not null and jsonb_path_exists(change.copies, '$.* ? (@ == false)') then
    -- The migration may have corrected the rows while the table had no key, which no other node has seen.
    begin
      perform pgquorum.run_as_migration_role(change, statement);
      statement := null;
    exception when integrity_constraint_violation or data_exception then
      perform pgquorum.delete_copies(change, false);
    end;
  end if;
  if statement is not null and change.tag in ('ALTER TABLE', 'CREATE INDEX')
    and exists (select from pgquorum.node n where n.learners ? n.name)
  then
    -- A learner that resyncs lacks the writes that made the rows fit, such as those before "set not null".
    begin
      perform pgquorum.run_as_migration_role(change, statement);
      statement := null;
    exception when integrity_constraint_violation or data_exception then
      perform pgquorum.copy_tables_again(change);
    end;
  end if;
  if statement is not null then perform pgquorum.run_as_migration_role(change, statement); end if;
  if change.index is not null then perform pgquorum.queue_index_build(change); end if;
  perform pgquorum.restore_triggers(change, to_regclass(f)) from jsonb_object_keys(change.fingerprint) f;
  select string_agg(f.key, ', ') into differing from jsonb_each_text(change.fingerprint) f
    where f.value is distinct from pgquorum.table_fingerprint(to_regclass(f.key));
  if differing is not null then
    raise exception 'after schema change %, table % differs from that on node %', change.number, differing, change.node
      using errcode = 'PQ062', hint = 'Compare the output of pg_dump --schema-only of both nodes.';
  end if;
  -- The foreign keys of our own tables must act when a collection is dropped.
  if change.collections @> '[{"live": null}]' then set local session_replication_role = origin; end if;
  -- This node notes its partitions later. So one that has come and gone since then does not count as moved.
  perform pgquorum.place_partition_triggers(c.relation) from pgquorum.collection c
    join pg_partitioned_table p on p.partrelid = c.relation where change.query ~* 'detach';
  perform pgquorum.place_moved_triggers();
  perform pgquorum.follow_collection(e.value) from jsonb_array_elements(change.collections) e;
  if was_replica then set local session_replication_role = replica; end if;
  perform pgquorum.finish_schema_change(change, false);
  return true;
end
$_$;

--
-- Name: FUNCTION run_schema_change(given jsonb, statement text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.run_schema_change(given jsonb, statement text) IS 'Runs the statement of another node''s schema change as the migration role. Returns false if it has run here before.';

--
-- Name: version_key_name(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.version_key_name(name text) RETURNS text
    LANGUAGE sql IMMUTABLE
    RETURN CASE WHEN (name = ANY (ARRAY['epoch'::text, 'hlc'::text, 'origin'::text, 'counter'::text, 'clock'::text, 'seen'::text, 'deleted'::text, 'applied'::text, 'shard'::text, 'request'::text, 'crdt'::text, 'unopposed'::text])) THEN ('__key_'::text || name) ELSE name END;

--
-- Name: FUNCTION version_key_name(name text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.version_key_name(name text) IS 'The name of a key column in the version table, which also has columns of its own (libs/core/src/tables/key-sql.ts).';

--
-- Name: same_key_sql(pgquorum.collection, text, boolean); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.same_key_sql(here pgquorum.collection, other text, is_version boolean DEFAULT false) RETURNS text
    LANGUAGE sql IMMUTABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    RETURN (SELECT string_agg(format('v.%I = %s.%I'::text, n.n, same_key_sql.other, CASE WHEN same_key_sql.is_version THEN n.n ELSE k.k END), ' and '::text) AS string_agg FROM unnest((same_key_sql.here).key_columns) k(k), LATERAL pgquorum.version_key_name(k.k) n(n));

--
-- Name: FUNCTION same_key_sql(here pgquorum.collection, other text, is_version boolean); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.same_key_sql(here pgquorum.collection, other text, is_version boolean) IS 'SQL: the version v has the same key as other, which is a row or another version.';

--
-- Name: search(text, anycompatible, integer, text, double precision); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.search(collection text, near anycompatible, k integer DEFAULT 10, filter text DEFAULT NULL::text, recall double precision DEFAULT 0.99) RETURNS TABLE(id text, distance double precision)
    LANGUAGE plpgsql STABLE
    SET jit TO 'off'
    SET enable_memoize TO 'off'
    AS $_$
declare
  plan constant pgquorum.search_plan := pgquorum.plan_search(collection);
  target constant text := format('%L::%s', near::text, plan.type);
  has_filter constant boolean := coalesce(filter ~ '\S', false);
  is_filtered constant boolean := has_filter or row_security_active(plan.relation);
  condition constant text := format(E'(%s\n)', case when has_filter then filter else 'true' end);
  passing constant text := format('select %s, %s from %s t where %s', plan.keys, plan.vector, plan.rows, condition);
  has_no_direction boolean;
  uses_index boolean := recall < 1 and (plan.edition is not null or plan.indexed is not null);
  ids text[];
  distances double precision[];
begin
  if near is null or (k between 1 and 10000) is not true then
    raise exception 'near must be a vector, and k must be from 1 to 10000' using errcode = '22023';
  elsif (recall between 0.5 and 1) is not true then
    raise exception 'recall must be from 0.5 to 1' using errcode = '22023';
  elsif filter ~ '^\s*\{' then
    raise exception 'filter must be an SQL condition, not JSON' using errcode = '22023',
      hint = $hint$For example: filter => format('metadata @> %L', '{"lang": "en"}').$hint$;
  end if;
  -- This also checks the dimension, and loads pgvector, whose settings are unknown before.
  execute format('select %1$s(%3$s) operator(public.%2$s) %1$s = ''NaN''', target, plan.operator, plan.dimension)
    into has_no_direction;
  if has_no_direction then
    raise exception 'near must not be a zero vector, because the metric of collection % is cosine', collection
      using errcode = '22023';
  end if;
  if uses_index and plan.edition is not null then
    uses_index := not current_setting('enable_seqscan')::boolean
      or pgquorum.are_codes_faster(plan, case when is_filtered then condition end);
  elsif uses_index and is_filtered then
    -- If few rows pass, comparing them all is faster than looking for them in an index of pgvector.
    execute format('select exists (%s offset 1000)', passing) into uses_index;
  end if;
  if uses_index and plan.edition is not null then
    perform set_config('pgquorum.near', near::text, true);
    select * into ids, distances from pgquorum.search_codes(plan, target, k, passing, recall);
  elsif uses_index then
    select * into ids, distances from pgquorum.search_index(plan, target, k, passing,
      least(10, sqrt(0.01 / (1 - recall))) * case when is_filtered then 3 else 1 end);
  end if;
  if cardinality(ids) is distinct from k then
    select * into ids, distances from pgquorum.rank_rows(plan, target, k, passing, null);
  end if;
  return query select * from unnest(ids, distances);
end
$_$;

--
-- Name: FUNCTION search(collection text, near anycompatible, k integer, filter text, recall double precision); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.search(collection text, near anycompatible, k integer, filter text, recall double precision) IS 'The k rows of this node that are nearest to a vector, among those that the caller may read and that pass the filter. The filter is an SQL condition on the columns of the table: quote the values in it with format and %L.';

--
-- Name: search_codes(pgquorum.search_plan, text, integer, text, double precision); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.search_codes(plan pgquorum.search_plan, target text, k integer, passing text, recall double precision, OUT ids text[], OUT distances double precision[]) RETURNS record
    LANGUAGE plpgsql STABLE
    SET work_mem TO '64MB'
    SET enable_seqscan TO 'on'
    AS $_$
declare
  by_key constant text := format(
    'select t.* from (select distinct unnest($1) as key) e, lateral (%s and %s offset 0) t', passing, plan.has_key);
  entry record;
  keys text[] := '{}';
  ranked integer := 0;
  squares double precision := 0;
  smallest double precision;
  cutoff double precision;
begin
  for entry in execute format('select * from pgquorum.index_nearest_%s', plan.edition) loop
    smallest := least(smallest, entry.deviation);
    if entry.estimate > cutoff or cardinality(keys) >= greatest(4 * k, ranked) then
      select * into ids, distances from pgquorum.rank_rows(plan, target, k, by_key, ids || keys);
      ranked := ranked + cardinality(keys);
      keys := '{}';
      if cardinality(ids) = k then
        cutoff := pgquorum.index_cutoff(
          array(select case plan.metric when 'l2' then d * d / 2 else d end from unnest(distances) d),
          sqrt(squares / ranked), smallest, recall);
        if entry.estimate >= cutoff then return; end if;
      end if;
      if ranked > 2000 + plan.entries / 4 then
        ids := null;
        return;
      end if;
    end if;
    keys := keys || entry.key;
    squares := squares + entry.deviation ^ 2;
  end loop;
  select * into ids, distances from pgquorum.rank_rows(plan, target, k, by_key, ids || keys);
exception when undefined_table then
  -- The edition was dropped after the search was planned.
  ids := null;
end
$_$;

--
-- Name: FUNCTION search_codes(plan pgquorum.search_plan, target text, k integer, passing text, recall double precision, OUT ids text[], OUT distances double precision[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.search_codes(plan pgquorum.search_plan, target text, k integer, passing text, recall double precision, OUT ids text[], OUT distances double precision[]) IS 'Ranks rows in the order of their codes until the recall is reached. Returns no ids if all rows must be compared.';

--
-- Name: search_index(pgquorum.search_plan, text, integer, text, double precision); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.search_index(plan pgquorum.search_plan, target text, k integer, passing text, effort double precision, OUT ids text[], OUT distances double precision[]) RETURNS record
    LANGUAGE plpgsql STABLE
    SET enable_sort TO 'off'
    AS $$
declare
  candidates constant integer := greatest(k, ceil(plan.candidates_per_row * greatest(k, 10) * effort));
  settings constant text[] := '{hnsw.ef_search, hnsw.iterative_scan, hnsw.max_scan_tuples, hnsw.scan_mem_multiplier,
    ivfflat.probes, ivfflat.iterative_scan}';
  before constant text[] := array(select current_setting(s, true) from unnest(settings) s);
begin
  perform set_config(s, value, true) from unnest(settings, array[
    least(1000, greatest(candidates, ceil(128 * effort)))::text, 'relaxed_order', '200000', '12',
    least(32768, ceil(10 * effort))::text, 'relaxed_order']) v(s, value);
  select * into ids, distances from pgquorum.rank_rows(plan, target, k,
    format('%s order by %s limit %s', passing, format(plan.indexed, plan.vector, target), candidates), null);
  perform set_config(s, value, true) from unnest(settings, before) v(s, value);
end
$$;

--
-- Name: FUNCTION search_index(plan pgquorum.search_plan, target text, k integer, passing text, effort double precision, OUT ids text[], OUT distances double precision[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.search_index(plan pgquorum.search_plan, target text, k integer, passing text, effort double precision, OUT ids text[], OUT distances double precision[]) IS 'Ranks the rows that an index of pgvector finds. An effort of 1 gives the defaults of the gateway.';

--
-- Name: seems_filled(pg_class); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.seems_filled(leaf pg_class) RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET row_security TO 'off'
    AS $$
declare
  -- Where only deleted rows are left, the search for a row ends after so many pages.
  pages constant integer := 1000;
  is_filled boolean;
begin
  begin
    if not pg_has_role(leaf.relowner, 'usage') then raise insufficient_privilege; end if;
    execute format('lock table only %s in access share mode nowait', leaf.oid::regclass);
    if pg_relation_size(leaf.oid) = 0 then
      is_filled := false;
    else
      execute format('select true from only %s where ctid < %L limit 1', leaf.oid::regclass, format('(%s,0)', pages))
        into is_filled;
      if pg_relation_size(leaf.oid) <= pages * current_setting('block_size')::bigint then
        is_filled := is_filled is true;
      end if;
    end if;
    raise no_data_found; -- this releases the lock
  exception when no_data_found or lock_not_available or insufficient_privilege or undefined_table or syntax_error then
    return coalesce(is_filled, pg_stat_get_live_tuples(leaf.oid) > 0 or leaf.reltuples > 0);
  end;
end
$$;

--
-- Name: FUNCTION seems_filled(leaf pg_class); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.seems_filled(leaf pg_class) IS 'Whether a table has a row. If it is locked, or pgquorum may not read it, the statistics decide.';

--
-- Name: sees_row(pgquorum.search_plan, text, bigint, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.sees_row(plan pgquorum.search_plan, key text, digest bigint, digest_sql text) RETURNS boolean
    LANGUAGE plpgsql STABLE STRICT
    SET client_min_messages TO 'error'
    AS $_$
declare
  is_seen boolean;
begin
  execute pg_catalog.format('select %s operator(pg_catalog.=) $2 from (select $1 as key) e, %s t where %s',
    digest_sql, plan.rows, plan.has_key) into is_seen using key, digest;
  return is_seen is true;
end
$_$;

--
-- Name: FUNCTION sees_row(plan pgquorum.search_plan, key text, digest bigint, digest_sql text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.sees_row(plan pgquorum.search_plan, key text, digest bigint, digest_sql text) IS 'Whether the caller may read the row of an entry, and the row still has the vector of the entry. An earlier vector may have been hidden from the caller.';

--
-- Name: send_made_values(pgquorum.collection, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.send_made_values(here pgquorum.collection, event jsonb) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
declare
  before jsonb := event -> 'before' -> here.relation::oid::text;
  -- A smaller precision rounds the keys.
  is_computed boolean := event -> 'rewritten' = 'true' and (concat(event ->> 'query', event ->> 'context') ~* 'using'
    or jsonb_path_exists(pgquorum.key_of(here.relation), '$[*].type ? (@ like_regex "numeric|timestamp")'));
  written name;
  has_new_keys boolean;
begin
  if (is_computed or exists (select from pg_attribute a where a.attrelid = here.relation and a.attnum > 0
    and not before -> 'columns' ? a.attnum::text and pgquorum.has_made_values(a.attrelid, a.attnum))
  ) is not true or not pgquorum.has_rows(here.relation) then return; end if;
  execute format(
    'select exists (select from %s t where not exists (select from pgquorum.%I v where not v.deleted and %s))',
    here.relation, 'version_' || here.name, pgquorum.same_key_sql(here, 't')) into has_new_keys;
  if has_new_keys then
    perform pgquorum.refuse_schema_change(format('it computes other keys for the rows of %s', here.relation),
      'Change only the type, and then the values with UPDATE.');
  elsif here.definition ? 'replicationFactor' or here.definition ->> 'writes' = 'leased' then
    perform pgquorum.refuse_schema_change(
      format('it computes values for rows of %s that other nodes write', here.relation),
      'Add a column without a default, and fill it with UPDATE.');
  end if;
  select a.attname into written from pg_attribute a where a.attrelid = here.relation and a.attnum > 0
    and not a.attisdropped and a.attidentity <> 'a' and a.attgenerated = '' order by a.attnum desc limit 1;
  if written is null then
    perform pgquorum.write_again(here.relation);
    return;
  end if;
  -- The triggers of users must not see this. The setting ends with the refresh in which this runs.
  set local session_replication_role = replica;
  execute format('update %s set %2$I = %2$I', here.relation, written);
exception when check_violation then
  perform pgquorum.refuse_schema_change(format('it must send all rows of %s again, but %s', here.relation, sqlerrm),
    'Correct these rows first, or drop the constraint.');
end
$_$;

--
-- Name: FUNCTION send_made_values(here pgquorum.collection, event jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.send_made_values(here pgquorum.collection, event jsonb) IS 'Values that a statement has computed are not in the WAL, and may differ on another node. This sends their rows.';

--
-- Name: send_new_sequences(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.send_new_sequences() RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET lock_timeout TO '100'
    AS $$
declare
  moved oid[];
begin
  delete from pgquorum.new_sequence n where not exists (
    select from pg_sequence s join pg_class r on r.oid = s.seqrelid and pg_has_role(r.relowner, 'usage')
    where s.seqrelid = n.relation and s.seqincrement > 1);
  moved := array(select n.relation from pgquorum.new_sequence n
    where (select pgquorum.used_number(s) >= s.seqstart from pg_sequence s where s.seqrelid = n.relation));
  if moved = '{}' or exists (select from pgquorum.quiesce q where q.positions is not null) then return; end if;
  if pg_try_advisory_xact_lock(hashtextextended('pgquorum collections', 0)) and not pgquorum.is_joining() then
    perform pgquorum.send_sequences(moved);
  end if;
exception when lock_not_available or undefined_table then
  return; -- a sequence is being changed, or was dropped
end
$$;

--
-- Name: FUNCTION send_new_sequences(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.send_new_sequences() IS 'For a migration that runs without "pgquorum migrate": sends each new sequence once, when it has been set or used.';

--
-- Name: send_schema_change(pgquorum.schema_change); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.send_schema_change(change pgquorum.schema_change) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  if current_setting('pgquorum.port', true) <> '' then perform pgquorum.report_write(); end if;
  -- This marks a transaction of the SQL port, although it may write no row.
  perform pgquorum.allowed_hlc(pgquorum.now_hlc());
  change.revision := (select coalesce(max(s.revision), 0) from pgquorum_ddl.replicated_schema s);
  insert into pgquorum.signing_key select where not exists (select from pgquorum.signing_key);
  change.signature := pgquorum.signature_of(change, (select k.key from pgquorum.signing_key k order by 1 limit 1));
  perform pgquorum.finish_schema_change(change, true);
end
$$;

--
-- Name: FUNCTION send_schema_change(change pgquorum.schema_change); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.send_schema_change(change pgquorum.schema_change) IS 'Signs a schema change, and writes it.';

--
-- Name: send_sequences(oid[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.send_sequences(moved oid[]) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET quote_all_identifiers TO 'off'
    AS $$
declare
  change pgquorum.schema_change := pgquorum.next_schema_change('SETVAL');
  s pg_sequence;
  used numeric;
begin
  delete from pgquorum.new_sequence n where n.relation = any (moved);
  for s in select * from pg_sequence q where q.seqrelid = any (moved) order by q.seqrelid loop
    used := pgquorum.used_number(s);
    begin
      if pgquorum.range_of(s) is null then
        perform pgquorum.correct_sequence(s, '[]', false);
      else
        perform pgquorum.skip_numbers(s, used);
      end if;
    exception when data_exception then
      null; -- it is at its end, which pgquorum.correct_sequences reports
    end;
    -- No other node draws the numbers of this node's range.
    continue when used <= pgquorum.range_end(pgquorum.range_of(s));
    change.sequences := coalesce(change.sequences, '{}') || jsonb_build_object(s.seqrelid::regclass::text, used::text);
  end loop;
  if change.sequences is null or to_regnamespace('pgquorum_ddl') is null then return; end if;
  if pgquorum_ddl.keep_role() then perform pgquorum.send_schema_change(change); end if;
end
$$;

--
-- Name: FUNCTION send_sequences(moved oid[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.send_sequences(moved oid[]) IS 'Makes all nodes continue above the values that these sequences have here. The caller has the collections lock.';

--
-- Name: sendable(bytea); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.sendable(value bytea) RETURNS bytea
    LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE
    AS $$
begin
  if octet_length(value) > 384 * 1024 * 1024 then
    raise exception 'a value of % bytes is too long to be replicated', octet_length(value) using errcode = '54000';
  end if;
  return value;
end
$$;

--
-- Name: FUNCTION sendable(value bytea); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.sendable(value bytea) IS 'The value. Raises an error when it is too long for a replicator to read.';

--
-- Name: sequence_positions(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.sequence_positions() RETURNS jsonb
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  return (select coalesce(jsonb_object_agg(s.seqrelid, pgquorum.used_number(s)), '{}')
    from pgquorum_ddl.replicated_schema p join pg_namespace n on n.nspname = p.name
    join pg_class r on r.relnamespace = n.oid and pg_has_role(r.relowner, 'usage')
    join pg_sequence s on s.seqrelid = r.oid and s.seqincrement > 1 and not s.seqcycle);
end
$$;

--
-- Name: FUNCTION sequence_positions(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.sequence_positions() IS 'The highest used number of each replicated sequence, by oid.';

--
-- Name: server_start_us(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.server_start_us() RETURNS bigint
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    RETURN ((EXTRACT(epoch FROM pg_postmaster_start_time()) * (1000000)::numeric))::bigint;

--
-- Name: FUNCTION server_start_us(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.server_start_us() IS 'When this server was started, in microseconds since 1970.';

--
-- Name: index_edition; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.index_edition (
    number integer NOT NULL,
    id uuid DEFAULT gen_random_uuid() NOT NULL,
    collection text COLLATE pg_catalog."C",
    relation regclass NOT NULL,
    vectors jsonb NOT NULL,
    source text NOT NULL COLLATE pg_catalog."C",
    noise double precision NOT NULL,
    measured_at bigint NOT NULL,
    state text DEFAULT 'filling'::text NOT NULL COLLATE pg_catalog."C",
    filled_to jsonb,
    rows bigint NOT NULL,
    entries bigint DEFAULT 0 NOT NULL,
    removed bigint DEFAULT 0 NOT NULL,
    marks_after xid8 DEFAULT '0'::xid8 NOT NULL,
    writes bigint NOT NULL,
    has_plain_searches boolean DEFAULT false NOT NULL,
    centre real[],
    CONSTRAINT index_edition_state CHECK ((state = ANY (ARRAY['filling'::text, 'filled'::text, 'ready'::text])))
);

--
-- Name: TABLE index_edition; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.index_edition IS 'The editions of the indexes async of this node. The triggers of a collection write to each of its editions.';

--
-- Name: COLUMN index_edition.id; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_edition.id IS 'Unlike the number, it is not used again after a restore.';

--
-- Name: COLUMN index_edition.collection; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_edition.collection IS 'Null if the edition is retired. Its log is dropped when no older transaction can write to it.';

--
-- Name: COLUMN index_edition.vectors; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_edition.vectors IS 'The result of indexed_vectors when the edition began.';

--
-- Name: COLUMN index_edition.source; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_edition.source IS 'The result of index_source when the edition began.';

--
-- Name: COLUMN index_edition.noise; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_edition.noise IS 'The standard deviation of an estimate, for an entry of scale 1 and a centred question of length 1.';

--
-- Name: COLUMN index_edition.measured_at; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_edition.measured_at IS 'The last number in the log when the noise was measured, plus the marks of updates that were deleted since.';

--
-- Name: COLUMN index_edition.state; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_edition.state IS 'filling: older rows still lack an entry. filled: every row has one. ready: it has replaced the earlier editions.';

--
-- Name: COLUMN index_edition.filled_to; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_edition.filled_to IS 'The last key that filling has reached, as texts.';

--
-- Name: COLUMN index_edition.rows; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_edition.rows IS 'The vectors in the table at the last count.';

--
-- Name: COLUMN index_edition.entries; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_edition.entries IS 'The entries at the last count, with the outdated ones.';

--
-- Name: COLUMN index_edition.removed; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_edition.removed IS 'How many outdated entries were deleted so far. Gateways read the log again when this has grown by much.';

--
-- Name: COLUMN index_edition.marks_after; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_edition.marks_after IS 'The log has the marks of all later transactions. A gateway that is further behind forgets what passes its filters.';

--
-- Name: COLUMN index_edition.writes; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_edition.writes IS 'The result of table_activity at the last count.';

--
-- Name: COLUMN index_edition.has_plain_searches; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_edition.has_plain_searches IS 'Applications have lately read the whole table to order it by distance. Health reports this.';

--
-- Name: COLUMN index_edition.centre; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_edition.centre IS 'A code has the signs of its vector minus this mean of the vectors. Null if the codes are whole vectors.';

--
-- Name: serving_edition(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.serving_edition(of_collection text) RETURNS SETOF pgquorum.index_edition
    LANGUAGE sql STABLE
    BEGIN ATOMIC
 SELECT g.number,
     g.id,
     g.collection,
     g.relation,
     g.vectors,
     g.source,
     g.noise,
     g.measured_at,
     g.state,
     g.filled_to,
     g.rows,
     g.entries,
     g.removed,
     g.marks_after,
     g.writes,
     g.has_plain_searches,
     g.centre
    FROM (pgquorum.index_edition g
      JOIN pgquorum.collection c ON ((c.name = g.collection)))
   WHERE ((g.collection = serving_edition.of_collection) AND (g.state <> 'filling'::text) AND (g.vectors = pgquorum.indexed_vectors(c.definition)) AND pgquorum.has_vectors(c.relation, g.vectors))
   ORDER BY (g.state = 'ready'::text) DESC
  LIMIT 1;
END;

--
-- Name: FUNCTION serving_edition(of_collection text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.serving_edition(of_collection text) IS 'The edition that searches read. No row if there is none.';

--
-- Name: set_add(text, text, text, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.set_add(collection text, key text, field text, element text) RETURNS jsonb
    LANGUAGE sql
    SET search_path TO 'pg_catalog', 'pg_temp'
    BEGIN ATOMIC
 SELECT (c.crdt -> set_add.field)
    FROM pgquorum.crdt_change(set_add.collection, set_add.key, jsonb_build_object(set_add.field, jsonb_build_object('add', set_add.element))) c(origin, counter, hlc, repeated, crdt);
END;

--
-- Name: FUNCTION set_add(collection text, key text, field text, element text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.set_add(collection text, key text, field text, element text) IS 'Adds an element to an or-set of a row. Returns the elements.';

--
-- Name: set_merge(regclass, text[], text, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.set_merge(of_table regclass, counters text[] DEFAULT '{}'::text[], merge text DEFAULT 'rows'::text, together jsonb DEFAULT '[]'::jsonb) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
declare
  caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
  here pgquorum.collection;
  change pgquorum.schema_change;
  rules jsonb;
  reason text;
begin
  if pg_has_role(caller, (select r.relowner from pg_class r where r.oid = of_table), 'usage') is not true then
    raise exception 'must be owner of table %', of_table using errcode = '42501';
  end if;
  select * into here from pgquorum.collection c where c.relation = of_table and c.definition ? 'attached';
  rules := (here.definition -> 'conflicts') - '{counters,merge,together}'::text[] || jsonb_strip_nulls(
    jsonb_build_object('counters', (select jsonb_agg(distinct c collate "C") from unnest(counters) c),
      'merge', nullif(merge, 'rows'), 'together', nullif(together, '[]')));
  reason := case
    when here.name is null then 'it is not an attached table'
    when merge not in ('rows', 'columns') then 'merge must be rows or columns'
    when cardinality(counters) > 32 or array_position(counters, null) is not null then
      'counters must have at most 32 names'
    when jsonb_typeof(together) <> 'array' or together @? 'strict $[*] ? (@.type() != "array" || @.size() < 2)'
      or together @? 'strict $[*][*] ? (@.type() != "string")' then 'together must be like [["body", "embedding"]]'
    when rules ? 'together' and not rules ? 'merge' then 'together needs merge => ''columns'''
    else pgquorum.why_not_merged(of_table, rules) end;
  if reason is not null then
    raise exception 'cannot set how table % merges: %', of_table, reason using errcode = '22023';
  end if;
  if rules = here.definition -> 'conflicts' then return; end if;
  if not exists (select from pgquorum.topology_part p where p.kind = 'settings' and p.name = 'schema-changes'
    and p.value -> 'value' -> 'schemas' ? here.table_schema)
  then
    raise exception 'the changes of schema % are not replicated', here.table_schema using errcode = '55000',
      hint = format('Use pgquorum collections change %s with --counters or --merge-columns.', here.name);
  end if;
  -- Whoever ends the permit renews the triggers here, before the other nodes open.
  perform pgquorum.require_quiesced(format('it changes how %s merges', of_table));
  perform pg_advisory_xact_lock(hashtextextended('pgquorum collections', 0));
  if pgquorum.why_not_merged(of_table, rules) is not null
    or not exists (select from pgquorum.collection c where c.relation = of_table and c.definition = here.definition)
  then
    raise exception 'table % was changed at the same time', of_table
      using errcode = '40001', hint = 'Run the transaction again.';
  end if;
  change := pgquorum.next_schema_change('SET MERGE');
  change.collections := jsonb_build_array(
    pgquorum.describe_collection(of_table, here.name, here.definition || jsonb_build_object('conflicts', rules)));
  perform pgquorum.follow_collection(change.collections -> 0);
  perform pgquorum.send_schema_change(change);
end
$_$;

--
-- Name: FUNCTION set_merge(of_table regclass, counters text[], merge text, together jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.set_merge(of_table regclass, counters text[], merge text, together jsonb) IS 'For a migration: declares all counters of a table, and whether its other columns merge. It is a schema change.';

--
-- Name: set_remove(text, text, text, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.set_remove(collection text, key text, field text, element text) RETURNS jsonb
    LANGUAGE sql
    SET search_path TO 'pg_catalog', 'pg_temp'
    BEGIN ATOMIC
 SELECT (c.crdt -> set_remove.field)
    FROM pgquorum.crdt_change(set_remove.collection, set_remove.key, jsonb_build_object(set_remove.field, jsonb_build_object('remove', set_remove.element))) c(origin, counter, hlc, repeated, crdt);
END;

--
-- Name: FUNCTION set_remove(collection text, key text, field text, element text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.set_remove(collection text, key text, field text, element text) IS 'Removes an element from an or-set of a row. Returns the elements that are left.';

--
-- Name: settings_read_by(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.settings_read_by(code text) RETURNS jsonb
    LANGUAGE sql STABLE STRICT
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  with recursive reached (code) as (
    select settings_read_by.code collate "default"
    union select d.code from reached r, lateral (
      select p.proname, concat(p.prosrc, pg_get_function_sqlbody(p.oid)) collate "default" from pg_proc p
      where p.oid >= 16384 and p.probin is null and p.pronamespace::regnamespace::text !~ '^pgquorum'
      union all select t.typname, concat(t.typdefault, pg_get_constraintdef(k.oid)) collate "default"
      from pg_type t left join pg_constraint k on k.contypid = t.oid where t.oid >= 16384 and t.typtype = 'd'
    ) d (name, code) where strpos(lower(r.code), lower(d.name::text collate "default")) > 0
  ) select jsonb_object_agg(m.name[1], current_setting(m.name[1], true))
  from reached r,
    regexp_matches(r.code, 'current_setting[[:space:]]*[(][[:space:]]*''([^''.]+[.][^'']+)''', 'gi') m (name)
  where m.name[1] !~* '^pgquorum' and not exists (select from pg_settings s where s.name = lower(m.name[1]))
    and current_setting(m.name[1], true) is not null
$$;

--
-- Name: FUNCTION settings_read_by(code text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.settings_read_by(code text) IS 'The custom settings that this code names, or the functions and domains that it names. Postgres has no list of them.';

--
-- Name: shard_lease(text, bigint, jsonb, integer); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.shard_lease(collection text, epoch bigint, definition jsonb, shard integer) RETURNS text
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN CASE WHEN (definition ? 'replicationFactor'::text) THEN ((((('pgquorum:shard:'::text || collection) || ':'::text) || (epoch)::text) || ':'::text) || (shard)::text) ELSE 'pgquorum:writer'::text END;

--
-- Name: FUNCTION shard_lease(collection text, epoch bigint, definition jsonb, shard integer); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.shard_lease(collection text, epoch bigint, definition jsonb, shard integer) IS 'The lease under which a shard of a leased collection is written.';

--
-- Name: shard_lock_key(text, integer); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.shard_lock_key(of_collection text, of_shard integer) RETURNS bigint
    LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
    RETURN hashtextextended(('pgquorum shards of '::text || of_collection), ((of_shard % 16))::bigint);

--
-- Name: FUNCTION shard_lock_key(of_collection text, of_shard integer); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.shard_lock_key(of_collection text, of_shard integer) IS 'The key of the advisory lock of this shard. A collection has at most 16 keys, because the server''s lock table is limited.';

--
-- Name: shard_of(text, integer, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.shard_of(key text, shards integer, definition jsonb) RETURNS integer
    LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
    RETURN CASE WHEN ((definition -> 'partitioning'::text) IS NULL) THEN ((pgquorum.key_hash(key) % (shards)::bigint))::integer ELSE width_bucket((key COLLATE "C"), ARRAY(SELECT p.point FROM jsonb_array_elements_text(((shard_of.definition -> 'partitioning'::text) -> 'splitPoints'::text)) WITH ORDINALITY p(point, place) ORDER BY p.place)) END;

--
-- Name: FUNCTION shard_of(key text, shards integer, definition jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.shard_of(key text, shards integer, definition jsonb) IS 'The shard of a key, by its canonical text, in a collection with this definition and number of shards.';

--
-- Name: share_lock(bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.share_lock(lock_key bigint) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  while not pg_try_advisory_xact_lock_shared(lock_key) loop
    exit when not exists (select from pgquorum.lock_sessions(lock_key) s where s.ours and s.exclusive);
    perform pg_sleep(0.002);
  end loop;
end
$$;

--
-- Name: FUNCTION share_lock(lock_key bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.share_lock(lock_key bigint) IS 'For writers: waits while a session of pgquorum holds or has requested this lock in exclusive mode.';

--
-- Name: shortest_decimal(double precision); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.shortest_decimal(number double precision) RETURNS numeric
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET extra_float_digits TO '1'
    AS $_$
declare
  written numeric := number::text::numeric;
  step numeric;
  shorter numeric;
begin
  if abs(written) <= 9007199254740991 then return written; end if;
  -- Postgres never writes a decimal that lies halfway between two doubles, such as 1e23. JavaScript does.
  step := trim_scale(sign(written) * 10::numeric ^ (length(substring(written::text from '0*$')) + 1));
  foreach shorter in array array[written - written % step, written - written % step + step] loop
    continue when abs(shorter) > 1.7976931348623157e308;
    if shorter::double precision = number then return shorter; end if;
  end loop;
  return written;
end
$_$;

--
-- Name: FUNCTION shortest_decimal(number double precision); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.shortest_decimal(number double precision) IS 'The decimal with the fewest digits that is read as this double. JavaScript writes the same.';

--
-- Name: signature_of(pgquorum.schema_change, uuid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.signature_of(change pgquorum.schema_change, key uuid) RETURNS text
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select encode(sha256(uuid_send(key) || sha256(uuid_send(key)
    || convert_to((to_jsonb(change) - 'signature' - 'made_at')::text, 'UTF8'))), 'hex')
$$;

--
-- Name: FUNCTION signature_of(change pgquorum.schema_change, key uuid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.signature_of(change pgquorum.schema_change, key uuid) IS 'The value of pgquorum.schema_change.signature. It leaves out the time, which a change log rounds.';

--
-- Name: skip_numbers(pg_sequence, numeric, numeric); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.skip_numbers(s pg_sequence, used numeric, last_number numeric DEFAULT NULL::numeric) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  -- Other sessions cannot draw so many numbers between two statements of this function.
  far constant integer := 100000;
  own numeric;
  wanted numeric;
  first numeric;
begin
  -- Another session may have moved it to its next range since the caller has read it.
  perform pg_advisory_xact_lock(hashtextextended('pgquorum sequences', 0));
  select * into s from pg_sequence q where q.seqrelid = s.seqrelid;
  if not found then return; end if;
  own := pgquorum.range_of(s);
  -- A node has every twentieth range, and leaves one when four fifths of it are used.
  wanted := own + 20 * greatest(0, ceil((div(used + 20000000, 100000000) - own) / 20));
  first := wanted * 100000000 + 1;
  if wanted > own and pgquorum.range_end(wanted) <= least(last_number, pgquorum.type_max(s)) then
    execute format('alter sequence %s minvalue %s maxvalue %s start with %s restart', s.seqrelid::regclass,
      case own when 0 then 0 else s.seqmin end + (wanted - own) * 100000000, pgquorum.range_end(wanted), first);
    s.seqmax := pgquorum.range_end(wanted);
    s.seqstart := first;
  elsif s.seqmax > pgquorum.range_end(own) then
    if used > pgquorum.range_end(own) then perform setval(s.seqrelid, pgquorum.range_end(own)::bigint); end if;
    s.seqmax := pgquorum.range_end(own);
    execute format('alter sequence %s maxvalue %s', s.seqrelid::regclass, s.seqmax);
  end if;
  if pgquorum.used_number(s) >= used then return; end if;
  used := s.seqstart + s.seqincrement * ceil((used - s.seqstart) / s.seqincrement);
  if used >= s.seqmax - s.seqincrement or used - pgquorum.used_number(s) > far::numeric * s.seqincrement then
    perform setval(s.seqrelid, least(used, s.seqmax)::bigint);
  else
    while nextval(s.seqrelid) < used loop end loop;
  end if;
end
$$;

--
-- Name: FUNCTION skip_numbers(s pg_sequence, used numeric, last_number numeric); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.skip_numbers(s pg_sequence, used numeric, last_number numeric) IS 'Advances a sequence to a number of this node above the given one. If there is none, the sequence is exhausted.';

--
-- Name: step_sequences(jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.step_sequences(made jsonb) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  me integer := (select t.member from pgquorum.topology t);
  members integer[] := array(select m::integer from jsonb_array_elements(made -> 'members') m);
  free integer := (made ->> 'places')::integer - cardinality(members);
  -- A node that has joined since then takes a free place: first those that no removed node has had.
  place integer := coalesce(array_position(members, me) - 1, cardinality(members)
    + ((made ->> 'removed')::integer + me - (made ->> 'newest')::integer - 1) % greatest(free, 1));
  one record;
begin
  if place >= (made ->> 'places')::integer then
    raise exception 'the new sequences have no numbers left for this node' using errcode = 'PQ062';
  end if;
  for one in select * from jsonb_to_recordset(made -> 'all')
    as s (name text, first numeric, increment numeric, range numeric, last_range numeric)
  loop
    execute format('alter sequence %s ', one.name::regclass) || case
      when one.range is null then format('increment by %s start with %s restart',
        one.increment * (made ->> 'places')::integer, one.first + one.increment * place)
      when place = 0 and one.range = 0 then format('maxvalue %s', pgquorum.range_end(one.last_range))
      else format('minvalue %s maxvalue %s %s', (one.range + place) * 100000000 - one.range % 20,
        pgquorum.range_end(case place when 0 then one.last_range else one.range + place end),
        case when place > 0 then
          format('increment by %s start with %s restart', one.increment, (one.range + place) * 100000000 + 1) end) end;
  end loop;
end
$$;

--
-- Name: FUNCTION step_sequences(made jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.step_sequences(made jsonb) IS 'Gives this node numbers of its own in each new sequence.';

--
-- Name: stepped_sequences(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.stepped_sequences() RETURNS TABLE(state pg_sequence, last_number numeric, columns jsonb)
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select s, least(case when pgquorum.range_of(s) is null then s.seqmax else pgquorum.type_max(s) end, u.type_max,
    case when s.seqstart < 2 ^ 53 then 9007199254740991 end), u.columns
  from pg_sequence s join pg_class r on r.oid = s.seqrelid
  cross join lateral (
    select count(*) as users, count(c.name) as replicated,
      min(case a.atttypid when 'int2'::regtype then 32767 when 'int4'::regtype then 2147483647 end) as type_max,
      -- The columns that can be searched at little cost.
      jsonb_agg(jsonb_build_object('relation', a.attrelid, 'name', a.attname)) filter (where c.name is not null
        and not row_security_active(t.oid)
        and a.atttypid = any ('{int2,int4,int8}'::regtype[]) and (t.relkind = 'r' and t.relpages < 100 or exists (
          select from pg_index i where i.indrelid = t.oid and i.indkey[0] = a.attnum and i.indpred is null))) as columns
    from (
      select d.refobjid, d.refobjsubid from pg_depend d where d.classid = 'pg_class'::regclass and d.objid = s.seqrelid
        and d.refclassid = 'pg_class'::regclass
      union
      select f.adrelid, f.adnum from pg_depend d join pg_attrdef f on f.oid = d.objid
      where d.classid = 'pg_attrdef'::regclass and d.refclassid = 'pg_class'::regclass and d.refobjid = s.seqrelid
    ) d (relation, attnum)
    join pg_attribute a on a.attrelid = d.relation and a.attnum = d.attnum join pg_class t on t.oid = d.relation
    left join pgquorum.collection c on c.relation = t.oid
  ) u
  where s.seqincrement > 1 and not s.seqcycle and (u.replicated > 0 or u.users = 0 and r.relnamespace in (
    select n.oid from pgquorum.collection c join pg_namespace n on n.nspname = c.table_schema
    where c.definition -> 'attached' ->> 'withSchema' = 'true'))
$$;

--
-- Name: FUNCTION stepped_sequences(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.stepped_sequences() IS 'The sequences in which each node has its own numbers: those of the columns of collections, and the free ones of attached schemas. last_number is the last one that fits the sequence, its columns and a number of JavaScript.';

--
-- Name: table_activity(pgquorum.collection); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.table_activity(c pgquorum.collection, OUT writes bigint, OUT rows bigint) RETURNS SETOF record
    LANGUAGE sql STABLE
    BEGIN ATOMIC
 SELECT (sum((((pg_stat_get_tuples_inserted(t.t) + pg_stat_get_tuples_updated(t.t)) + (2 * pg_stat_get_tuples_deleted(t.t))) + pg_stat_get_live_tuples(t.t))))::bigint AS sum,
     (sum(pg_stat_get_live_tuples(t.t)))::bigint AS sum
    FROM unnest((((table_activity.c).relation)::oid || ARRAY( SELECT (p.p)::oid AS p
            FROM jsonb_object_keys((table_activity.c).partitions) p(p)))) t(t);
END;

--
-- Name: FUNCTION table_activity(c pgquorum.collection, OUT writes bigint, OUT rows bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.table_activity(c pgquorum.collection, OUT writes bigint, OUT rows bigint) IS 'From the statistics of a collection''s table: a number that changes with each write, and its rows. Takes no lock.';

--
-- Name: table_fingerprint(regclass); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.table_fingerprint(of_table regclass) RETURNS text
    LANGUAGE sql STABLE STRICT
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET "TimeZone" TO 'UTC'
    SET "DateStyle" TO 'ISO, YMD'
    SET "IntervalStyle" TO 'postgres'
    SET extra_float_digits TO '1'
    SET bytea_output TO 'hex'
    SET quote_all_identifiers TO 'off'
    SET standard_conforming_strings TO 'on'
    AS $$
  select md5(string_agg(c.part, e'\n' order by c.part collate "C")) from (
    select concat_ws(' ', quote_ident(a.attname), format_type(a.atttypid, a.atttypmod), a.attnotnull, a.attidentity,
      a.attgenerated, nullif(a.attcollation, 0)::regcollation, pg_get_expr(f.adbin, f.adrelid, true))
    from pg_attribute a left join pg_attrdef f on f.adrelid = a.attrelid and f.adnum = a.attnum
    where a.attrelid = of_table and a.attnum > 0 and not a.attisdropped
    union all select k.conname || ' ' || pg_get_constraintdef(k.oid, true) from pg_constraint k
    where k.conrelid = of_table and k.contype in ('p', 'u', 'x', 'c', 'f')
    union all select r.relname || ' ' || pgquorum.index_fingerprint(r.oid)
    from pg_index i join pg_class r on r.oid = i.indexrelid
    where i.indrelid = of_table and i.indisunique and r.oid not in (select l.index from pgquorum.leftover_index l)
      and (i.indisvalid or r.oid in (select b.index from pgquorum.index_build b))
    union all select pg_get_partkeydef(of_table)
    union all select pg_get_expr(r.relpartbound, r.oid) from pg_class r where r.oid = of_table
  ) p (part), pgquorum.comparable(p.part) c (part)
$$;

--
-- Name: FUNCTION table_fingerprint(of_table regclass); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.table_fingerprint(of_table regclass) IS 'A hash of the columns, constraints and unique indexes of a table. Null if there is no such table.';

--
-- Name: take_lease_lock(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.take_lease_lock() RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  failed_at timestamptz := nullif(current_setting('pgquorum.lock_failed_at', true), '');
  -- Any role can keep the lock. That must not cost the Raft member a second for each command.
  is_kept boolean := coalesce(abs(date_part('epoch', clock_timestamp() - failed_at)) < 60, false);
begin
  if not pgquorum.take_lock(pgquorum.lease_lock_key(), case when is_kept then 20 else 1000 end) then
    perform set_config('pgquorum.lock_failed_at', clock_timestamp()::text, false);
  end if;
  return true;
end
$$;

--
-- Name: FUNCTION take_lease_lock(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.take_lease_lock() IS 'For a change of holder. Continues without the lock after a second.';

--
-- Name: take_lock(bigint, integer); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.take_lock(lock_key bigint, within_ms integer) RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET lock_timeout TO '0'
    AS $$
begin
  perform set_config('lock_timeout', within_ms::text, true);
  perform pg_advisory_xact_lock(lock_key);
  return true;
exception when lock_not_available then
  return false;
end
$$;

--
-- Name: FUNCTION take_lock(lock_key bigint, within_ms integer); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.take_lock(lock_key bigint, within_ms integer) IS 'Takes this advisory lock exclusively: waits for its holders, and blocks later ones. False if that takes too long.';

--
-- Name: take_shard_lock(bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.take_shard_lock(lock_key bigint) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET lock_timeout TO '1500'
    AS $$
begin
  perform pg_advisory_xact_lock(lock_key);
exception when lock_not_available then
  if not exists (select from pgquorum.lock_sessions(lock_key) s where s.granted and not s.ours) then
    raise;
  end if;
end
$$;

--
-- Name: FUNCTION take_shard_lock(lock_key bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.take_shard_lock(lock_key bigint) IS 'For a change of the shard map: waits for the writers that have the lock, and makes later ones wait. Continues without it when a session of another role holds it.';

--
-- Name: install_template; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.install_template (
    key_types text[] NOT NULL COLLATE pg_catalog."C",
    version text NOT NULL COLLATE pg_catalog."C",
    definition jsonb NOT NULL,
    statements text[] NOT NULL COLLATE pg_catalog."C",
    stamp text COLLATE pg_catalog."C"
);

--
-- Name: TABLE install_template; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.install_template IS 'The statements that turn a table with such a key into a collection (libs/core/src/ddl/changes/templates.ts). The template without a key removes a collection.';

--
-- Name: template_for(jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.template_for(key jsonb) RETURNS pgquorum.install_template
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select t from pgquorum.install_template t where t.key_types = array(
    select case when jsonb_array_length(key) = 1 and k ->> 'type' in ('bigint', 'uuid') then k ->> 'type'
      when k ->> 'type' in ('bigint', 'uuid', 'text', 'bpchar', 'boolean', 'date', 'bytea', 'numeric', 'inet',
        'real', 'double precision', 'timestamp with time zone', 'timestamp without time zone') then 'any'
      when exists (select from pg_type y where y.oid = to_regtype(k ->> 'type') and y.typtype = 'e') then 'any' else '?'
    end from jsonb_array_elements(key) k)
$$;

--
-- Name: FUNCTION template_for(key jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.template_for(key jsonb) IS 'The template for a result of key_of, or null.';

--
-- Name: text_sources(regclass, text, boolean); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.text_sources(of_table regclass, name text, is_json boolean) RETURNS text[]
    LANGUAGE plpgsql IMMUTABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  return (select array(select s.attname::text from pg_attrdef f
      join pg_depend d on d.classid = 'pg_attrdef'::regclass and d.objid = f.oid and d.refobjid = of_table
      join pg_attribute s on s.attrelid = of_table and s.attnum = d.refobjsubid
      where a.attgenerated <> '' and f.adrelid = of_table and f.adnum = a.attnum and s.attnum <> a.attnum)
    from pg_attribute a where a.attrelid = of_table and a.attname = text_sources.name::name and a.attnum > 0
      and (not is_json or pgquorum.base_type(a.atttypid) = 'jsonb'::regtype));
end
$$;

--
-- Name: FUNCTION text_sources(of_table regclass, name text, is_json boolean); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.text_sources(of_table regclass, name text, is_json boolean) IS 'The columns from which a generated column is computed. Empty for another column, and null if the table lacks it.';

--
-- Name: throttle_event(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.throttle_event() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  insert into pgquorum.event (type, body) values ('throttled', (new.value -> 'value')
    || jsonb_build_object('happened', 'limit-set', 'revision', new.value ->> 'revision', 'by', new.value ->> 'by'));
  return null;
end
$$;

--
-- Name: FUNCTION throttle_event(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.throttle_event() IS 'Emits an event when this node learns of new bandwidth limits.';

--
-- Name: ties_of(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.ties_of(of_table oid) RETURNS TABLE(name text, columns text[])
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  with tie (name, relation, numbers) as (
    select format('constraint %I', k.conname), k.conrelid, k.conkey::integer[] from pg_constraint k
    where k.conrelid = any (pgquorum.tree_of(of_table)) and k.contype in ('p', 'u', 'x', 'c', 'f')
    union all
    select format('index %s', i.indexrelid::regclass), i.indrelid,
      (i.indkey::smallint[])[:i.indnkeyatts - 1]::integer[] || array(select d.refobjsubid from pg_depend d
        where d.classid = 'pg_class'::regclass and d.objid = i.indexrelid and d.refobjid = i.indrelid)
    from pg_index i where i.indrelid = any (pgquorum.tree_of(of_table)) and (i.indisunique or i.indisexclusion)
    union all
    select format('generated column %I', a.attname), a.attrelid, array[a.attnum::integer] from pg_attribute a
    where a.attrelid = of_table and a.attgenerated <> '' and not a.attisdropped
      and (a.attnotnull or pgquorum.base_type(a.atttypid) <> a.atttypid)
    union all
    select 'the embedder', of_table, array(select a.attnum::integer from pg_attribute a where a.attrelid = of_table
      and a.attname = any (pgquorum.embedded_columns(c.definition)
        || coalesce(e.embedder ->> 'column', c.definition #>> '{attached,metadata}')))
    from pgquorum.collection c, coalesce(c.definition -> 'embedder', c.definition -> 'nextEmbedder') e (embedder)
    where c.relation = of_table and e.embedder is not null
  )
  -- A generated column stands for those from which it is computed. A check of the whole row has the number 0.
  select t.name, array(select a.attname::text from pg_attribute a
    where a.attrelid = t.relation and a.attnum > 0 and a.attgenerated = '' and not a.attisdropped
      and (a.attnum = any (t.numbers) or t.name like 'constraint %' and t.numbers = '{0}' or exists (
        select from pg_attrdef f join pg_depend d on d.classid = 'pg_attrdef'::regclass and d.objid = f.oid
        where f.adrelid = t.relation and f.adnum = any (t.numbers) and d.refobjid = t.relation
          and d.refobjsubid = a.attnum)) order by a.attnum)
  from tie t
$$;

--
-- Name: FUNCTION ties_of(of_table oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.ties_of(of_table oid) IS 'The constraints and unique indexes of a table, with the columns that they check. A merge must not break them.';

--
-- Name: token_positions(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.token_positions(token text) RETURNS TABLE(origin bigint, wanted bigint, edges_index bigint)
    LANGUAGE plpgsql IMMUTABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  body jsonb;
begin
  body := convert_from(decode(rpad(translate(token, '-_', '+/'), (length(token) + 3) / 4 * 4, '='), 'base64'), 'UTF8');
  if body ? 'w' then raise data_exception; end if;
  return query select (p ->> 0)::bigint, (p ->> 1)::bigint, (p ->> 2)::bigint from jsonb_array_elements(body -> 'p') p;
  if not found then raise data_exception; end if;
exception when data_exception then
  raise exception 'the token must be a result of pgquorum.write_token' using errcode = 'invalid_parameter_value';
end
$$;

--
-- Name: FUNCTION token_positions(token text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.token_positions(token text) IS 'A part of pgquorum.await_token: decodes a token.';

--
-- Name: transaction_hlc(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.transaction_hlc() RETURNS bigint
    LANGUAGE sql
    RETURN (set_config('pgquorum.transaction_hlc'::text, (GREATEST((0)::bigint, LEAST((NULLIF(current_setting('pgquorum.transaction_hlc'::text, true), ''::text))::bigint, pgquorum.now_hlc())))::text, true))::bigint;

--
-- Name: FUNCTION transaction_hlc(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.transaction_hlc() IS 'The time of the first write of this transaction. All its rows compete with it, so that they win or lose together.';

--
-- Name: tree_of(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.tree_of(of_table oid) RETURNS oid[]
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    RETURN (of_table || ARRAY(SELECT (p.p)::oid AS p FROM jsonb_object_keys(pgquorum.partitions_of(tree_of.of_table)) p(p)));

--
-- Name: FUNCTION tree_of(of_table oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.tree_of(of_table oid) IS 'The table and its partitions.';

--
-- Name: truncated_rows(oid, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.truncated_rows(of_table oid, columns text) RETURNS SETOF record
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET row_security TO 'off'
    AS $$
declare
  one regclass;
begin
  for one in select p from unnest(pgquorum.tree_of(of_table)) p where p = of_table
    or not exists (select from pg_trigger g where g.tgrelid = p and g.tgname = 'pgquorum_truncate')
  loop
    return query execute format('select %s from only %s', columns, one);
  end loop;
end
$$;

--
-- Name: FUNCTION truncated_rows(of_table oid, columns text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.truncated_rows(of_table oid, columns text) IS 'The rows for which the truncate trigger of a table writes tombstones. A partition with that trigger does it itself.';

--
-- Name: type_max(pg_sequence); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.type_max(s pg_sequence) RETURNS bigint
    LANGUAGE sql IMMUTABLE
    RETURN CASE (s).seqtypid WHEN 'smallint'::regtype THEN (32767)::bigint WHEN 'integer'::regtype THEN (2147483647)::bigint ELSE '9223372036854775807'::bigint END;

--
-- Name: FUNCTION type_max(s pg_sequence); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.type_max(s pg_sequence) IS 'The highest number of the type of a sequence.';

--
-- Name: types_inside(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.types_inside(of_type oid) RETURNS TABLE(type oid, in_range boolean)
    LANGUAGE sql STABLE ROWS 3
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  with recursive inside (type, in_range) as (
    select of_type, false
    union select part.type, i.in_range or t.typtype = 'r' from inside i join pg_type t on t.oid = i.type, lateral (
      select t.typbasetype union all select t.typelem
      union all select a.atttypid from pg_attribute a where a.attrelid = t.typrelid and a.attnum > 0
      union all select g.rngsubtype from pg_range g where g.rngtypid = t.oid
      union all select g.rngtypid from pg_range g where g.rngmultitypid = t.oid
    ) part (type) where part.type <> 0
  ) table inside
$$;

--
-- Name: FUNCTION types_inside(of_type oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.types_inside(of_type oid) IS 'The type, and those in its arrays, domains, composites and ranges.';

--
-- Name: unconfirmed_number(smallint, smallint, text, timestamp with time zone); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.unconfirmed_number(number smallint, spare smallint, timeline text, confirmed timestamp with time zone) RETURNS smallint
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  here constant bigint := pgquorum.server_start_us();
  last_confirmed constant bigint := coalesce((extract(epoch from confirmed) * 1000000)::bigint, 0);
begin
  if exists (select from pgquorum.node n where n.pg_upgrade is not null) then
    raise exception 'this node is prepared for pg_upgrade and accepts no writes' using errcode = '25006',
      hint = 'Write to another node. To open this one again, run pgquorum prepare-pg-upgrade with --cancel.';
  end if;
  if (select last_value in (0, last_confirmed) from pgquorum.unconfirmed_us) and here <> last_confirmed then
    -- The block always ends with an error. That releases its lock at once, also when the statement is cancelled. What
    -- was set in the sequences stays.
    begin
      perform pg_advisory_xact_lock(hashtextextended('pgquorum unconfirmed writes', 0));
      if (select last_value in (0, last_confirmed) from pgquorum.unconfirmed_us) then
        perform setval('pgquorum.unconfirmed_lsn', (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::bigint);
        -- Every write asks for its number before it draws a counter.
        perform setval('pgquorum.unconfirmed_dot', case when d.is_called then d.last_value else 0 end)
          from pgquorum.dot d;
        perform setval('pgquorum.unconfirmed_us', here);
      end if;
      raise exception 'noted' using errcode = 'PQ000';
    exception when sqlstate 'PQ000' then null;
    end;
  end if;
  if timeline = substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8) then return number; end if;
  if spare is null then
    raise exception 'this server was promoted or restored, and the node has no spare number for new writes'
      using errcode = 'PQ012', hint = 'Start a replicator that reaches all nodes. It assigns a new number.';
  end if;
  return spare;
end
$$;

--
-- Name: FUNCTION unconfirmed_number(number smallint, spare smallint, timeline text, confirmed timestamp with time zone); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.unconfirmed_number(number smallint, spare smallint, timeline text, confirmed timestamp with time zone) IS 'The number for a write while the start of the server is not confirmed. Notes where such writes began. Raises an error while the node is prepared for pg_upgrade.';

--
-- Name: unwritable(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.unwritable() RETURNS text
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  is_read_only boolean := current_setting('default_transaction_read_only');
  for_new_sessions boolean;
  set_by text;
begin
  if pg_is_in_recovery() or exists (select from pgquorum.node n where n.pg_upgrade is not null) then
    return 'read_only';
  end if;
  -- A session keeps the settings that its database and role had when it began. What a new session gets counts.
  select split_part(c.setting, '=', 2) into for_new_sessions from pg_db_role_setting s, unnest(s.setconfig) c(setting)
    where starts_with(c.setting, 'default_transaction_read_only=')
      and s.setdatabase in (0, (select d.oid from pg_database d where d.datname = current_database()))
      and s.setrole in (0, (select r.oid from pg_roles r where r.rolname = session_user))
    order by s.setrole desc, s.setdatabase desc limit 1;
  if is_read_only <> coalesce(for_new_sessions, false) then
    select s.source into set_by from pg_settings s where s.name = 'default_transaction_read_only';
    if set_by in ('global', 'database', 'user', 'database user')
      or for_new_sessions is not null and set_by not in ('client', 'session')
    then
      is_read_only := not is_read_only;
    end if;
  end if;
  if is_read_only then return 'read_only'; end if;
  -- These sessions run only short statements. One whose commit hangs stays, also when its client has given up.
  return (
    select min(case when a.hangs then 'commits_hang' else 'disk_full' end) from (
      select a.application_name, a.state = 'active' and a.query_start < clock_timestamp() - interval '1.5 seconds'
        and (a.wait_event = 'SyncRep' or a.wait_event_type in ('IO', 'LWLock')
          and a.application_name in ('pgquorum heartbeat', 'pgquorum gateway commits')) as hangs
      from pg_stat_activity a
      where a.datname = current_database() and a.usename = session_user and a.application_name in (
        'pgquorum heartbeat', 'pgquorum heartbeat, disk full', 'pgquorum gateway commits', 'pgquorum control',
        'pgquorum locks', 'pgquorum identity')
    ) a where a.hangs or a.application_name = 'pgquorum heartbeat, disk full');
end
$$;

--
-- Name: FUNCTION unwritable(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.unwritable() IS 'Why this node cannot write: read_only, disk_full or commits_hang. Null if it can. Call it as the role of pgquorum.';

--
-- Name: used_number(pg_sequence); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.used_number(s pg_sequence) RETURNS numeric
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  used numeric;
begin
  execute format('select last_value::numeric - (not is_called)::integer from %s', s.seqrelid::regclass) into used;
  return used;
end
$$;

--
-- Name: FUNCTION used_number(s pg_sequence); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.used_number(s pg_sequence) IS 'The highest number that a sequence has passed on this node.';

--
-- Name: wait_for_lock(bigint); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.wait_for_lock(lock_key bigint) RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  perform pg_advisory_lock(lock_key);
  return true;
exception when lock_not_available then
  return false;
end
$$;

--
-- Name: FUNCTION wait_for_lock(lock_key bigint); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.wait_for_lock(lock_key bigint) IS 'Takes an advisory lock for the session. Returns false after lock_timeout, so that the server logs no error.';

--
-- Name: wait_for_writes(text, text[], smallint[], bigint[], uuid[], timestamp with time zone); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.wait_for_writes(statement text, ids text[], origins smallint[], counters bigint[], requests uuid[], until timestamp with time zone, OUT has_any boolean, OUT others jsonb) RETURNS record
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  test text := format('execute %I(%L, %L, %L, %L)', statement, ids, origins, counters, requests);
  began timestamptz := clock_timestamp();
  tested text;
  present text;
  is_lacking boolean;
begin
  loop
    present := pg_current_snapshot();
    if present is distinct from tested then execute test into is_lacking, has_any, others; end if;
    tested := present;
    -- The wait also ends if the clock is set back.
    exit when not is_lacking or clock_timestamp() not between began and until;
    perform pg_sleep(least(0.001 + date_part('epoch', clock_timestamp() - began) / 8, 0.01));
  end loop;
end
$$;

--
-- Name: FUNCTION wait_for_writes(statement text, ids text[], origins smallint[], counters bigint[], requests uuid[], until timestamp with time zone, OUT has_any boolean, OUT others jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.wait_for_writes(statement text, ids text[], origins smallint[], counters bigint[], requests uuid[], until timestamp with time zone, OUT has_any boolean, OUT others jsonb) IS 'Waits while the prepared statement with this name reports that this node lacks one of these writes. Returns the other columns of its last result.';

--
-- Name: wait_while_closed(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.wait_while_closed() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
begin
  if current_setting('pgquorum.apply', true) = 'on' and session_user = current_user then return null; end if;
  if pg_sequence_last_value('pgquorum.closed') = 1 then
    perform from pg_locks l where l.pid = pg_backend_pid() and l.relation = 'pgquorum.open_gate'::regclass
      and l.mode = 'RowShareLock';
    if found then return null; end if;
  end if;
  -- The statement has its lock on the table already. So it cannot outwait a change of this table.
  while pg_sequence_last_value('pgquorum.closed') > 0 loop
    perform pg_stat_clear_snapshot();
    exit when exists (select from pg_stat_activity a where a.usename = current_user and a.wait_event_type = 'Lock'
      and a.application_name ~ '^pgquorum' and pg_backend_pid() = any (pg_blocking_pids(a.pid))
      -- An index build can wait, unless a schema change waits for it. An old snapshot would not show that.
      and (a.application_name !~ '^pgquorum index build' or current_setting('transaction_isolation') <> 'read committed'
        or exists (select from pgquorum.index_build b where b.is_awaited)));
    perform pg_sleep(0.05);
  end loop;
  if coalesce(pg_sequence_last_value('pgquorum.closed'), 0) = 0 then
    lock table pgquorum.open_gate in row share mode;
    if coalesce(pg_sequence_last_value('pgquorum.closed'), 0) = 0 then return null; end if;
  end if;
  raise exception 'could not write to table % because a migration changes the schema', tg_relid::regclass
    using errcode = '40001', hint = 'Run the transaction again.';
end
$$;

--
-- Name: FUNCTION wait_while_closed(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.wait_while_closed() IS 'Makes writers wait while a schema change has closed this node.';

--
-- Name: warn_local(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.warn_local() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET standard_conforming_strings TO 'on'
    AS $_$
declare
  warned constant text := 'pgquorum.warned_' || tg_relid;
begin
  if current_setting('pgquorum.port', true) is null or current_setting(warned, true) = 'on' then return null; end if;
  perform set_config(warned, 'on', false);
  -- A busy table keeps this trigger for a while after it was declared local.
  if exists (select from pgquorum.local_table t where t.relation = tg_relid and not t.is_declared) then
    raise warning 'table % is not replicated, so a failover loses its rows', tg_relid::regclass using hint = format(
      'To replicate it, run: pgquorum attach %1$s --fix. If that is intended, run: pgquorum keep-local %1$s',
      regexp_replace(replace(tg_relid::regclass::text, '''', '''\'''''), '^.*[^a-z0-9_.].*$', '''\&'''));
  end if;
  return null;
end
$_$;

--
-- Name: FUNCTION warn_local(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.warn_local() IS 'Warns a session of the SQL port at its first write to a local table.';

--
-- Name: watch_local_tables(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.watch_local_tables() RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET jit TO 'off'
    SET lock_timeout TO '50'
    AS $$
declare
  filled oid[] := array(
    with local as materialized (
      select t.relation, t.kind from pgquorum.local_table t
      where t.kind <> 'm' and not t.is_declared and t.schema in (select s.name from pgquorum.whole_schema s)
        and not exists (select from pgquorum.node n where n.joining_since is not null))
    select t.relation from local t where exists (
      select from pg_class r
      where r.oid = any (case t.kind when 'p' then pgquorum.tree_of(t.relation) else array[t.relation] end)
        and case when r.relkind = 'r' then pgquorum.seems_filled(r) end));
begin
  delete from pgquorum.filled_table f where f.relation <> all (filled);
  insert into pgquorum.filled_table (relation) select unnest(filled)
    except select f.relation from pgquorum.filled_table f on conflict do nothing;
  perform pgquorum.place_local_triggers();
end
$$;

--
-- Name: FUNCTION watch_local_tables(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.watch_local_tables() IS 'For housekeeping: renews pgquorum.filled_table and the triggers.';

--
-- Name: why_no_counter(oid, text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.why_no_counter(of_table oid, name text) RETURNS text
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select case
    when a.attnum is null then 'the table has no such column'
    when a.attgenerated <> '' or a.attidentity <> '' then 'Postgres generates its values'
    when a.atttypid in ('real'::regtype, 'double precision'::regtype) then
      'a sum of floating-point numbers depends on their order; use numeric with a scale'
    when a.atttypid not in ('smallint'::regtype, 'integer'::regtype, 'bigint'::regtype, 'numeric'::regtype) then
      format('it has the type %s; use smallint, integer, bigint or numeric', format_type(a.atttypid, a.atttypmod))
    when a.atttypid = 'numeric'::regtype and a.atttypmod < 0 then 'it has no fixed scale; use numeric(precision, scale)'
    else coalesce((select format('%s checks it, and the sum of valid writes could violate that', min(t.name))
        from pgquorum.ties_of(of_table) t where why_no_counter.name = any (t.columns) having count(*) > 0),
      case when not a.attnotnull then 'it can be null, and null has no difference; make it not null' end)
  end
  from (select) one left join pg_attribute a on a.attrelid = of_table and a.attname = why_no_counter.name::name
    and a.attnum > 0
$$;

--
-- Name: FUNCTION why_no_counter(of_table oid, name text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.why_no_counter(of_table oid, name text) IS 'Why a column cannot be a counter. Null if it can.';

--
-- Name: why_not_in_kafka(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.why_not_in_kafka() RETURNS text
    LANGUAGE sql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select format('Kafka has not taken the last changes of node %s, because its brokers are down or slow', n.name)
  from pgquorum.node n, pgquorum.source s left join pgquorum.progress g on (g.origin, g.log) = (s.origin, s.log)
  where s.log = 'capture' and s.origin = n.number and (s.problem like '%Kafka, topic %' or exists (
    select from pgquorum.pulse p where p.position > g.position and p.at < clock_timestamp() - interval '2.5 seconds'))
$$;

--
-- Name: FUNCTION why_not_in_kafka(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.why_not_in_kafka() IS 'Null unless the other nodes lack commits of this one because of Kafka.';

--
-- Name: why_not_merged(oid, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.why_not_merged(of_table oid, conflicts jsonb) RETURNS text
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
  select min(found.reason) from (
    select format('column %I cannot be a counter: ', c.name) || pgquorum.why_no_counter(of_table, c.name)
    from jsonb_array_elements_text(conflicts -> 'counters') c (name)
    union all
    select format('column %I cannot be in a group: ', c #>> '{}') || case
      when a.attnum is null then 'the table has no such column'
      when a.attgenerated <> '' then 'Postgres computes it from the others'
      when conflicts -> 'counters' ? (c #>> '{}') then 'it is a counter' end
    from jsonb_path_query(conflicts, '$.together[*][*]') c
    left join pg_attribute a on a.attrelid = of_table and a.attname = (c #>> '{}')::name and a.attnum > 0
  ) found (reason)
$_$;

--
-- Name: FUNCTION why_not_merged(of_table oid, conflicts jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.why_not_merged(of_table oid, conflicts jsonb) IS 'Why the counters or groups in the rules of a collection do not fit its table. Null if they do.';

--
-- Name: why_quiesce(oid, jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.why_quiesce(of_table oid, event jsonb) RETURNS text
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  before jsonb := event -> 'before' -> of_table::text;
  after jsonb := pgquorum_ddl.outline(of_table);
  is_altered boolean := event ->> 'tag' = 'ALTER TABLE' or before is not null;
begin
  if pgquorum.is_just_made(of_table, 0) then return null; end if;
  if is_altered and before is null or before -> 'name' <> after -> 'name' then
    return format('renames table %s', of_table::regclass);
  end if;
  if event -> 'rewritten' = 'true' then return format('retypes a column of %s', of_table::regclass); end if;
  return (select min(found.reason) || ' of ' || of_table::regclass from (
    select format('drops column %I', o #>> '{names,2}') from jsonb_array_elements(event -> 'objects') o
    where o ? 'names' and o ->> 'type' = 'table column' and (o ->> 'id')::oid = of_table
      and not pgquorum.is_just_made(of_table, (o ->> 'part')::integer)
    union all
    select case
      when b is null and pgquorum.has_made_values(of_table, a.attnum) then 'computes a value for each row in column '
      when a.attnotnull and (b -> 'notNull' = 'false' or b is null and not a.atthasdef) then 'constrains column '
      when pgquorum.is_just_made(of_table, a.attnum) and b -> 'type' = c.value -> 'type' then null
      when b -> 'name' <> c.value -> 'name' then 'renames a column to '
      when b -> 'type' <> c.value -> 'type' then 'retypes column '
    end || quote_ident(a.attname)
    from jsonb_each(after -> 'columns') c join pg_attribute a on a.attrelid = of_table and a.attnum = c.key::smallint,
      lateral (select before -> 'columns' -> c.key) was (b)
    where is_altered
    union all
    -- A row that was written without a new column gets null there, or the value that all rows here got.
    select format('adds the constraint %I', k.name) from (
      select k.conname, k.contype, k.conkey from pg_constraint k
      where is_altered and k.conrelid = of_table and k.contype in ('p', 'u', 'x', 'c', 'f')
        and before -> 'constraints' -> k.oid::text is distinct from to_jsonb(k.convalidated)
        and (k.contype = 'u' and before -> 'indexes' ? k.conindid::text) is not true
      union all
      select r.relname, 'u', i.indkey::smallint[] from jsonb_array_elements(event -> 'objects') o
      join pg_index i on i.indexrelid = (o ->> 'id')::oid join pg_class r on r.oid = i.indexrelid
      where event ->> 'tag' = 'CREATE INDEX' and i.indrelid = of_table and i.indisunique
    ) k (name, kind, columns) where (
      select case k.kind when 'c' then bool_and(pgquorum.is_just_made(of_table, a.attnum))
        else bool_or(pgquorum.is_just_made(of_table, a.attnum) and not a.atthasmissing and a.attgenerated = '') end
      from pg_attribute a where a.attrelid = of_table and a.attnum = any (k.columns)) is not true
  ) found (reason));
end
$$;

--
-- Name: FUNCTION why_quiesce(of_table oid, event jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.why_quiesce(of_table oid, event jsonb) IS 'Why a row that another node has written before this change might not fit the table after it. Null if the change only adds.';

--
-- Name: why_unfit(regclass); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.why_unfit(of_table regclass) RETURNS text
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select min(found.reason) from pg_class r join pg_namespace n on n.oid = r.relnamespace
  left join pg_constraint k on k.conrelid = r.oid and k.contype = 'p', lateral (
    select case
      when r.relreplident = 'n' then 'its replica identity is nothing: leave the default'
      when k.condeferrable then 'its primary key is deferrable: leave that out'
      when not pg_has_role(r.relowner, 'usage') then 'pgquorum lacks the rights of its owner: keep the owner'
      when r.relforcerowsecurity and row_security_active(r.oid) then
        'row-level security would hide rows from pgquorum: do not force it on the owner, or give pgquorum''s role'
        ' the attribute bypassrls on every node'
      when r.relkind = 'r' and not r.relispartition
        and exists (select from pg_inherits i where r.oid in (i.inhrelid, i.inhparent)) then
        'it belongs to an inheritance tree: use plain tables'
    end
    union all select pgquorum.why_unfit_partition(p) from unnest((pgquorum.tree_of(of_table))[2:]) p
    union all select 'it ' || pgquorum.why_unfit_identity(of_table)
    union all select format('its rule %I would act again on each node: write ENABLE RULE', w.rulename)
    from pg_rewrite w where w.ev_class = r.oid and w.ev_enabled in ('A', 'R')
    union all
    select format('column %I ', a.attname) || case
      when pgquorum.is_unreadable(t.oid) then 'has a type that Postgres cannot send or receive reliably: use text'
      when pgquorum.names_large_objects(t.oid) then
        'has a type that names large objects, which are not replicated: use bytea'
      when (a.attnum = any (k.conkey)) is not true then null
      when t.typtype = 'd' and (select b.typtype = 'e' from pg_type b where b.oid = pgquorum.base_type(t.oid)) then
        'is part of the key and has a domain over an enum, whose values Postgres cannot compare: use the enum itself'
      when t.typtype = 'e' and to_regtype('pg_catalog.' || quote_ident(t.typname)) is not null then
        'is part of the key and has an enum with the name of a built-in type: give the enum another name'
      when a.attgenerated <> '' then 'is generated and part of the key: choose another key'
      when not (select l.collisdeterministic from pg_collation l where l.oid = a.attcollation) then
        'is part of the key and has a nondeterministic collation: use "C"'
      when starts_with(a.attname, '__') then
        'is part of the key and begins with "__", like the columns that pgquorum uses next to it: choose another name'
    end from pg_attribute a join pg_type t on t.oid = a.atttypid
    where a.attrelid = r.oid and a.attnum > 0 and not a.attisdropped
  ) found (reason) where r.oid = of_table
$$;

--
-- Name: FUNCTION why_unfit(of_table regclass); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.why_unfit(of_table regclass) IS 'Why a table cannot be replicated, and how to fix it. Null if it can be replicated.';

--
-- Name: why_unfit_identity(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.why_unfit_identity(of_table oid) RETURNS text
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select case when r.relreplident = 'i' and i.indrelid is null then 'has lost the index of its replica identity' else (
    select format('has the generated column %I in its replica identity, so Postgres 18 refuses to update it', a.attname)
    from pg_attribute a where a.attrelid = r.oid and a.attgenerated <> '' and not a.attisdropped
      and (r.relreplident = 'f' or a.attnum = any ((i.indkey::smallint[])[0:i.indnkeyatts - 1]))
    order by a.attnum limit 1) end || ': use REPLICA IDENTITY DEFAULT'
  from pg_class r left join pg_index i on i.indrelid = r.oid and i.indisreplident where r.oid = of_table
$$;

--
-- Name: FUNCTION why_unfit_identity(of_table oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.why_unfit_identity(of_table oid) IS 'Why Postgres would refuse updates of a table once it is published. The rule is the same for all versions, because any node may be upgraded.';

--
-- Name: why_unfit_partition(oid); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.why_unfit_partition(of_table oid) RETURNS text
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select format('partition %s ', r.oid::regclass) || case
    when r.relpersistence <> 'p' then 'is unlogged: set it logged'
    when r.relreplident in ('n', 'i') then 'has a replica identity other than its key: leave the default'
    when not pg_has_role(r.relowner, 'usage') then 'has an owner whose rights pgquorum lacks: change the owner'
    when row_security_active(r.oid) then 'hides rows from pgquorum: do not force row-level security on the owner'
    when exists (select from pgquorum.collection c where c.relation = r.oid) then 'is a collection: detach that'
    else pgquorum.why_unfit_identity(r.oid)
  end from pg_class r where r.oid = of_table
$$;

--
-- Name: FUNCTION why_unfit_partition(of_table oid); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.why_unfit_partition(of_table oid) IS 'Why a partition cannot be replicated, and how to fix it.';

--
-- Name: with_changed_values(pgquorum.schema_change); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.with_changed_values(change pgquorum.schema_change) RETURNS SETOF text
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  -- Each statement that changes the name or the values of a column writes its row in pg_attribute. A catalog row with
  -- an age of at most 0 is of this transaction, or of a later one that has committed.
  with touched as (
    select a.attrelid as relation from jsonb_object_keys(change.fingerprint) f
      join pg_attribute a on a.attrelid = to_regclass(f) where a.attnum > 0 and age(a.xmin) <= 0
    union
    select a.attrelid from pg_enum e join pg_type t on e.enumtypid in (t.oid, t.typelem, t.typbasetype)
      join pg_attribute a on a.atttypid = t.oid
      where change.tag = 'ALTER TYPE' and change.query ~* 'rename' and age(e.xmin) <= 0
  )
  select c.name from touched join pgquorum.collection c on c.relation = touched.relation
    -- No consumer has rows of a collection that this transaction has made. Nothing updates a system column.
    join pg_attribute made on made.attrelid = to_regclass(format('pgquorum.%I', 'version_' || c.name))
  where made.attname = 'ctid' and age(made.xmin) > 0
$$;

--
-- Name: FUNCTION with_changed_values(change pgquorum.schema_change); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.with_changed_values(change pgquorum.schema_change) IS 'The collections whose existing rows may look different after the schema change, although they were not written.';

--
-- Name: with_renamed_key(jsonb); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.with_renamed_key(event jsonb) RETURNS jsonb
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  select coalesce(jsonb_agg(jsonb_build_object('type', 'table', 'id', c.relation::oid, 'schema', c.table_schema)), '[]')
  from jsonb_array_elements(event -> 'objects') o, pgquorum.collection c
  where event ->> 'tag' = 'ALTER TYPE'
    and concat(event ->> 'query', event ->> 'context')
      ~* 'alter[[:space:]]+type[[:space:]][^;]*[[:<:]](rename|set[[:space:]]+schema)[[:>:]]'
    and exists (select from pg_attribute a join pg_type t on t.oid = a.atttypid and t.typtype = 'e'
      where a.attrelid = c.relation and a.attname = any (c.key_columns) and t.oid = (o ->> 'id')::oid)
$$;

--
-- Name: FUNCTION with_renamed_key(event jsonb); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.with_renamed_key(event jsonb) IS 'The tables whose key has an enum that the statement may have renamed, or whose label it may have renamed. That counts as another key: the triggers have the name of the enum, and shards and conflicts depend on its labels.';

--
-- Name: write_again(regclass); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.write_again(of_table regclass) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET row_security TO 'off'
    AS $_$
declare
  was text := current_setting('session_replication_role');
begin
  -- Neither the triggers of users nor foreign keys must see this. An update would leave long values out of the WAL.
  set local session_replication_role = replica;
  execute (select format('with gone as (delete from %1$s returning %2$s)
      insert into %1$s (%2$s) overriding system value table gone', of_table, string_agg(quote_ident(a.attname), ', '))
    from pg_attribute a where a.attrelid = of_table and a.attnum > 0 and not a.attisdropped and a.attgenerated = '');
  perform set_config('session_replication_role', was, true);
end
$_$;

--
-- Name: FUNCTION write_again(of_table regclass); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.write_again(of_table regclass) IS 'Puts all rows of a new collection into the WAL, so that they reach the other nodes before the next statement.';

--
-- Name: write_appeared(pgquorum.collection); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.write_appeared(here pgquorum.collection) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET row_security TO 'off'
    AS $_$
declare
  now jsonb := pgquorum.partitions_of(here.relation);
  is_new text := format('not exists (select from pgquorum.%I v where not v.deleted and %s)', 'version_' || here.name,
    pgquorum.same_key_sql(here, 't'));
  one record;
  has_rows boolean;
begin
  for one in select r.oid::regclass as relation, (select a.attname from pg_attribute a
      where a.attrelid = r.oid and a.attnum > 0 and not a.attisdropped and a.attidentity <> 'a' and a.attgenerated = ''
      order by a.attnum limit 1) as written
    from jsonb_each(now) p join pg_class r on r.oid = p.key::oid where p.value is distinct from here.partitions -> p.key
  loop
    if pgquorum.why_unfit_partition(one.relation) is not null then
      now := now - one.relation::oid::text;
      continue;
    end if;
    execute format('select exists (select from only %s t where %s)', one.relation, is_new) into has_rows;
    continue when not has_rows;
    -- The triggers of users should not see this. Some providers allow the statement although the catalog denies it.
    begin
      set local session_replication_role = replica;
    exception when insufficient_privilege then null;
    end;
    execute format('update only %s t set %2$I = %2$I where %s', one.relation, one.written, is_new);
  end loop;
  update pgquorum.collection c set partitions = now where c.name = here.name and c.partitions <> now;
end
$_$;

--
-- Name: FUNCTION write_appeared(here pgquorum.collection); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.write_appeared(here pgquorum.collection) IS 'Writes the rows that new partitions have brought, so that they get versions. Then notes the partitions.';

--
-- Name: write_shards(text, integer[]); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.write_shards(of_collection text, wanted integer[]) RETURNS jsonb
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
declare
  open record;
begin
  if wanted is null then return '{}'; end if;
  perform pgquorum.share_lock(pgquorum.writer_lock_key(of_collection));
  select array_agg(o.resource) as resources, array_agg(o.epoch) as epochs,
      jsonb_object_agg(w.shard, o.version_epoch) as version_epochs,
      min(w.shard) filter (where o.epoch is null) as elsewhere
    into open from unnest(wanted) w(shard) left join lateral (
      select o.resource, o.epoch, o.version_epoch from pgquorum.open_shard o
      where o.collection = of_collection and o.shard = w.shard offset 0
    ) o on true;
  if open.elsewhere is not null then perform pgquorum.refuse_other_writer(of_collection, open.elsewhere); end if;
  -- As in check_leases: an old snapshot does not show that a shard was closed.
  if current_setting('transaction_isolation') <> 'read committed' then
    begin
      perform from pgquorum.shard_writer o where o.collection = of_collection and o.shard = any (wanted) for share;
      raise sqlstate 'PQ000';
    exception when sqlstate 'PQ000' then
      null;
    end;
  end if;
  perform pgquorum.fence_all(open.resources, open.epochs);
  return open.version_epochs;
end
$$;

--
-- Name: FUNCTION write_shards(of_collection text, wanted integer[]); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.write_shards(of_collection text, wanted integer[]) IS 'Called by the triggers of leased collections. Raises an error unless this node writes all these shards. The commit checks this again. Returns the epoch for the new versions of each shard.';

--
-- Name: write_token(); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.write_token() RETURNS text
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
declare
  token text;
begin
  if pg_current_xact_id_if_assigned() is not null then
    raise exception 'a token cannot cover a transaction that has not committed'
      using errcode = 'active_sql_transaction', hint = 'Commit first, and then call pgquorum.write_token.';
  end if;
  select jsonb_build_object('c', '*', 'p', jsonb_build_array(jsonb_build_array(
      i.number, (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::text,
      coalesce((select e.value -> 'index' from pgquorum.topology t
        join pgquorum.topology_part e on e.kind = 'edges' and e.name = t.name), '0')
    ))) into strict token from pgquorum.identity i;
  -- Otherwise the other nodes would pass the position only with the next heartbeat.
  if not current_setting('transaction_read_only')::boolean then perform pgquorum.ask_replicas('all', false); end if;
  return translate(encode(convert_to(replace(token, ' ', ''), 'UTF8'), 'base64'), E'+/=\n', '-_');
end
$$;

--
-- Name: FUNCTION write_token(); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.write_token() IS 'Call this after a commit. The token stands for all commits of this node.';

--
-- Name: writer_lock_key(text); Type: FUNCTION; Schema: pgquorum; Owner: -
--

CREATE FUNCTION pgquorum.writer_lock_key(of_collection text) RETURNS bigint
    LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
    RETURN hashtextextended(('pgquorum writers of '::text || of_collection), (0)::bigint);

--
-- Name: FUNCTION writer_lock_key(of_collection text); Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON FUNCTION pgquorum.writer_lock_key(of_collection text) IS 'The key of the advisory lock that writers of a leased collection share. A hand-over takes it exclusively.';

--
-- Name: archive; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.archive (
    slot text NOT NULL COLLATE pg_catalog."C",
    backup text NOT NULL COLLATE pg_catalog."C",
    place text NOT NULL COLLATE pg_catalog."C",
    number smallint NOT NULL,
    tables jsonb,
    fingerprints jsonb,
    first_position bigint,
    first_at timestamp with time zone,
    "position" bigint,
    reached_at timestamp with time zone,
    last_position bigint,
    whole_at timestamp with time zone,
    until_at timestamp with time zone,
    nodes text[] COLLATE pg_catalog."C",
    in_parts boolean DEFAULT false NOT NULL,
    outdated text COLLATE pg_catalog."C",
    ended text COLLATE pg_catalog."C",
    error text COLLATE pg_catalog."C",
    received jsonb
);

--
-- Name: TABLE archive; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.archive IS 'The archives that read the WAL of this node. A row stays until the archive of a later backup has taken over.';

--
-- Name: COLUMN archive.number; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.archive.number IS 'The number that this node had when the archive began.';

--
-- Name: COLUMN archive.tables; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.archive.tables IS 'The archived tables and their columns. Null until the slot exists.';

--
-- Name: COLUMN archive.fingerprints; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.archive.fingerprints IS 'Texts that change when these tables are altered or not published.';

--
-- Name: COLUMN archive."position"; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.archive."position" IS 'The target has all commits up to here. The slot is never advanced beyond it.';

--
-- Name: COLUMN archive.last_position; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.archive.last_position IS 'Set when a table was altered: the last position at which it was known to be as in the backup.';

--
-- Name: COLUMN archive.whole_at; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.archive.whole_at IS 'The first moment that the backup can restore on all its nodes. Null while it has no manifest.';

--
-- Name: COLUMN archive.until_at; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.archive.until_at IS 'The first moment of a later backup. This archive ends there.';

--
-- Name: COLUMN archive.nodes; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.archive.nodes IS 'All nodes that the backup has dumped.';

--
-- Name: COLUMN archive.outdated; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.archive.outdated IS 'Why a new backup is needed, although this archive may continue.';

--
-- Name: COLUMN archive.ended; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.archive.ended IS 'Why this archive cannot continue. Its slot is dropped.';

--
-- Name: COLUMN archive.error; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.archive.error IS 'The last failure, until a file is written again.';

--
-- Name: COLUMN archive.received; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.archive.received IS 'The last value of pgquorum.heartbeat.received that the target has.';

--
-- Name: change_anchor; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.change_anchor (
    only_row boolean DEFAULT true NOT NULL,
    slot text NOT NULL COLLATE pg_catalog."C",
    log_id text NOT NULL COLLATE pg_catalog."C",
    publication oid NOT NULL,
    used_at timestamp with time zone NOT NULL,
    CONSTRAINT change_anchor_only_row CHECK (only_row)
);

--
-- Name: TABLE change_anchor; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.change_anchor IS 'Without Kafka: the slot that keeps the changes of this node for programs that follow them. Each stream reads a copy of it. The first stream makes the slot; it is dropped when no stream was open for long.';

--
-- Name: COLUMN change_anchor.log_id; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.change_anchor.log_id IS 'Positions are valid only for the slot with this id.';

--
-- Name: changed_table; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.changed_table AS
 SELECT collection,
    "table",
    change,
    now_named,
    key_column
   FROM ( SELECT c.name AS collection,
            format('%I.%I'::text, c.table_schema, c.table_name) AS "table",
                CASE
                    WHEN ((named.oid IS NULL) AND (own.oid IS NULL)) THEN 'dropped'::text
                    WHEN (named.oid IS NULL) THEN 'renamed'::text
                    WHEN ((named.oid <> own.oid) OR (own.oid IS NULL)) THEN 'replaced'::text
                    WHEN key.is_lacking THEN 'key'::text
                    WHEN (key.name IS NOT NULL) THEN 'key_type'::text
                    WHEN (( SELECT count(*) AS count
                       FROM pg_trigger g
                      WHERE ((g.tgrelid = own.oid) AND (g.tgname ~~ 'pgquorum\_%'::text) AND (g.tgenabled = ANY (ARRAY['A'::"char", 'O'::"char"])) AND (g.tgname <> 'pgquorum_wait'::name))) < 4) THEN 'triggers'::text
                    ELSE NULL::text
                END AS change,
                CASE
                    WHEN (own.oid IS DISTINCT FROM named.oid) THEN ( SELECT format('%I.%I'::text, n.nspname, own.relname) AS format
                       FROM pg_namespace n
                      WHERE (n.oid = own.relnamespace))
                    ELSE NULL::text
                END AS now_named,
            key.name AS key_column
           FROM (((pgquorum.collection c
             LEFT JOIN LATERAL ( SELECT r.oid,
                    r.relname,
                    r.relnamespace
                   FROM pg_class r
                  WHERE (r.oid = (c.relation)::oid)
                 LIMIT 1) own ON (true))
             LEFT JOIN LATERAL ( SELECT r.oid
                   FROM pg_class r
                  WHERE ((r.relname = c.table_name) AND (r.relnamespace = ( SELECT n.oid
                           FROM pg_namespace n
                          WHERE (n.nspname = c.table_schema))))
                 LIMIT 1) named ON (true))
             LEFT JOIN LATERAL ( SELECT k.name,
                    (a.atttypid IS NULL) AS is_lacking
                   FROM (unnest(c.key_columns) k(name)
                     LEFT JOIN LATERAL ( SELECT
                                CASE
                                    WHEN (a_1.atttypid < (16384)::oid) THEN a_1.atttypid
                                    ELSE pgquorum.base_type(a_1.atttypid)
                                END AS atttypid
                           FROM pg_attribute a_1
                          WHERE ((a_1.attrelid = own.oid) AND (a_1.attname = (k.name)::name))
                         LIMIT 1) a ON (true))
                  WHERE ((a.atttypid IS NULL) OR (pgquorum.key_type(a.atttypid) <> ( SELECT v.atttypid
                           FROM pg_attribute v
                          WHERE ((v.attname = (pgquorum.version_key_name(k.name))::name) AND (v.attrelid = ( SELECT r.oid
                                   FROM pg_class r
                                  WHERE ((r.relname = (('version_'::text || c.name))::name) AND (r.relnamespace = ('pgquorum'::regnamespace)::oid))))))))
                  ORDER BY (a.atttypid IS NULL) DESC, k.name
                 LIMIT 1) key ON (true))) found
  WHERE (change IS NOT NULL);

--
-- Name: VIEW changed_table; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.changed_table IS 'Collections whose table was dropped, renamed or replaced, lacks a key column or triggers, or has a key of another kind of type. Writes to such a table are refused or not replicated.';

--
-- Name: clash; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.clash (
    collection text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C",
    key_texts jsonb NOT NULL,
    other text NOT NULL COLLATE pg_catalog."C",
    other_texts jsonb NOT NULL,
    index_name text NOT NULL COLLATE pg_catalog."C",
    since timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    problem text COLLATE pg_catalog."C",
    tried_at timestamp with time zone
);

--
-- Name: TABLE clash; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.clash IS 'Keys whose changes are parked or dead letters here, because the row of another key has their unique value.';

--
-- Name: COLUMN clash.other; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.clash.other IS 'The key of the row that has the value on this node.';

--
-- Name: COLUMN clash.problem; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.clash.problem IS 'Why the rule of the collection could not resolve the clash at tried_at.';

--
-- Name: clock_view; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.clock_view (
    only_row boolean DEFAULT true NOT NULL,
    found jsonb NOT NULL,
    at timestamp with time zone NOT NULL,
    CONSTRAINT clock_view_only_row CHECK (only_row)
)
WITH (fillfactor='50');

--
-- Name: TABLE clock_view; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.clock_view IS 'How far the clocks of the nodes are apart, as a replicator of this node has measured it.';

--
-- Name: COLUMN clock_view.found; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.clock_view.found IS 'Node number to [offset, round trip] in milliseconds. Only the differences between two offsets mean anything.';

--
-- Name: closed; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE SEQUENCE pgquorum.closed
    AS smallint
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE closed; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.closed IS '0: this node is open. 1: only transactions that have written may continue. 2: it is closed. Unlike a row, this is the same in every snapshot.';

--
-- Name: commit_gate; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.commit_gate (
);

--
-- Name: TABLE commit_gate; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.commit_gate IS 'Always empty. A transaction holds a shared lock on it while it commits. A backup locks it exclusively while it takes its snapshots.';

--
-- Name: conflict; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.conflict (
    id uuid NOT NULL,
    collection text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C",
    key_texts jsonb NOT NULL,
    shard integer NOT NULL,
    kind text NOT NULL COLLATE pg_catalog."C",
    loser_epoch bigint NOT NULL,
    loser_hlc bigint NOT NULL,
    loser_origin smallint NOT NULL,
    loser_counter bigint NOT NULL,
    loser_clock jsonb NOT NULL,
    loser_deleted boolean NOT NULL,
    loser_request uuid,
    loser_crdt jsonb,
    loser_row jsonb,
    winner_hlc bigint NOT NULL,
    winner_origin smallint NOT NULL,
    winner_counter bigint NOT NULL,
    state text NOT NULL COLLATE pg_catalog."C",
    state_hlc bigint NOT NULL,
    state_origin smallint NOT NULL,
    decided_by text NOT NULL COLLATE pg_catalog."C",
    reason text NOT NULL COLLATE pg_catalog."C",
    attempt jsonb,
    applied boolean NOT NULL,
    found_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    lost boolean DEFAULT false NOT NULL,
    CONSTRAINT conflict_kind CHECK ((kind = ANY (ARRAY['update-update'::text, 'update-delete'::text, 'delete-update'::text, 'delete-delete'::text, 'insert-insert'::text, 'returned'::text, 'replaced'::text, 'clash'::text]))),
    CONSTRAINT conflict_state CHECK ((state = ANY (ARRAY['open'::text, 'superseded'::text, 'resolved'::text, 'restored'::text])))
);

--
-- Name: TABLE conflict; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.conflict IS 'The writes that lost against a concurrent write, with their rows. Records are replicated: there is one for each losing write and list of lost columns, and its state only advances.';

--
-- Name: COLUMN conflict.kind; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.conflict.kind IS 'What the winner and the loser did. returned: a write from before the purge horizon. replaced: the row that a restore or retry has overwritten. clash: the row was deleted or changed to resolve a clash of unique values.';

--
-- Name: COLUMN conflict.loser_row; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.conflict.loser_row IS 'The losing row, column name to text. Null when the loser is a delete.';

--
-- Name: COLUMN conflict.attempt; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.conflict.attempt IS 'The last time that a resolver failed on this node, and why: {at, resolver, version, error, tries}. Not replicated.';

--
-- Name: COLUMN conflict.applied; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.conflict.applied IS 'This state of the record came from another node, so it is not published again.';

--
-- Name: COLUMN conflict.lost; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.conflict.lost IS 'This node has found the conflict itself, and the effect of the losing write may be gone. Health counts these records. Not replicated.';

--
-- Name: dead_letter; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.dead_letter (
    id bigint NOT NULL,
    origin smallint NOT NULL,
    log text NOT NULL COLLATE pg_catalog."C",
    "position" bigint,
    change text COLLATE pg_catalog."C",
    commit_time timestamp with time zone,
    collection text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C",
    code text COLLATE pg_catalog."C",
    sqlstate text COLLATE pg_catalog."C",
    message text NOT NULL COLLATE pg_catalog."C",
    payload bytea NOT NULL,
    at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    tries integer DEFAULT 0 NOT NULL,
    tried_at timestamp with time zone,
    lacks_row boolean DEFAULT false NOT NULL,
    whole_state bytea
);

--
-- Name: TABLE dead_letter; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.dead_letter IS 'Changes that cannot be applied here. An operator can read them, and replay them once the cause is gone.';

--
-- Name: COLUMN dead_letter."position"; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.dead_letter."position" IS 'Where the origin committed the change, in its WAL.';

--
-- Name: COLUMN dead_letter.change; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.dead_letter.change IS 'Names the change, however often it is delivered. Null for a state that was copied.';

--
-- Name: COLUMN dead_letter.tries; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.dead_letter.tries IS 'How many replays have failed. code, sqlstate and message are those of the last one.';

--
-- Name: COLUMN dead_letter.lacks_row; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.dead_letter.lacks_row IS 'As in pgquorum.parked.';

--
-- Name: COLUMN dead_letter.whole_state; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.dead_letter.whole_state IS 'As in pgquorum.parked.';

--
-- Name: dead_letter_id_seq; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

ALTER TABLE pgquorum.dead_letter ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME pgquorum.dead_letter_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

--
-- Name: deferred_index; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.deferred_index (
    relation oid NOT NULL,
    name text NOT NULL COLLATE pg_catalog."C",
    definition text NOT NULL COLLATE pg_catalog."C"
);

--
-- Name: TABLE deferred_index; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.deferred_index IS 'Vector indexes that a table gets once its rows are copied. To add the rows to an index one by one takes many times longer.';

--
-- Name: difference; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.difference (
    collection text NOT NULL COLLATE pg_catalog."C",
    shard integer NOT NULL,
    in_rows boolean NOT NULL,
    keys bigint NOT NULL,
    since timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

--
-- Name: TABLE difference; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.difference IS 'Shards in which the last verification has left keys that differ between the nodes. Health reports them.';

--
-- Name: COLUMN difference.in_rows; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.difference.in_rows IS 'Only a deep verification sees these differences.';

--
-- Name: disk_test; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED TABLE pgquorum.disk_test (
    filler bytea NOT NULL
)
WITH (fillfactor='10');

--
-- Name: TABLE disk_test; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.disk_test IS 'Each heartbeat makes this table grow by one page, which fails if the disk is full. It is emptied at 2 MB.';

--
-- Name: dot; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE SEQUENCE pgquorum.dot
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE dot; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.dot IS 'The counters of this node''s writes. It only grows: no counter is used twice.';

--
-- Name: dump_obstacle; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.dump_obstacle AS
 SELECT format('role %I may not read all rows of table %I.%I'::text, o.rolname, c.table_schema, c.table_name) AS reason
   FROM (((pg_database d
     JOIN pg_roles o ON ((o.oid = d.datdba)))
     CROSS JOIN pgquorum.collection c)
     LEFT JOIN pg_class r ON ((r.oid = (c.relation)::oid)))
  WHERE ((d.datname = current_database()) AND ((has_table_privilege(o.oid, r.oid, 'select'::text) AND has_schema_privilege(o.oid, r.relnamespace, 'usage'::text) AND ((NOT r.relrowsecurity) OR o.rolsuper OR o.rolbypassrls OR (pg_has_role(o.oid, r.relowner, 'usage'::text) AND (NOT r.relforcerowsecurity)))) IS NOT TRUE));

--
-- Name: VIEW dump_obstacle; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.dump_obstacle IS 'Why the owner of the database may not read the tables of this schema, so that its pg_dump fails.';

--
-- Name: embedding_offer; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.embedding_offer (
    collection text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C",
    column_name text NOT NULL COLLATE pg_catalog."C",
    digest text NOT NULL COLLATE pg_catalog."C",
    embedding text NOT NULL COLLATE pg_catalog."C",
    since timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

--
-- Name: TABLE embedding_offer; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.embedding_offer IS 'Embeddings that the embedder could not store, because users keep writing their rows. The next update stores them.';

--
-- Name: COLUMN embedding_offer.digest; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.embedding_offer.digest IS 'The SHA-256 of the text from which the embedding was made.';

--
-- Name: embedding_queue; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.embedding_queue (
    collection text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C",
    shard integer NOT NULL,
    since timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    due_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    failures integer DEFAULT 0 NOT NULL,
    error text COLLATE pg_catalog."C"
);

--
-- Name: TABLE embedding_queue; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.embedding_queue IS 'The rows of this node that have a text, and still lack its embedding.';

--
-- Name: COLUMN embedding_queue.due_at; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.embedding_queue.due_at IS 'The text is not sent to the endpoint before this time.';

--
-- Name: COLUMN embedding_queue.error; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.embedding_queue.error IS 'Why this text got no embedding, if the cause is the text. Only the node that has tried it knows that.';

--
-- Name: embedding_scan; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.embedding_scan (
    collection text NOT NULL COLLATE pg_catalog."C",
    source text NOT NULL COLLATE pg_catalog."C",
    reached text COLLATE pg_catalog."C",
    is_done boolean DEFAULT false NOT NULL,
    problem text COLLATE pg_catalog."C"
);

--
-- Name: TABLE embedding_scan; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.embedding_scan IS 'How far this node has searched a table for rows that wait for an embedding. The triggers report all later ones.';

--
-- Name: COLUMN embedding_scan.source; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.embedding_scan.source IS 'The result of embedding_source when the scan began.';

--
-- Name: COLUMN embedding_scan.reached; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.embedding_scan.reached IS 'The last key that the scan has passed.';

--
-- Name: COLUMN embedding_scan.problem; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.embedding_scan.problem IS 'Why the last attempt to embed rows of this node has failed.';

--
-- Name: embedding_state; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.embedding_state AS
 SELECT c.name AS collection,
    ( SELECT count(*) AS count
           FROM ( SELECT
                   FROM pgquorum.embedding_queue q
                  WHERE ((q.collection = c.name) AND (q.error IS NULL))
                 LIMIT 100000) w) AS waiting,
    ( SELECT min(q.since) AS min
           FROM pgquorum.embedding_queue q
          WHERE ((q.collection = c.name) AND (q.error IS NULL))) AS since,
    ( SELECT count(*) AS count
           FROM ( SELECT
                   FROM pgquorum.embedding_queue q
                  WHERE ((q.collection = c.name) AND (q.error IS NOT NULL))
                 LIMIT 100000) f) AS failed,
    one.key AS failed_key,
    one.error,
    COALESCE((s.is_done AND (s.source = pgquorum.embedding_source(c.*)) AND (NOT (c.definition @? '$.*."isPending"'::jsonpath))), false) AS is_scanned,
    s.problem
   FROM ((pgquorum.collection c
     LEFT JOIN pgquorum.embedding_scan s ON ((s.collection = c.name)))
     LEFT JOIN LATERAL ( SELECT q.key,
            q.error
           FROM pgquorum.embedding_queue q
          WHERE ((q.collection = c.name) AND (q.error IS NOT NULL))
          ORDER BY q.key
         LIMIT 1) one ON (true))
  WHERE (c.definition ?| '{embedder,nextEmbedder}'::text[]);

--
-- Name: VIEW embedding_state; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.embedding_state IS 'For each collection with an embedder: how many rows of this node wait, and how many have failed. At most 100,000.';

--
-- Name: event; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.event (
    xid xid8 DEFAULT pg_current_xact_id() NOT NULL,
    arrival bigint NOT NULL,
    at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    type text NOT NULL COLLATE pg_catalog."C",
    body jsonb NOT NULL
);

--
-- Name: TABLE event; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.event IS 'What happened, in the order in which this node learned of it. Gateways stream it. Kept for a time; not replicated.';

--
-- Name: event_arrival_seq; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

ALTER TABLE pgquorum.event ALTER COLUMN arrival ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME pgquorum.event_arrival_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

--
-- Name: event_forgotten; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.event_forgotten (
    only_row boolean DEFAULT true NOT NULL,
    xid xid8 NOT NULL,
    arrival bigint NOT NULL,
    at timestamp with time zone NOT NULL,
    CONSTRAINT event_forgotten_only_row CHECK (only_row)
);

--
-- Name: TABLE event_forgotten; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.event_forgotten IS 'The last event that was deleted here. A stream can only be resumed after it.';

--
-- Name: fenced; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED TABLE pgquorum.fenced (
    resources text[] NOT NULL COLLATE pg_catalog."C",
    epochs bigint[] NOT NULL,
    index bigint
);

--
-- Name: TABLE fenced; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.fenced IS 'Always empty. Inserting a row makes a transaction check these leases at its commit.';

--
-- Name: filled_table; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.filled_table (
    relation oid NOT NULL,
    since timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

--
-- Name: TABLE filled_table; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.filled_table IS 'The local tables that have rows on this node, and are not declared local.';

--
-- Name: floor; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE SEQUENCE pgquorum.floor
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE floor; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.floor IS 'The highest purge horizon so far, an hlc; 1 = nothing was ever purged. A write reads pgquorum.node.floors only if its time is not later than this. The value may come from a transaction that was rolled back.';

--
-- Name: former_table; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.former_table (
    relation oid NOT NULL,
    key_columns text[] NOT NULL COLLATE pg_catalog."C",
    collection text NOT NULL COLLATE pg_catalog."C"
);

--
-- Name: TABLE former_table; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.former_table IS 'Tables and version tables that a schema change has dropped, or whose key it has changed. Capture reads their changes from the WAL afterwards.';

--
-- Name: member; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.member (
    number smallint NOT NULL,
    name text NOT NULL COLLATE pg_catalog."C",
    zone text NOT NULL COLLATE pg_catalog."C",
    spare boolean DEFAULT false NOT NULL,
    retired boolean DEFAULT false NOT NULL,
    change text COLLATE pg_catalog."C",
    lost_at timestamp with time zone,
    CONSTRAINT member_change CHECK ((change = ANY (ARRAY['leaving'::text, 'lost'::text])))
);

--
-- Name: TABLE member; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.member IS 'The numbers of the nodes in the topology, for statements that join or lock them. A number is never used twice.';

--
-- Name: COLUMN member.spare; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.member.spare IS 'The node does not use this number yet.';

--
-- Name: COLUMN member.retired; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.member.retired IS 'The node does not use this number any more.';

--
-- Name: COLUMN member.change; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.member.change IS 'leaving: the node is being removed. lost: an operator has declared that it will not come back.';

--
-- Name: COLUMN member.lost_at; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.member.lost_at IS 'Set when the node was removed, or has lost commits that other nodes have. Since then, no database knows which transactions were committed under this number.';

--
-- Name: learner; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.learner AS
 SELECT m.number,
    m.name,
    ((n.learners ->> m.name))::timestamp with time zone AS since
   FROM (pgquorum.member m
     JOIN pgquorum.node n ON ((n.learners ? m.name)));

--
-- Name: VIEW learner; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.learner IS 'The numbers of the learners: nodes that serve reads, and for which nothing waits.';

--
-- Name: source; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.source (
    origin smallint NOT NULL,
    log text NOT NULL COLLATE pg_catalog."C",
    state text NOT NULL COLLATE pg_catalog."C",
    slot text COLLATE pg_catalog."C",
    publication oid,
    log_id text NOT NULL COLLATE pg_catalog."C",
    synced bigint DEFAULT 0 NOT NULL,
    gap text DEFAULT ''::text NOT NULL COLLATE pg_catalog."C",
    problem text COLLATE pg_catalog."C",
    problem_since timestamp with time zone,
    seen_at timestamp with time zone,
    awaited bigint,
    since bigint DEFAULT 0 NOT NULL,
    kind text DEFAULT 'full'::text NOT NULL COLLATE pg_catalog."C",
    read_kind text DEFAULT 'full'::text NOT NULL COLLATE pg_catalog."C",
    schema_reached bigint DEFAULT 0 NOT NULL,
    CONSTRAINT source_state CHECK ((state = ANY (ARRAY['creating'::text, 'ready'::text, 'resync'::text])))
);

--
-- Name: TABLE source; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.source IS 'The change logs that this node reads, one for each of its peers. With Kafka also its own WAL (log = capture), which it sends to its topic.';

--
-- Name: COLUMN source.log_id; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.source.log_id IS 'Identifies the slot or topic, together with slot and publication: another one may have the same name.';

--
-- Name: COLUMN source.synced; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.source.synced IS 'Counts how often reading began at a new position. A process that reports a lost position passes this count, so that a newer position is not discarded.';

--
-- Name: COLUMN source.gap; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.source.gap IS 'With Kafka, names the latest gap of the topic by a position in the WAL of the origin. Empty if there was none. The feed puts it into every message, and a reader begins a resync if the message has another gap than this column.';

--
-- Name: COLUMN source.problem; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.source.problem IS 'Why nothing is applied from this log now. Null when there is no problem.';

--
-- Name: COLUMN source.awaited; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.source.awaited IS 'After a failover without a resync: a position in the WAL of the origin. The standby may lack changes before it that this node had acknowledged. Reads at QUORUM and ALL do not count the node until it has applied them again.';

--
-- Name: COLUMN source.since; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.source.since IS 'The decision that has opened the edge.';

--
-- Name: COLUMN source.kind; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.source.kind IS 'The kind that the topology has decided. full: the edge brings all changes. thin: it leaves out those of sharded collections.';

--
-- Name: COLUMN source.read_kind; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.source.read_kind IS 'The kind with which the log is read now. The edge reconciles it with the decided kind.';

--
-- Name: COLUMN source.schema_reached; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.source.schema_reached IS 'On a learner: the last schema change of another node at which this log has arrived, with all rows before it.';

--
-- Name: full_source; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.full_source AS
 SELECT origin,
    log,
    state,
    schema_reached
   FROM pgquorum.source s
  WHERE ((log <> 'capture'::text) AND (NOT (origin IN ( SELECT l.number
           FROM pgquorum.learner l))));

--
-- Name: VIEW full_source; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.full_source IS 'The logs of the peers that take writes. Whoever waits for all logs reads this view, because a learner may be away.';

--
-- Name: gap; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.gap (
    collection text NOT NULL COLLATE pg_catalog."C",
    reason text NOT NULL COLLATE pg_catalog."C",
    for_consumers boolean DEFAULT false NOT NULL,
    at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

--
-- Name: TABLE gap; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.gap IS 'Collections of which this node did not publish all changes. The rows are published: nodes that read one copy the collection from here.';

--
-- Name: COLUMN gap.for_consumers; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.gap.for_consumers IS 'Only consumers outside the cluster lack the changes. The nodes get them in another way, and copy nothing.';

--
-- Name: gateway_message; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED TABLE pgquorum.gateway_message (
    receiver text NOT NULL COLLATE pg_catalog."C",
    id uuid DEFAULT gen_random_uuid() NOT NULL,
    body text NOT NULL COLLATE pg_catalog."C",
    expires_at timestamp with time zone NOT NULL
);
ALTER TABLE ONLY pgquorum.gateway_message ALTER COLUMN body SET STORAGE EXTERNAL;

--
-- Name: TABLE gateway_message; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.gateway_message IS 'Requests that a gateway forwards to the gateway that has begun their transaction, and the answers. The receiver deletes them. They may get lost.';

--
-- Name: gateway_request; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.gateway_request (
    request uuid NOT NULL,
    body_hash text NOT NULL COLLATE pg_catalog."C",
    at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

--
-- Name: TABLE gateway_request; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.gateway_request IS 'Idempotency keys that this node has seen, with the hash of the body: the same key with another body is refused.';

--
-- Name: has_purged_epoch; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE SEQUENCE pgquorum.has_purged_epoch
    AS smallint
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    MAXVALUE 1
    CACHE 1;

--
-- Name: SEQUENCE has_purged_epoch; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.has_purged_epoch IS '1 if a purge horizon has ever had an epoch. Only then does the write of a new key read pgquorum.horizon.epoch.';

--
-- Name: heartbeat; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.heartbeat (
    number smallint NOT NULL,
    at timestamp with time zone NOT NULL,
    received jsonb
)
WITH (fillfactor='50');

--
-- Name: TABLE heartbeat; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.heartbeat IS 'This node updates its row all the time. The row is published, so other nodes see how late changes arrive even when nobody writes.';

--
-- Name: COLUMN heartbeat.received; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.heartbeat.received IS 'While this node has an archive: the result of pgquorum.received, which the archive reads in the WAL.';

--
-- Name: horizon; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.horizon (
    collection text NOT NULL COLLATE pg_catalog."C",
    shard integer NOT NULL,
    hlc bigint NOT NULL,
    clock jsonb DEFAULT '{}'::jsonb NOT NULL,
    epoch bigint DEFAULT 0 NOT NULL
);

--
-- Name: TABLE horizon; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.horizon IS 'The purge horizon of each shard. If this clock covers a write and its key has no version here, the write was purged.';

--
-- Name: COLUMN horizon.hlc; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.horizon.hlc IS 'Later than every tombstone that was deleted. New writes get a later time.';

--
-- Name: COLUMN horizon.epoch; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.horizon.epoch IS 'The highest epoch of a purged tombstone that had a writer generation, or 0. New keys get at least this epoch.';

--
-- Name: number_cache; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE SEQUENCE pgquorum.number_cache
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE number_cache; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.number_cache IS 'The low 16 bits are the number for writes. The bits above are the low 47 bits of the server start for which it is valid, in microseconds since 1970. 0 = empty: use pgquorum.identity. 1 = this node is a learner.';

--
-- Name: identity; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.identity AS
 SELECT
        CASE
            WHEN ((pg_sequence_last_value('pgquorum.number_cache'::regclass) >> 16) = (pgquorum.server_start_us() & '140737488355327'::bigint)) THEN ((pg_sequence_last_value('pgquorum.number_cache'::regclass) & (65535)::bigint))::smallint
            WHEN ((started = pg_postmaster_start_time()) AND (pg_upgrade IS NULL)) THEN number
            ELSE pgquorum.unconfirmed_number(number, spare, timeline, started)
        END AS number,
    floors
   FROM pgquorum.node n;

--
-- Name: VIEW identity; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.identity IS 'The number for a write that is made now. Everything that draws a counter reads it here.';

--
-- Name: index_check; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.index_check (
    index text NOT NULL COLLATE pg_catalog."C",
    collection text NOT NULL COLLATE pg_catalog."C",
    definition text NOT NULL COLLATE pg_catalog."C",
    checked_at timestamp with time zone NOT NULL,
    next_at timestamp with time zone NOT NULL,
    reached integer NOT NULL,
    present integer NOT NULL,
    state text NOT NULL COLLATE pg_catalog."C",
    CONSTRAINT index_check_state CHECK ((state = ANY (ARRAY['whole'::text, 'broken'::text, 'rebuilding'::text, 'rebuilt in vain'::text])))
);

--
-- Name: TABLE index_check; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.index_check IS 'The last check of each vector index of this node. After a vacuum an index may no longer reach all rows; then it is rebuilt (docs/internals/decisions.md).';

--
-- Name: COLUMN index_check.index; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_check.index IS 'Schema and name, quoted where SQL needs it.';

--
-- Name: COLUMN index_check.reached; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_check.reached IS 'How many of the rows that are present a search has found. Both are counted up to a limit.';

--
-- Name: COLUMN index_check.state; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.index_check.state IS 'rebuilt in vain: the new index misses rows too, so it is not rebuilt again.';

--
-- Name: index_number; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE SEQUENCE pgquorum.index_number
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE index_number; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.index_number IS 'The numbers of the editions of vector indexes.';

--
-- Name: job; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.job (
    id uuid DEFAULT gen_random_uuid() NOT NULL,
    kind text NOT NULL COLLATE pg_catalog."C",
    arguments jsonb NOT NULL,
    secret jsonb,
    state text DEFAULT 'waiting'::text NOT NULL COLLATE pg_catalog."C",
    on_cancel text DEFAULT 'ends'::text NOT NULL COLLATE pg_catalog."C",
    cancel_requested boolean DEFAULT false NOT NULL,
    progress jsonb NOT NULL,
    checkpoint jsonb,
    result jsonb,
    error jsonb,
    failures integer DEFAULT 0 NOT NULL,
    failing_since timestamp with time zone,
    deaths integer DEFAULT 0 NOT NULL,
    due_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    updated_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT job_on_cancel CHECK ((on_cancel = ANY (ARRAY['ends'::text, 'rollback'::text, 'refused'::text]))),
    CONSTRAINT job_state CHECK ((state = ANY (ARRAY['waiting'::text, 'running'::text, 'done'::text, 'failed'::text, 'cancelled'::text])))
);

--
-- Name: TABLE job; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.job IS 'Long work that was requested at this node. One replicator of the node at a time runs it, and holds an advisory lock that ends with its session. Kept for a time after the end, so that the result can be read.';

--
-- Name: COLUMN job.secret; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.job.secret IS 'Arguments with passwords. Deleted when the job ends, and shown nowhere.';

--
-- Name: COLUMN job.on_cancel; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.job.on_cancel IS 'ends: the job stops. rollback: it runs once more and undoes what it has done. refused: it can no longer be undone.';

--
-- Name: COLUMN job.checkpoint; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.job.checkpoint IS 'Where the next runner continues. Only the kind of job knows what it means.';

--
-- Name: COLUMN job.error; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.job.error IS 'Code and detail of the error that ended the job, or of the error after which it will retry.';

--
-- Name: COLUMN job.failures; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.job.failures IS 'Consecutive failures that may be temporary. A new checkpoint resets this and failing_since.';

--
-- Name: COLUMN job.deaths; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.job.deaths IS 'How many runners have crashed since the last new checkpoint.';

--
-- Name: COLUMN job.due_at; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.job.due_at IS 'The job does not run before this time. It is the end of the pause after a failure.';

--
-- Name: just_made; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED TABLE pgquorum.just_made (
    transaction xid8 NOT NULL,
    relation oid NOT NULL,
    attnum smallint NOT NULL
);

--
-- Name: TABLE just_made; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.just_made IS 'The tables (attnum 0) and columns that a transaction has made. No other node can have written to them yet.';

--
-- Name: key_lock; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.key_lock (
    collection text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C"
);

--
-- Name: TABLE key_lock; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.key_lock IS 'Always empty. A transaction inserts and deletes a row, which blocks other transactions that insert the same row.';

--
-- Name: keyless_table; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.keyless_table (
    permit uuid NOT NULL,
    relation oid NOT NULL,
    filled_on text[] COLLATE pg_catalog."C"
);

--
-- Name: TABLE keyless_table; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.keyless_table IS 'While there is a permit: the tables that are no collections, and have rows on other nodes than this one.';

--
-- Name: COLUMN keyless_table.filled_on; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.keyless_table.filled_on IS 'The nodes that have rows of their own. Null if the table was a collection, so that they have copies.';

--
-- Name: late_change; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.late_change (
    origin smallint NOT NULL,
    "position" bigint NOT NULL,
    counter bigint NOT NULL,
    collection text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C",
    epoch bigint NOT NULL,
    commit_time timestamp with time zone NOT NULL,
    collection_epoch bigint NOT NULL,
    deleted boolean NOT NULL,
    row_values json,
    omitted jsonb NOT NULL
);

ALTER TABLE ONLY pgquorum.late_change REPLICA IDENTITY FULL;

--
-- Name: TABLE late_change; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.late_change IS 'The writes of the SQL port that this node has read after their writer was replaced. They are applied like all others. Kept until an operator dismisses them. Not replicated.';

--
-- Name: COLUMN late_change."position"; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.late_change."position" IS 'Where the origin committed the transaction, in its WAL.';

--
-- Name: COLUMN late_change.epoch; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.late_change.epoch IS 'The epoch of the writer lease under which it was made.';

--
-- Name: COLUMN late_change.omitted; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.late_change.omitted IS 'The names of the columns that row_values lacks.';

--
-- Name: late_row; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.late_row AS
 SELECT l.origin,
    l."position",
    l.counter,
    l.collection,
    l.key,
    l.commit_time,
    l.collection_epoch,
    l.deleted,
    l.row_values,
    l.omitted,
    c.node,
    c.successor,
    c.epoch AS cut_epoch
   FROM pgquorum.late_change l,
    LATERAL ( SELECT c_1.node,
            c_1.number,
            c_1.epoch,
            c_1.successor,
            c_1."position",
            c_1.ceiling_ms,
            c_1.state,
            c_1.is_unknown
           FROM pgquorum.cut c_1
          WHERE ((c_1.number = l.origin) AND (c_1.epoch > l.epoch) AND (c_1."position" <= l."position"))
          ORDER BY c_1.epoch
         LIMIT 1) c;

--
-- Name: VIEW late_row; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.late_row IS 'The rows of pgquorum.late_change that lie beyond a cut, and are not dismissed.';

--
-- Name: lease; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.lease (
    resource text NOT NULL COLLATE pg_catalog."C",
    holder text NOT NULL COLLATE pg_catalog."C",
    epoch bigint NOT NULL,
    details jsonb NOT NULL
)
WITH (fillfactor='70');

--
-- Name: TABLE lease; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.lease IS 'The leases of the cluster. A free resource has no row.';

--
-- Name: COLUMN lease.epoch; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.lease.epoch IS 'The index in the Raft log of the command that granted the lease.';

--
-- Name: COLUMN lease.details; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.lease.details IS 'Since when it is held, by which session, and who waits for it (libs/core/src/topology/lease-state.ts).';

--
-- Name: lease_session; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.lease_session (
    id bigint NOT NULL,
    opened bigint NOT NULL,
    last bigint NOT NULL,
    touched bigint NOT NULL
)
WITH (fillfactor='50');

--
-- Name: TABLE lease_session; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.lease_session IS 'The processes that hold leases or wait for them.';

--
-- Name: COLUMN lease_session.id; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.lease_session.id IS 'The key of the advisory lock that the process holds on every node.';

--
-- Name: leftover_index; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.leftover_index AS
 SELECT DISTINCT i.indexrelid AS index,
    b.relation,
    ((r.relname)::text COLLATE "C") AS name
   FROM ((pgquorum.index_build b
     JOIN pg_index i ON ((i.indrelid = b.relation)))
     JOIN pg_class r ON ((r.oid = i.indexrelid)))
  WHERE ((r.relname ~ '_cc(new|old)[0-9]*$'::text) AND ((NOT i.indisvalid) OR (i.indexrelid > b.index)));

--
-- Name: VIEW leftover_index; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.leftover_index IS 'The second indexes that REINDEX CONCURRENTLY uses, and leaves if it fails. Rewriting the table makes them valid.';

--
-- Name: local_table; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.local_table AS
 SELECT r.oid AS relation,
    ((n.nspname)::text COLLATE "C") AS schema,
    r.relkind AS kind,
    pg_has_role(r.relowner, 'usage'::text) AS is_owned,
    (((n.nspname)::text, (r.relname)::text) IN ( SELECT (d.value ->> 'schema'::text),
            (d.value ->> 'name'::text)
           FROM pgquorum.topology_part p,
            LATERAL jsonb_array_elements((p.value -> 'value'::text)) d(value)
          WHERE ((p.kind = 'settings'::text) AND (p.name = 'local-tables'::text)))) AS is_declared
   FROM (pg_class r
     JOIN pg_namespace n ON ((n.oid = r.relnamespace)))
  WHERE ((r.relkind = ANY (ARRAY['r'::"char", 'p'::"char", 'm'::"char"])) AND (NOT r.relispartition) AND (NOT (EXISTS ( SELECT
           FROM pgquorum.collection c
          WHERE ((c.relation)::oid = r.oid)))) AND (NOT (EXISTS ( SELECT
           FROM pg_depend d
          WHERE ((d.classid = ('pg_class'::regclass)::oid) AND (d.objid = r.oid) AND (d.deptype = 'e'::"char"))))));

--
-- Name: VIEW local_table; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.local_table IS 'The tables and materialized views of all schemas that are neither collections nor parts of an extension.';

--
-- Name: lock; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.lock (
    resource text NOT NULL COLLATE pg_catalog."C",
    key bigint NOT NULL
);

--
-- Name: TABLE lock; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.lock IS 'Work that one process at a time does for this node, with the key of its advisory lock. The session that holds the lock may do the work, as long as the key is still the same.';

--
-- Name: lost_write; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.lost_write (
    collection text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C",
    origin smallint NOT NULL,
    first_counter bigint NOT NULL,
    last_counter bigint NOT NULL,
    at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

--
-- Name: TABLE lost_write; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.lost_write IS 'In leased collections: writes of a row by the origin with these counters have lost against another writer. Kept as long as requests, so that a repeated request does not report such a write as done. Not replicated.';

--
-- Name: member_lock; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.member_lock (
    nothing boolean NOT NULL
);

--
-- Name: TABLE member_lock; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.member_lock IS 'Always empty. Transactions that rely on the list of members take a shared lock on it. Changes of the list take an exclusive lock.';

--
-- Name: migration; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.migration (
    number integer NOT NULL,
    name text NOT NULL COLLATE pg_catalog."C",
    checksum text NOT NULL COLLATE pg_catalog."C",
    min_version integer NOT NULL,
    applied_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

--
-- Name: TABLE migration; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.migration IS 'The files of the schema that were run in this database.';

--
-- Name: COLUMN migration.min_version; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.migration.min_version IS 'A program that does not know this cluster version cannot work with the schema.';

--
-- Name: new_sequence; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.new_sequence (
    relation oid NOT NULL
);

--
-- Name: TABLE new_sequence; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.new_sequence IS 'The sequences that CREATE SEQUENCE has made on this node as the schema node, until they are first set or used.';

--
-- Name: nonce; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.nonce (
    nonce uuid NOT NULL,
    lsn bigint DEFAULT ((pg_current_wal_insert_lsn() - '0/0'::pg_lsn))::bigint NOT NULL,
    at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    mirrored boolean DEFAULT false NOT NULL
);

--
-- Name: TABLE nonce; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.nonce IS 'Random values that this node gave to the others. A database that lacks the latest one is an older copy of the node.';

--
-- Name: COLUMN nonce.lsn; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.nonce.lsn IS 'The end of the WAL when the nonce was drawn. It orders the nonces.';

--
-- Name: COLUMN nonce.mirrored; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.nonce.mirrored IS 'At that time, commits and the readers of failover slots waited for a standby.';

--
-- Name: open_gate; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.open_gate (
);

--
-- Name: TABLE open_gate; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.open_gate IS 'Transactions that have begun to write while the node was open share a lock on this table. Closing waits for them.';

--
-- Name: reconciled; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.reconciled (
    collection text NOT NULL COLLATE pg_catalog."C",
    epoch bigint DEFAULT 0 NOT NULL,
    revision integer DEFAULT 0 NOT NULL,
    problem text COLLATE pg_catalog."C",
    problem_since timestamp with time zone,
    unwatched text[] DEFAULT '{}'::text[] NOT NULL COLLATE pg_catalog."C"
);

--
-- Name: TABLE reconciled; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.reconciled IS 'How far each collection on this node is reconciled with the topology. The row stays after a drop.';

--
-- Name: COLUMN reconciled.epoch; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.reconciled.epoch IS 'Changes with a lower epoch belong to a dropped collection of this name, and are skipped.';

--
-- Name: COLUMN reconciled.problem; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.reconciled.problem IS 'Why the next revision cannot be applied.';

--
-- Name: COLUMN reconciled.unwatched; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.reconciled.unwatched IS 'On a restored node: the vector columns whose texts it may have changed without the trigger of their embedder.';

--
-- Name: shard_writer; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED TABLE pgquorum.shard_writer (
    collection text NOT NULL COLLATE pg_catalog."C",
    shard integer NOT NULL,
    resource text NOT NULL COLLATE pg_catalog."C",
    epoch bigint NOT NULL,
    generation bigint NOT NULL,
    version_epoch bigint NOT NULL,
    started timestamp with time zone DEFAULT pg_postmaster_start_time() NOT NULL
);

--
-- Name: TABLE shard_writer; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.shard_writer IS 'The shards of leased collections that are open for writes on this node. A row counts only while the node has the lease with this epoch, and until the server stops.';

--
-- Name: COLUMN shard_writer.collection; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.shard_writer.collection IS 'A leased collection, or a group of transaction leases.';

--
-- Name: COLUMN shard_writer.generation; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.shard_writer.generation IS 'The writer generation: the epoch since which the shard has only had orderly hand-overs.';

--
-- Name: COLUMN shard_writer.version_epoch; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.shard_writer.version_epoch IS 'The epoch that versions get when they are written here.';

--
-- Name: open_shard; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.open_shard AS
 SELECT o.collection,
    o.shard,
    o.resource,
    o.epoch,
    o.version_epoch
   FROM ((pgquorum.shard_writer o
     JOIN pgquorum.collection c ON ((c.name = o.collection)))
     JOIN pgquorum.reconciled r ON ((r.collection = o.collection)))
  WHERE ((o.started = pg_postmaster_start_time()) AND ((o.version_epoch >> 26) = r.epoch) AND ((o.resource = 'pgquorum:writer'::text) <> (c.definition ? 'replicationFactor'::text)));

--
-- Name: VIEW open_shard; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.open_shard IS 'The rows of pgquorum.shard_writer that fit their collection as it is now.';

--
-- Name: outdated_view; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.outdated_view (
    relation oid NOT NULL,
    version xid NOT NULL,
    since timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

--
-- Name: TABLE outdated_view; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.outdated_view IS 'The materialized views that this node had when it last took over as the writer.';

--
-- Name: COLUMN outdated_view.version; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.outdated_view.version IS 'The xmin of its row in pg_class. The view is outdated while that stays the same: every REFRESH updates the row.';

--
-- Name: parked; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.parked (
    id bigint NOT NULL,
    origin smallint NOT NULL,
    collection text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C",
    payload bytea NOT NULL,
    at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    transaction bigint DEFAULT 0 NOT NULL,
    behind bigint DEFAULT 0 NOT NULL,
    commit_time timestamp with time zone,
    "position" bigint,
    reached bigint,
    lacks_row boolean DEFAULT false NOT NULL,
    whole_state bytea
);

--
-- Name: TABLE parked; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.parked IS 'Changes that wait for a paused collection, a lock or another row, or behind an earlier transaction that does.';

--
-- Name: COLUMN parked.transaction; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.parked.transaction IS 'The same for all changes of one transaction of the origin, and greater for later ones. 0: the change is applied on its own, and nothing waits behind it.';

--
-- Name: COLUMN parked.behind; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.parked.behind IS 'The transaction is not tried while this earlier one is parked. 0: it has failed itself, and is tried again.';

--
-- Name: COLUMN parked.commit_time; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.parked.commit_time IS 'By the clock of the origin. Null for a state that was copied.';

--
-- Name: COLUMN parked."position"; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.parked."position" IS 'Where the origin committed the change, in its WAL.';

--
-- Name: COLUMN parked.reached; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.parked.reached IS 'How far this node had read the origin''s WAL when it parked the change. Beyond position if Kafka has repeated it.';

--
-- Name: COLUMN parked.lacks_row; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.parked.lacks_row IS 'The payload leaves out values, and whole_state is not stored yet. The change could be lost with its origin.';

--
-- Name: COLUMN parked.whole_state; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.parked.whole_state IS 'If the payload leaves out values: a state of the key that has seen the change, encoded like the payload.';

--
-- Name: parked_id_seq; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

ALTER TABLE pgquorum.parked ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME pgquorum.parked_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

--
-- Name: patch_reservation; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.patch_reservation (
    collection text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C",
    writer smallint NOT NULL,
    leads boolean NOT NULL,
    is_claim boolean DEFAULT false NOT NULL,
    is_locking boolean DEFAULT false NOT NULL,
    generation integer DEFAULT 0 NOT NULL,
    until_ms bigint NOT NULL,
    seen jsonb,
    at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

ALTER TABLE ONLY pgquorum.patch_reservation REPLICA IDENTITY FULL;

--
-- Name: TABLE patch_reservation; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.patch_reservation IS 'The node with the number writer may patch the key with a timestamp before until_ms, once it has the writes in seen. Kept as long as requests, so that a repeated patch gets the same votes. Not replicated.';

--
-- Name: COLUMN patch_reservation.leads; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.patch_reservation.leads IS 'Whether other gateways should use this writer too.';

--
-- Name: COLUMN patch_reservation.is_claim; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.patch_reservation.is_claim IS 'Whether it is for a transaction, which cannot change nodes.';

--
-- Name: COLUMN patch_reservation.is_locking; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.patch_reservation.is_locking IS 'Whether that transaction runs under a transaction lease.';

--
-- Name: COLUMN patch_reservation.generation; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.patch_reservation.generation IS 'The patch may raise the epoch of the key to this writer generation.';

--
-- Name: COLUMN patch_reservation.seen; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.patch_reservation.seen IS 'Null in a copy from another node. A copy raises the timestamps of later patches, and makes earlier ones unsure.';

--
-- Name: pause; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.pause (
    collection text NOT NULL COLLATE pg_catalog."C",
    origin smallint NOT NULL,
    missed boolean DEFAULT false NOT NULL,
    times bigint DEFAULT 1 NOT NULL,
    place jsonb,
    code text NOT NULL COLLATE pg_catalog."C",
    sqlstate text COLLATE pg_catalog."C",
    reason text NOT NULL COLLATE pg_catalog."C",
    since timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

--
-- Name: TABLE pause; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.pause IS 'Collections that lack changes of an origin, and why.';

--
-- Name: COLUMN pause.missed; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.pause.missed IS 'false: the changes wait in pgquorum.parked. true: the change log of the origin lacks them, so the rows of the origin are copied; later changes are applied meanwhile.';

--
-- Name: COLUMN pause.times; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.pause.times IS 'How often changes were missed. Only a copy that began after the last time ends the pause.';

--
-- Name: COLUMN pause.place; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.pause.place IS 'How far the copy is, and the value of `times` when it began.';

--
-- Name: port_commit; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.port_commit (
    epoch bigint NOT NULL,
    is_deferred boolean NOT NULL
)
WITH (vacuum_truncate=off);

ALTER TABLE ONLY pgquorum.port_commit REPLICA IDENTITY FULL;

--
-- Name: TABLE port_commit; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.port_commit IS 'Always empty. Each transaction of the SQL port that writes on the writer inserts a row, and deletes it again. So the change log says under which epoch of the writer lease it was made.';

--
-- Name: process; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED TABLE pgquorum.process (
    id uuid NOT NULL,
    application text NOT NULL COLLATE pg_catalog."C",
    host text NOT NULL COLLATE pg_catalog."C",
    pid integer NOT NULL,
    release text NOT NULL COLLATE pg_catalog."C",
    version integer NOT NULL,
    started_at timestamp with time zone NOT NULL,
    seen_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    reads jsonb NOT NULL
)
WITH (fillfactor='50');

--
-- Name: TABLE process; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.process IS 'The gateways and replicators that report to this node. Each reports to one node, every 10 seconds.';

--
-- Name: COLUMN process.version; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.process.version IS 'The highest cluster version that the process knows.';

--
-- Name: COLUMN process.reads; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.process.reads IS 'Reads per second through this gateway, by collection/shard. Without a shard, the reads concern all shards.';

--
-- Name: progress; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.progress (
    origin smallint NOT NULL,
    log text NOT NULL COLLATE pg_catalog."C",
    "position" bigint NOT NULL,
    commit_lsn bigint,
    commit_time timestamp with time zone,
    changes bigint DEFAULT 0 NOT NULL
)
WITH (fillfactor='50');

--
-- Name: TABLE progress; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.progress IS 'How far each log is applied. Written in the transaction that applied the changes.';

--
-- Name: COLUMN progress.commit_lsn; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.progress.commit_lsn IS 'The last commit of the origin before the position.';

--
-- Name: COLUMN progress.commit_time; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.progress.commit_time IS 'The time of that commit, by the clock of the origin.';

--
-- Name: proposal; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED TABLE pgquorum.proposal (
    id uuid NOT NULL,
    body jsonb NOT NULL,
    expires_at timestamp with time zone NOT NULL
);
ALTER TABLE ONLY pgquorum.proposal ALTER COLUMN body SET STORAGE EXTERNAL;

--
-- Name: TABLE proposal; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.proposal IS 'Commands that processes want decided. The Raft member of this node takes them. They may get lost: the proposer asks again.';

--
-- Name: pulse; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.pulse (
    "position" bigint NOT NULL,
    at timestamp with time zone NOT NULL,
    dot bigint NOT NULL
);

--
-- Name: TABLE pulse; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.pulse IS 'The WAL position and the counters of this node at heartbeats of the last hour: all heartbeats of the last minute, and one or two per minute before that. Converts the position of a peer to a time.';

--
-- Name: quiesce; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.quiesce (
    id uuid NOT NULL,
    state text NOT NULL COLLATE pg_catalog."C",
    closed_for integer,
    is_asked boolean,
    holder integer,
    last_change bigint,
    expires_at timestamp with time zone,
    since timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    absent text COLLATE pg_catalog."C",
    merge text COLLATE pg_catalog."C",
    positions jsonb,
    highest jsonb,
    CONSTRAINT quiesce_state CHECK ((state = ANY (ARRAY['closing'::text, 'quiesced'::text, 'closed'::text])))
);

--
-- Name: TABLE quiesce; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.quiesce IS 'The permit to take something away. On the schema node the state is closing, and then quiesced. On the other nodes it is closed.';

--
-- Name: COLUMN quiesce.closed_for; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.quiesce.closed_for IS 'On the other nodes: the member that has the permit.';

--
-- Name: COLUMN quiesce.is_asked; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.quiesce.is_asked IS 'On the schema node: true if statements have asked for the permit, false for "pgquorum migrate".';

--
-- Name: COLUMN quiesce.holder; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.quiesce.holder IS 'On the schema node: the server process that renews this row.';

--
-- Name: COLUMN quiesce.last_change; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.quiesce.last_change IS 'On the schema node: the last schema change before the permit.';

--
-- Name: COLUMN quiesce.absent; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.quiesce.absent IS 'On the schema node: the nodes that are down, and so are not closed.';

--
-- Name: COLUMN quiesce.merge; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.quiesce.merge IS 'On the schema node: the option --merge of the command.';

--
-- Name: COLUMN quiesce.positions; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.quiesce.positions IS 'On the schema node: where each sequence stood when the command began.';

--
-- Name: COLUMN quiesce.highest; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.quiesce.highest IS 'Like positions, with the highest position that any node had.';

--
-- Name: raft; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.raft (
    only_row boolean DEFAULT true NOT NULL,
    epoch bigint NOT NULL,
    member integer NOT NULL,
    server_started timestamp with time zone NOT NULL,
    lineage text COLLATE pg_catalog."C",
    nonce uuid,
    waits_for text COLLATE pg_catalog."C",
    resume_asked timestamp with time zone,
    term bigint DEFAULT 0 NOT NULL,
    vote integer,
    committed bigint DEFAULT 0 NOT NULL,
    base_index bigint DEFAULT 0 NOT NULL,
    base_term bigint DEFAULT 0 NOT NULL,
    snapshot_index bigint DEFAULT 0 NOT NULL,
    snapshot_term bigint DEFAULT 0 NOT NULL,
    membership jsonb,
    state bytea,
    starts jsonb DEFAULT '{}'::jsonb NOT NULL,
    floor_index bigint DEFAULT 0 NOT NULL,
    floor_term bigint DEFAULT 0 NOT NULL,
    CONSTRAINT raft_only_row CHECK (only_row)
);

--
-- Name: TABLE raft; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.raft IS 'What this node''s Raft member must not forget: its term, its vote, and the last snapshot of the state machine.';

--
-- Name: COLUMN raft.epoch; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.raft.epoch IS 'Grows when a process takes over the member. A process with an older epoch can write nothing any more.';

--
-- Name: COLUMN raft.member; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.raft.member IS 'The number of the member. It is not used again after these tables were lost.';

--
-- Name: COLUMN raft.server_started; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.raft.server_started IS 'The start of the server on which the member last took part. After another start, its last votes may be missing.';

--
-- Name: COLUMN raft.lineage; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.raft.lineage IS 'System identifier and timeline on which the member last took part. Null if it is known to have lost writes since.';

--
-- Name: COLUMN raft.nonce; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.raft.nonce IS 'Each write draws a new one. A replicator that finds its last nonce after a start knows that nothing was lost.';

--
-- Name: COLUMN raft.waits_for; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.raft.waits_for IS 'Why the member last had to wait after a start before it could take part.';

--
-- Name: COLUMN raft.resume_asked; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.raft.resume_asked IS 'A start of the server after which an operator has allowed the member to resume unconfirmed.';

--
-- Name: COLUMN raft.base_index; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.raft.base_index IS 'Older entries are only in the snapshot.';

--
-- Name: COLUMN raft.starts; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.raft.starts IS 'The restarts of other members that this member knows. Their promises from before a restart no longer count.';

--
-- Name: COLUMN raft.floor_index; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.raft.floor_index IS 'The member may have confirmed entries up to here and lost them. It votes only for candidates that have them.';

--
-- Name: raft_entry; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.raft_entry (
    index bigint NOT NULL,
    term bigint NOT NULL,
    kind text NOT NULL COLLATE pg_catalog."C",
    data bytea NOT NULL
);
ALTER TABLE ONLY pgquorum.raft_entry ALTER COLUMN data SET STORAGE EXTERNAL;

--
-- Name: TABLE raft_entry; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.raft_entry IS 'The Raft log, from the entry after raft.base_index on.';

--
-- Name: raft_message; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED TABLE pgquorum.raft_message (
    sender integer NOT NULL,
    number bigint NOT NULL,
    body text NOT NULL COLLATE pg_catalog."C",
    is_answered boolean
);
ALTER TABLE ONLY pgquorum.raft_message ALTER COLUMN body SET STORAGE EXTERNAL;

--
-- Name: TABLE raft_message; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.raft_message IS 'Raft messages to this node. Their senders write them here. They may get lost: Raft sends again what matters.';

--
-- Name: COLUMN raft_message.is_answered; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.raft_message.is_answered IS 'False: the sender of this heartbeat fetches the answer here. True: the answer is the same as the previous one.';

--
-- Name: record_shape; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.record_shape (
    collection text NOT NULL COLLATE pg_catalog."C",
    columns text[] NOT NULL COLLATE pg_catalog."C"
);

--
-- Name: TABLE record_shape; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.record_shape IS 'The columns for which the existing records of each collection were last completed on this node.';

--
-- Name: reference_check; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.reference_check (
    collection text NOT NULL COLLATE pg_catalog."C",
    foreign_key text NOT NULL COLLATE pg_catalog."C",
    parent text NOT NULL COLLATE pg_catalog."C",
    writes bigint,
    missing text[] NOT NULL COLLATE pg_catalog."C",
    orphans bigint NOT NULL,
    since timestamp with time zone,
    last_parked bigint DEFAULT 0 NOT NULL
);

--
-- Name: TABLE reference_check; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.reference_check IS 'For each foreign key between two collections: how many rows had no parent on this node when it was last checked.';

--
-- Name: COLUMN reference_check.writes; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.reference_check.writes IS 'The writes that the statistics of both tables had counted. The check is repeated when this differs, or is null.';

--
-- Name: COLUMN reference_check.missing; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.reference_check.missing IS 'Hashes of some of the missing parents. Rows count as orphans only if one of these is still missing at the next check.';

--
-- Name: COLUMN reference_check.last_parked; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.reference_check.last_parked IS 'The newest parked change at the time of the check. Changes up to this id may contain the missing parents.';

--
-- Name: remembered; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.remembered (
    name text NOT NULL COLLATE pg_catalog."C",
    number smallint NOT NULL,
    nonce uuid NOT NULL,
    lsn bigint NOT NULL,
    at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
)
WITH (fillfactor='50');

--
-- Name: TABLE remembered; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.remembered IS 'For each other node: its latest nonce, and the end of its WAL at that time.';

--
-- Name: replaced_statement; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.replaced_statement (
    number bigint NOT NULL,
    statement text COLLATE pg_catalog."C"
);

--
-- Name: TABLE replaced_statement; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.replaced_statement IS 'An operator writes here the statement that this node runs instead of a schema change that fails. Null runs nothing.';

--
-- Name: request; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.request (
    collection text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C",
    request uuid NOT NULL,
    origin smallint NOT NULL,
    counter bigint NOT NULL,
    hlc bigint NOT NULL,
    clock jsonb,
    came_superseded boolean DEFAULT false NOT NULL,
    at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

--
-- Name: TABLE request; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.request IS 'Which write a gateway request made of a key, kept for a time. Two writes of one key by the same request count as one. The current version of a key names its request itself: without an idempotency key, it is noted here only when that version is replaced.';

--
-- Name: COLUMN request.hlc; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.request.hlc IS 'The time of the write; 0 for operations on CRDT fields.';

--
-- Name: COLUMN request.clock; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.request.clock IS 'What the write had seen, in collections with CRDT fields. Null for operations on such fields.';

--
-- Name: COLUMN request.came_superseded; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.request.came_superseded IS 'When the write arrived at this node, the winner here was a write that had not seen it. Not replicated.';

--
-- Name: request_fence; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.request_fence (
    request uuid NOT NULL,
    key text NOT NULL COLLATE pg_catalog."C",
    permit uuid NOT NULL,
    at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

--
-- Name: TABLE request_fence; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.request_fence IS 'Names the only try of a request whose triggers may count when it writes a key on this node. Not replicated.';

--
-- Name: request_horizon; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE SEQUENCE pgquorum.request_horizon
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE request_horizon; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.request_horizon IS 'An hlc. This node has all writes of requests up to that time, including those that were repeated on another node. Such requests are no longer looked up, unless they have an idempotency key.';

--
-- Name: request_record; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.request_record (
    request uuid NOT NULL,
    kind text NOT NULL COLLATE pg_catalog."C",
    name text NOT NULL COLLATE pg_catalog."C",
    body_hash text NOT NULL COLLATE pg_catalog."C",
    content text COLLATE pg_catalog."C",
    at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    applied boolean DEFAULT false NOT NULL
);

--
-- Name: TABLE request_record; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.request_record IS 'What the repeat of a request with an idempotency key must know, and cannot learn from the versions of rows. Rows never change. They are replicated to all nodes, and kept as long as pgquorum.request.';

--
-- Name: COLUMN request_record.kind; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.request_record.kind IS 'plan: the keys or the job of a write by filter, and that the job has started. unchanged: the keys that a write has left as they were. attempt, abort and commit: a transaction.';

--
-- Name: COLUMN request_record.name; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.request_record.name IS 'Distinguishes the records of the same request and kind.';

--
-- Name: COLUMN request_record.applied; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.request_record.applied IS 'Another node has stored it first, so it is not published here.';

--
-- Name: resync; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.resync (
    origin smallint NOT NULL,
    log text NOT NULL COLLATE pg_catalog."C",
    reason text NOT NULL COLLATE pg_catalog."C",
    phase text NOT NULL COLLATE pg_catalog."C",
    went_back boolean DEFAULT false NOT NULL,
    collection text COLLATE pg_catalog."C",
    shard integer,
    after_key jsonb,
    copied bigint DEFAULT 0 NOT NULL,
    written bigint DEFAULT 0 NOT NULL,
    refused bigint DEFAULT 0 NOT NULL,
    total bigint,
    started_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT resync_phase CHECK ((phase = ANY (ARRAY['noting'::text, 'copying'::text])))
)
WITH (fillfactor='50');

--
-- Name: TABLE resync; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.resync IS 'Edges into this node that have missed changes. First a new position in the change log is noted, then all states of the origin are copied while the log is read from there. The row is deleted when everything is copied.';

--
-- Name: COLUMN resync.went_back; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.resync.went_back IS 'This node went back to an earlier state, and may lack writes that it has acknowledged. Reads at QUORUM and ALL do not count it until they are copied.';

--
-- Name: COLUMN resync.after_key; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.resync.after_key IS 'Copying continues after this key, in this collection and shard.';

--
-- Name: sample; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.sample (
    at_ms bigint NOT NULL,
    origins smallint[] NOT NULL,
    targets smallint[] NOT NULL,
    figures real[] NOT NULL
);

--
-- Name: TABLE sample; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.sample IS 'Throughput and lag of the whole cluster in the last 24 hours, as the replicator of this node has seen them.';

--
-- Name: COLUMN sample.at_ms; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.sample.at_ms IS 'The start of the period, in milliseconds since 1970.';

--
-- Name: COLUMN sample.figures; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.sample.figures IS 'For each origin and target, the greatest lag in milliseconds. If both are the same node, its writes per second.';

--
-- Name: sent; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.sent (
    "position" bigint NOT NULL,
    log_end text NOT NULL COLLATE pg_catalog."C"
);

--
-- Name: TABLE sent; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.sent IS 'With Kafka: up to this position in its WAL this node had sent everything to its topic, which then ended at log_end. When the topic has lost its end, sending begins again at such a position.';

--
-- Name: sequence_problem; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.sequence_problem (
    sequence text NOT NULL COLLATE pg_catalog."C",
    problem text COLLATE pg_catalog."C",
    since timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

--
-- Name: TABLE sequence_problem; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.sequence_problem IS 'What pgquorum.correct_sequences has last found. Health reports it.';

--
-- Name: COLUMN sequence_problem.problem; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.sequence_problem.problem IS 'Why the sequence cannot be corrected. Null if the problem is that it is near its maximum.';

--
-- Name: server_run; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED TABLE pgquorum.server_run (
    only_row boolean DEFAULT true NOT NULL,
    id uuid DEFAULT gen_random_uuid() NOT NULL,
    CONSTRAINT server_run_only_row CHECK (only_row)
);

--
-- Name: TABLE server_run; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.server_run IS 'Its one row is lost in a crash. That tells a wait that commits may be lost too.';

--
-- Name: shard_map; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.shard_map (
    collection text NOT NULL COLLATE pg_catalog."C",
    shard integer NOT NULL,
    epoch bigint NOT NULL,
    replicas text[] NOT NULL COLLATE pg_catalog."C",
    next text[] COLLATE pg_catalog."C",
    CONSTRAINT shard_map_replicas CHECK (((cardinality(replicas) > 0) AND (cardinality(next) > 0)))
);

--
-- Name: TABLE shard_map; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.shard_map IS 'Which nodes hold each shard, for collections that not every node holds in full. Each node has a copy, and replaces an entry only by one with a higher epoch.';

--
-- Name: COLUMN shard_map.epoch; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.shard_map.epoch IS 'Grows with each change of the entry: it is the index of that change in the Raft log.';

--
-- Name: COLUMN shard_map.replicas; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.shard_map.replicas IS 'Names of nodes, the preferred one first.';

--
-- Name: COLUMN shard_map.next; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.shard_map.next IS 'The replicas that the shard is moving to. Null while it does not move.';

--
-- Name: signing_key; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.signing_key (
    key uuid DEFAULT gen_random_uuid() NOT NULL
);

--
-- Name: TABLE signing_key; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.signing_key IS 'The secrets that sign schema changes. Nodes copy them from each other, and never send them through a change log.';

--
-- Name: table_topic_report; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED TABLE pgquorum.table_topic_report (
    only_row boolean DEFAULT true NOT NULL,
    epoch bigint NOT NULL,
    topics jsonb NOT NULL,
    CONSTRAINT table_topic_report_only_row CHECK (only_row)
)
WITH (fillfactor='50');

--
-- Name: TABLE table_topic_report; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.table_topic_report IS 'The state of the table topics, as the replicator of this node has last reported it while it published them.';

--
-- Name: COLUMN table_topic_report.epoch; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.table_topic_report.epoch IS 'The epoch of the publisher''s lease. The report is out of date if the lease has another epoch now.';

--
-- Name: topology; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.topology (
    only_row boolean DEFAULT true NOT NULL,
    cluster text NOT NULL COLLATE pg_catalog."C",
    name text NOT NULL COLLATE pg_catalog."C",
    member integer NOT NULL,
    index bigint DEFAULT 0 NOT NULL,
    placed bigint DEFAULT 0 NOT NULL,
    reconciled bigint DEFAULT 0 NOT NULL,
    lease_index bigint DEFAULT 0 NOT NULL,
    lease_generations bigint DEFAULT 0 NOT NULL,
    lease_ceiling bigint DEFAULT 0 NOT NULL,
    transaction_index bigint DEFAULT 0 NOT NULL,
    current_since timestamp with time zone,
    term bigint DEFAULT 0 NOT NULL,
    applied bigint DEFAULT 0 NOT NULL,
    leader integer,
    leader_since timestamp with time zone,
    voters integer[] DEFAULT '{}'::integer[] NOT NULL,
    learners integer[] DEFAULT '{}'::integer[] NOT NULL,
    CONSTRAINT topology_only_row CHECK (only_row)
)
WITH (fillfactor='50');

--
-- Name: TABLE topology; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.topology IS 'The part of this database in the decisions of the cluster, in one row.';

--
-- Name: COLUMN topology.member; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.topology.member IS 'Its number in the Raft group.';

--
-- Name: COLUMN topology.index; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.topology.index IS 'The index in the Raft log of the last command in pgquorum.topology_part.';

--
-- Name: COLUMN topology.placed; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.topology.placed IS 'The members, edges and shard maps of this node are reconciled up to this index.';

--
-- Name: COLUMN topology.reconciled; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.topology.reconciled IS 'A replicator has confirmed that all decisions up to this index are reconciled here.';

--
-- Name: COLUMN topology.lease_index; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.topology.lease_index IS 'The index in the Raft log of the last command in pgquorum.lease.';

--
-- Name: COLUMN topology.lease_generations; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.topology.lease_generations IS 'Counts the takeovers of shards in leased collections.';

--
-- Name: COLUMN topology.lease_ceiling; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.topology.lease_ceiling IS 'The ceiling that the next holder of the writer lease inherits, in ms since 1970. 0 until the SQL port first writes.';

--
-- Name: COLUMN topology.transaction_index; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.topology.transaction_index IS 'The index in the Raft log of the last command in pgquorum.transaction_decision.';

--
-- Name: COLUMN topology.current_since; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.topology.current_since IS 'A start of the server after which this node has caught up with the log. After a later one, it may lack leases.';

--
-- Name: COLUMN topology.applied; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.topology.applied IS 'How far the member was when it last reported the leader and voters.';

--
-- Name: COLUMN topology.leader; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.topology.leader IS 'Out of date while no process runs the member of this node.';

--
-- Name: topology_alias; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.topology_alias AS
 SELECT name,
    (value ->> 'collection'::text) AS collection,
    ((value ->> 'since'::text))::timestamp with time zone AS since
   FROM pgquorum.topology_part p
  WHERE (kind = 'aliases'::text);

--
-- Name: VIEW topology_alias; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.topology_alias IS 'The collection that each alias stands for in calls to a gateway.';

--
-- Name: topology_collection; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.topology_collection AS
 SELECT name,
    ((value ->> 'epoch'::text))::bigint AS epoch,
    ((value ->> 'revision'::text))::integer AS revision,
    ((value -> 'live'::text) -> 'definition'::text) AS definition
   FROM pgquorum.topology_part p
  WHERE (kind = 'collections'::text);

--
-- Name: VIEW topology_collection; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.topology_collection IS 'The collections as they should be on every node. A dropped one has no definition.';

--
-- Name: topology_history; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.topology_history AS
 SELECT ((value ->> 'index'::text))::bigint AS index,
    ((value ->> 'at'::text))::timestamp with time zone AS at,
    (value ->> 'by'::text) AS who,
    (value ->> 'what'::text) AS what,
    ((value -> 'refusal'::text) ->> 'detail'::text) AS refused
   FROM pgquorum.topology_part p
  WHERE (kind = 'history'::text);

--
-- Name: VIEW topology_history; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.topology_history IS 'The last 1,000 decisions: who asked for what, and when.';

--
-- Name: topology_horizon; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.topology_horizon AS
 SELECT p.name AS collection,
    (h.key)::integer AS shard,
    ((h.value ->> 'hlc'::text))::bigint AS hlc,
    (h.value -> 'clock'::text) AS clock,
    COALESCE(((h.value ->> 'epoch'::text))::bigint, (0)::bigint) AS epoch
   FROM pgquorum.topology_part p,
    LATERAL jsonb_each(
        CASE
            WHEN (p.kind = 'horizons'::text) THEN p.value
            ELSE NULL::jsonb
        END) h(key, value)
  WHERE (p.kind = 'horizons'::text);

--
-- Name: VIEW topology_horizon; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.topology_horizon IS 'The purge horizons that all nodes have.';

--
-- Name: topology_node; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.topology_node AS
 SELECT n.name,
    n.member,
    n.number,
    n.zone,
    n.weight,
    n.role,
        CASE
            WHEN n.removed THEN 'removed'::text
            WHEN (n.change IS NOT NULL) THEN n.change
            WHEN (n.joining IS NOT NULL) THEN 'joining'::text
            ELSE 'active'::text
        END AS state,
    (n.member = ANY (t.voters)) AS votes,
        CASE
            WHEN (NOT n.removed) THEN COALESCE((l.value ->> 'state'::text), 'up'::text)
            ELSE NULL::text
        END AS liveness,
    ((l.value ->> 'since'::text))::timestamp with time zone AS liveness_since,
    COALESCE(((l.value ->> 'failures'::text))::integer, 0) AS failures
   FROM pgquorum.topology t,
    pgquorum.topology_part p,
    (LATERAL jsonb_to_record(p.value) n(name text, member integer, number smallint, zone text, weight double precision, role text, removed boolean, change text, joining text)
     LEFT JOIN pgquorum.topology_part l ON (((l.kind = 'liveness'::text) AND (l.name = (n.member)::text))))
  WHERE (p.kind = 'nodes'::text);

--
-- Name: VIEW topology_node; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.topology_node IS 'All nodes and witnesses that the cluster ever had.';

--
-- Name: COLUMN topology_node.liveness; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.topology_node.liveness IS 'What a leader has last decided: up, suspect, down or returning.';

--
-- Name: COLUMN topology_node.failures; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.topology_node.failures IS 'How often the node has failed. Ten minutes without a failure reset the count.';

--
-- Name: topology_setting; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.topology_setting AS
 SELECT name,
    (value -> 'value'::text) AS value,
    ((value ->> 'revision'::text))::integer AS revision,
    (value ->> 'by'::text) AS set_by
   FROM pgquorum.topology_part p
  WHERE (kind = 'settings'::text);

--
-- Name: VIEW topology_setting; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.topology_setting IS 'What was set while the cluster ran. It overrides the settings of processes.';

--
-- Name: topology_shard; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.topology_shard AS
 SELECT p.name AS collection,
    s.shard,
    s.epoch,
    s.replicas,
    s.next
   FROM pgquorum.topology_part p,
    LATERAL jsonb_to_recordset(((p.value -> 'live'::text) -> 'map'::text)) s(shard integer, epoch bigint, replicas text[], next text[])
  WHERE (p.kind = 'collections'::text);

--
-- Name: VIEW topology_shard; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.topology_shard IS 'Which nodes should hold each shard, and where it is moving.';

--
-- Name: transaction_gate; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.transaction_gate (
    collection text NOT NULL COLLATE pg_catalog."C",
    shard integer NOT NULL,
    closed_until timestamp with time zone,
    sealed_epoch bigint,
    dropped_with text COLLATE pg_catalog."C"
);

--
-- Name: TABLE transaction_gate; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.transaction_gate IS 'A transaction locks the row of each shard that it uses. So a move can stop new transactions and wait for the others, while plain writes continue.';

--
-- Name: COLUMN transaction_gate.collection; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.transaction_gate.collection IS 'A collection, or a group of transaction leases.';

--
-- Name: COLUMN transaction_gate.sealed_epoch; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.transaction_gate.sealed_epoch IS 'Other nodes may take over the shard at any moment. The gate is closed until this node has a newer entry.';

--
-- Name: transaction_marker; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.transaction_marker (
    id uuid NOT NULL,
    node text NOT NULL COLLATE pg_catalog."C",
    is_committed boolean NOT NULL,
    answer text COLLATE pg_catalog."C",
    expires_at timestamp with time zone NOT NULL,
    redo_answer text COLLATE pg_catalog."C"
);

--
-- Name: TABLE transaction_marker; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.transaction_marker IS 'Each transaction writes a row here with its other rows. So the row shows that this database has the part of that node. Not replicated.';

--
-- Name: COLUMN transaction_marker.is_committed; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.transaction_marker.is_committed IS 'False: somebody asked for the outcome before the commit. The row then prevents the transaction from committing here.';

--
-- Name: COLUMN transaction_marker.answer; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.transaction_marker.answer IS 'What a repeated commit needs, as JSON. Null after a redo.';

--
-- Name: transaction_part; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.transaction_part (
    id uuid NOT NULL,
    node text NOT NULL COLLATE pg_catalog."C",
    collection text NOT NULL COLLATE pg_catalog."C",
    origin smallint NOT NULL,
    shards integer[] NOT NULL,
    states text[] NOT NULL COLLATE pg_catalog."C",
    is_finished boolean NOT NULL
);
ALTER TABLE ONLY pgquorum.transaction_part ALTER COLUMN states SET STORAGE EXTERNAL;

--
-- Name: TABLE transaction_part; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.transaction_part IS 'The write set of a committed transaction, by node and collection. A part that its node has lost is redone from it.';

--
-- Name: COLUMN transaction_part.origin; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.transaction_part.origin IS 'The number under which the node has prepared the part.';

--
-- Name: COLUMN transaction_part.states; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.transaction_part.states IS 'Each written key as a pgquorum.v1.Change, in base64.';

--
-- Name: transaction_in_doubt; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.transaction_in_doubt AS
 SELECT x.id,
    x.node,
        CASE d.is_committed
            WHEN true THEN 'committing'::text
            WHEN false THEN 'aborting'::text
            ELSE 'undecided'::text
        END AS state,
    x.prepared AS since,
    ARRAY( SELECT DISTINCT c.name
           FROM ((pg_locks own
             JOIN pg_locks l ON (((l.pid IS NULL) AND (l.virtualtransaction = own.virtualtransaction))))
             JOIN pgquorum.collection c ON (((c.relation)::oid = l.relation)))
          WHERE ((own.pid IS NULL) AND (own.transactionid = x.transaction))
          ORDER BY c.name) AS collections
   FROM (( SELECT (split_part(x_1.gid, ':'::text, 2))::uuid AS id,
            (split_part(x_1.gid, ':'::text, 3) COLLATE "C") AS node,
            x_1.prepared,
            x_1.transaction
           FROM (pg_prepared_xacts x_1
             JOIN pg_namespace s ON ((s.nspname = 'pgquorum'::name)))
          WHERE ((x_1.database = current_database()) AND pg_has_role(x_1.owner, s.nspowner, 'member'::text) AND (x_1.gid ~ '^pgquorum:[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}:'::text))
         OFFSET 0) x
     LEFT JOIN pgquorum.transaction_decision d ON ((d.id = x.id)))
UNION ALL
 SELECT p.id,
    p.node,
        CASE
            WHEN (n.liveness = 'down'::text) THEN 'committing'::text
            ELSE 'redoing'::text
        END AS state,
    d.stored_at AS since,
    array_agg(p.collection ORDER BY p.collection) AS collections
   FROM pgquorum.node own,
    ((pgquorum.transaction_part p
     JOIN pgquorum.transaction_decision d ON ((d.id = p.id)))
     LEFT JOIN pgquorum.topology_node n ON (((n.name = p.node) AND (n.state <> ALL (ARRAY['removed'::text, 'lost'::text])))))
  WHERE (
        CASE
            WHEN (p.node = own.name) THEN (p.origin < own.number)
            ELSE ((NOT p.is_finished) AND ((n.name IS NULL) OR (n.number > p.origin) OR (n.liveness = 'down'::text)))
        END AND (NOT (EXISTS ( SELECT
           FROM pgquorum.transaction_marker m
          WHERE ((m.id = p.id) AND (m.node = p.node) AND m.is_committed)))) AND (NOT (EXISTS ( SELECT
           FROM pg_prepared_xacts x
          WHERE ((x.gid = ((('pgquorum:'::text || p.id) || ':'::text) || own.name)) AND (p.node = own.name))))))
  GROUP BY p.id, p.node, n.liveness, d.stored_at;

--
-- Name: VIEW transaction_in_doubt; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.transaction_in_doubt IS 'The parts that are prepared here, and the committed parts whose node is down or may have lost them. Each transaction with two phases is here for a moment.';

--
-- Name: COLUMN transaction_in_doubt.node; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.transaction_in_doubt.node IS 'The node that has written the part.';

--
-- Name: COLUMN transaction_in_doubt.state; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.transaction_in_doubt.state IS 'One of undecided, committing, aborting and redoing.';

--
-- Name: transaction_writers; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.transaction_writers (
    id text NOT NULL COLLATE pg_catalog."C",
    nodes text NOT NULL COLLATE pg_catalog."C"
);

--
-- Name: TABLE transaction_writers; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.transaction_writers IS 'Always empty. Each part of a transaction inserts and deletes a row, which the archive of a backup reads in the WAL.';

--
-- Name: COLUMN transaction_writers.nodes; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.transaction_writers.nodes IS 'The nodes of all parts, with a space between them.';

--
-- Name: unbuilt_index; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.unbuilt_index AS
 SELECT b.index,
    b.relation,
    ((r.relname)::text COLLATE "C") AS name,
    b.problem
   FROM ((pgquorum.index_build b
     JOIN pg_index i ON (((i.indexrelid = b.index) AND (i.indrelid = b.relation))))
     JOIN pg_class r ON ((r.oid = b.index)))
  WHERE ((NOT i.indisvalid) AND (NOT (b.index IN ( SELECT l.index
           FROM pgquorum.leftover_index l))));

--
-- Name: VIEW unbuilt_index; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.unbuilt_index IS 'The indexes that another node has created concurrently, until they are valid.';

--
-- Name: unconfirmed_dot; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE SEQUENCE pgquorum.unconfirmed_dot
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE unconfirmed_dot; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.unconfirmed_dot IS 'The last counter that was drawn before the first of these writes. The start of the server alone does not tell which writes these are: a standby was started long before it is promoted.';

--
-- Name: unconfirmed_field; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.unconfirmed_field (
    collection text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C",
    origin smallint NOT NULL,
    last_confirmed bigint NOT NULL,
    last_seen bigint NOT NULL,
    crdt jsonb
);

--
-- Name: TABLE unconfirmed_field; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.unconfirmed_field IS 'The CRDT fields of a key before its first operation on an unconfirmed server. If the node takes a new number, it moves the difference to that number. The confirmation empties the table. Not replicated.';

--
-- Name: COLUMN unconfirmed_field.last_confirmed; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.unconfirmed_field.last_confirmed IS 'The value of pgquorum.unconfirmed_dot.';

--
-- Name: COLUMN unconfirmed_field.last_seen; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.unconfirmed_field.last_seen IS 'The highest counter of the origin that the key had seen.';

--
-- Name: unconfirmed_lsn; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE SEQUENCE pgquorum.unconfirmed_lsn
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE unconfirmed_lsn; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.unconfirmed_lsn IS 'The end of the WAL before the first of these writes.';

--
-- Name: unconfirmed_us; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE SEQUENCE pgquorum.unconfirmed_us
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE unconfirmed_us; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.unconfirmed_us IS 'The first start of the server with unconfirmed writes, in microseconds since 1970. If it is 0 or the confirmed start, there are no such writes.';

--
-- Name: unfolded; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.unfolded (
    collection text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C"
);

--
-- Name: TABLE unfolded; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.unfolded IS 'Keys with counters that still list increments one by one, each with its request. Later this node adds them to its own sum. A table of its own, since an index on the version tables would make each operation slower. Not replicated.';

--
-- Name: vector_index; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.vector_index AS
 SELECT c.name AS collection,
        CASE
            WHEN (s.centre IS NOT NULL) THEN 'binary'::text
            WHEN (s.number IS NOT NULL) THEN 'none'::text
            ELSE NULL::text
        END AS quantization,
    COALESCE(s.rows, a.rows) AS rows,
        CASE
            WHEN (n.number IS NOT NULL) THEN LEAST((1)::double precision, ((n.entries)::double precision / (GREATEST(n.rows, (1)::bigint))::double precision))
            ELSE NULL::double precision
        END AS build_progress,
    c.index_problem AS problem
   FROM (((pgquorum.collection c
     CROSS JOIN LATERAL pgquorum.table_activity(c.*) a(writes, rows))
     LEFT JOIN LATERAL pgquorum.serving_edition(c.name) s(number, id, collection, relation, vectors, source, noise, measured_at, state, filled_to, rows, entries, removed, marks_after, writes, has_plain_searches, centre) ON (true))
     LEFT JOIN pgquorum.index_edition n ON (((n.collection = c.name) AND (n.state <> 'ready'::text))))
  WHERE ((c.definition #>> '{index,type}'::text[]) = 'async'::text);

--
-- Name: VIEW vector_index; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.vector_index IS 'The index async of each collection that has one, on this node.';

--
-- Name: COLUMN vector_index.quantization; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.vector_index.quantization IS 'What the index holds of each vector. Null while searches compare all rows, as they do in a small collection.';

--
-- Name: COLUMN vector_index.rows; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.vector_index.rows IS 'About how many vectors the table has.';

--
-- Name: COLUMN vector_index.build_progress; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.vector_index.build_progress IS 'From 0 to 1 while new codes are made, otherwise null.';

--
-- Name: verified; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.verified (
    collection text NOT NULL COLLATE pg_catalog."C",
    shard integer NOT NULL,
    at timestamp with time zone NOT NULL,
    complete boolean NOT NULL,
    differences bigint DEFAULT 0 NOT NULL,
    rounds jsonb
)
WITH (fillfactor='70');

--
-- Name: TABLE verified; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.verified IS 'When the replicator of this node last compared each shard on all nodes.';

--
-- Name: COLUMN verified.complete; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.verified.complete IS 'Whether all nodes answered and were equal in the end.';

--
-- Name: COLUMN verified.differences; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.verified.differences IS 'How many were found since the collection was made.';

--
-- Name: COLUMN verified.rounds; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.verified.rounds IS 'The rounds by which the purge horizon of the shard rises.';

--
-- Name: wait_all; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED SEQUENCE pgquorum.wait_all
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE wait_all; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.wait_all IS 'All replicas have all that was committed before this ticket.';

--
-- Name: wait_answer; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED TABLE pgquorum.wait_answer (
    level text NOT NULL COLLATE pg_catalog."C",
    copies integer NOT NULL,
    zones integer NOT NULL,
    ticket bigint NOT NULL
);

--
-- Name: TABLE wait_answer; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.wait_answer IS 'Enough replicas for this level, these copies and these zones have all that was committed before this ticket.';

--
-- Name: wait_calls_for_all; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED SEQUENCE pgquorum.wait_calls_for_all
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE wait_calls_for_all; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.wait_calls_for_all IS 'Counts the tickets that need all replicas.';

--
-- Name: wait_demand; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED TABLE pgquorum.wait_demand (
    level text NOT NULL COLLATE pg_catalog."C",
    copies integer NOT NULL,
    zones integer NOT NULL,
    calls bigint DEFAULT 1 NOT NULL
);

--
-- Name: TABLE wait_demand; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.wait_demand IS 'Counts the tickets that need a level with these copies and zones.';

--
-- Name: wait_problem; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED TABLE pgquorum.wait_problem (
    ticket bigint NOT NULL,
    problem text NOT NULL COLLATE pg_catalog."C"
);

--
-- Name: TABLE wait_problem; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.wait_problem IS 'Why a node did not count for this ticket. A call that fails reports it.';

--
-- Name: wait_quorum; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED SEQUENCE pgquorum.wait_quorum
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE wait_quorum; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.wait_quorum IS 'A majority of the replicas has all that was committed before this ticket.';

--
-- Name: wait_taken; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED SEQUENCE pgquorum.wait_taken
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE wait_taken; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.wait_taken IS 'The last ticket that the replicator has seen.';

--
-- Name: wait_ticket; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED SEQUENCE pgquorum.wait_ticket
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE wait_ticket; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.wait_ticket IS 'The last ticket that a call of pgquorum.await_replicas has drawn.';

--
-- Name: watched; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE TABLE pgquorum.watched (
    kind text NOT NULL COLLATE pg_catalog."C",
    origin smallint NOT NULL,
    target smallint NOT NULL,
    state text NOT NULL COLLATE pg_catalog."C",
    since timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

--
-- Name: TABLE watched; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.watched IS 'The state of each node (origin = target) and edge in the last event about it. So each change of state makes one event, whichever process notices it.';

--
-- Name: whole_schema; Type: VIEW; Schema: pgquorum; Owner: -
--

CREATE VIEW pgquorum.whole_schema AS
 SELECT c.table_schema AS name
   FROM pgquorum.collection c
  WHERE ((c.definition #> '{attached,withSchema}'::text[]) = 'true'::jsonb)
UNION
 SELECT s.name
   FROM pgquorum.topology_part p,
    LATERAL jsonb_array_elements_text((p.value #> '{value,schemas}'::text[])) s(name)
  WHERE ((p.kind = 'settings'::text) AND (p.name = 'schema-changes'::text));

--
-- Name: VIEW whole_schema; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON VIEW pgquorum.whole_schema IS 'The schemas that were attached as a whole, or whose changes are replicated.';

--
-- Name: writer_ceiling; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED SEQUENCE pgquorum.writer_ceiling
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE writer_ceiling; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.writer_ceiling IS 'All timestamps that the SQL port writes on this node are below this.';

--
-- Name: writer_floor; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED SEQUENCE pgquorum.writer_floor
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE writer_floor; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.writer_floor IS 'No timestamp that the SQL port writes on this node is below this. It is the ceiling of the earlier writers whose late commits may still arrive, or 0.';

--
-- Name: writer_note; Type: TABLE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED TABLE pgquorum.writer_note (
    only_row boolean DEFAULT true NOT NULL,
    epoch bigint,
    problem text COLLATE pg_catalog."C",
    awaited text COLLATE pg_catalog."C",
    generation bigint,
    handed text[] COLLATE pg_catalog."C",
    CONSTRAINT writer_note_only_row CHECK (only_row)
);

--
-- Name: TABLE writer_note; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON TABLE pgquorum.writer_note IS 'What is known about this node as the writer, in at most one row.';

--
-- Name: COLUMN writer_note.problem; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.writer_note.problem IS 'Why it cannot open, or hand over, the lease with this epoch.';

--
-- Name: COLUMN writer_note.awaited; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.writer_note.awaited IS 'The earlier writer for which it waits, because the operator has ruled out late commits.';

--
-- Name: COLUMN writer_note.handed; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON COLUMN pgquorum.writer_note.handed IS 'The leased collections that the previous writer of this generation had open. They need no merge.';

--
-- Name: writer_wanted; Type: SEQUENCE; Schema: pgquorum; Owner: -
--

CREATE UNLOGGED SEQUENCE pgquorum.writer_wanted
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    NO MAXVALUE
    CACHE 1;

--
-- Name: SEQUENCE writer_wanted; Type: COMMENT; Schema: pgquorum; Owner: -
--

COMMENT ON SEQUENCE pgquorum.writer_wanted IS 'A transaction waits until the ceiling is above this.';

--
-- Name: archive archive_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.archive
    ADD CONSTRAINT archive_pkey PRIMARY KEY (slot);

--
-- Name: change_anchor change_anchor_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.change_anchor
    ADD CONSTRAINT change_anchor_pkey PRIMARY KEY (only_row);

--
-- Name: clash clash_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.clash
    ADD CONSTRAINT clash_pkey PRIMARY KEY (collection, key);

--
-- Name: clock_view clock_view_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.clock_view
    ADD CONSTRAINT clock_view_pkey PRIMARY KEY (only_row);

--
-- Name: collection collection_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.collection
    ADD CONSTRAINT collection_pkey PRIMARY KEY (name);

--
-- Name: collection collection_table; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.collection
    ADD CONSTRAINT collection_table UNIQUE (table_schema, table_name);

--
-- Name: conflict conflict_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.conflict
    ADD CONSTRAINT conflict_pkey PRIMARY KEY (id);

--
-- Name: dead_letter dead_letter_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.dead_letter
    ADD CONSTRAINT dead_letter_pkey PRIMARY KEY (id);

--
-- Name: deferred_index deferred_index_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.deferred_index
    ADD CONSTRAINT deferred_index_pkey PRIMARY KEY (relation, name);

--
-- Name: difference difference_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.difference
    ADD CONSTRAINT difference_pkey PRIMARY KEY (collection, shard, in_rows);

--
-- Name: embedding_offer embedding_offer_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.embedding_offer
    ADD CONSTRAINT embedding_offer_pkey PRIMARY KEY (collection, key, column_name);

--
-- Name: embedding_queue embedding_queue_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.embedding_queue
    ADD CONSTRAINT embedding_queue_pkey PRIMARY KEY (collection, key);

--
-- Name: embedding_scan embedding_scan_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.embedding_scan
    ADD CONSTRAINT embedding_scan_pkey PRIMARY KEY (collection);

--
-- Name: event_forgotten event_forgotten_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.event_forgotten
    ADD CONSTRAINT event_forgotten_pkey PRIMARY KEY (only_row);

--
-- Name: event event_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.event
    ADD CONSTRAINT event_pkey PRIMARY KEY (xid, arrival);

--
-- Name: filled_table filled_table_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.filled_table
    ADD CONSTRAINT filled_table_pkey PRIMARY KEY (relation);

--
-- Name: former_table former_table_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.former_table
    ADD CONSTRAINT former_table_pkey PRIMARY KEY (relation, key_columns);

--
-- Name: gap gap_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.gap
    ADD CONSTRAINT gap_pkey PRIMARY KEY (collection);

--
-- Name: gateway_message gateway_message_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.gateway_message
    ADD CONSTRAINT gateway_message_pkey PRIMARY KEY (receiver, id);

--
-- Name: gateway_request gateway_request_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.gateway_request
    ADD CONSTRAINT gateway_request_pkey PRIMARY KEY (request);

--
-- Name: heartbeat heartbeat_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.heartbeat
    ADD CONSTRAINT heartbeat_pkey PRIMARY KEY (number);

--
-- Name: horizon horizon_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.horizon
    ADD CONSTRAINT horizon_pkey PRIMARY KEY (collection, shard);

--
-- Name: index_build index_build_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.index_build
    ADD CONSTRAINT index_build_pkey PRIMARY KEY (index);

--
-- Name: index_check index_check_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.index_check
    ADD CONSTRAINT index_check_pkey PRIMARY KEY (index);

--
-- Name: index_edition index_edition_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.index_edition
    ADD CONSTRAINT index_edition_pkey PRIMARY KEY (number);

--
-- Name: install_template install_template_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.install_template
    ADD CONSTRAINT install_template_pkey PRIMARY KEY (key_types);

--
-- Name: job job_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.job
    ADD CONSTRAINT job_pkey PRIMARY KEY (id);

--
-- Name: just_made just_made_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.just_made
    ADD CONSTRAINT just_made_pkey PRIMARY KEY (transaction, relation, attnum);

--
-- Name: key_lock key_lock_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.key_lock
    ADD CONSTRAINT key_lock_pkey PRIMARY KEY (collection, key);

--
-- Name: keyless_table keyless_table_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.keyless_table
    ADD CONSTRAINT keyless_table_pkey PRIMARY KEY (permit, relation);

--
-- Name: lease lease_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.lease
    ADD CONSTRAINT lease_pkey PRIMARY KEY (resource);

--
-- Name: lease_session lease_session_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.lease_session
    ADD CONSTRAINT lease_session_pkey PRIMARY KEY (id);

--
-- Name: lock lock_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.lock
    ADD CONSTRAINT lock_pkey PRIMARY KEY (resource);

--
-- Name: lost_write lost_write_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.lost_write
    ADD CONSTRAINT lost_write_pkey PRIMARY KEY (collection, key, origin, last_counter);

--
-- Name: member_lock member_lock_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.member_lock
    ADD CONSTRAINT member_lock_pkey PRIMARY KEY (nothing);

--
-- Name: member member_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.member
    ADD CONSTRAINT member_pkey PRIMARY KEY (number);

--
-- Name: migration migration_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.migration
    ADD CONSTRAINT migration_pkey PRIMARY KEY (number);

--
-- Name: new_sequence new_sequence_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.new_sequence
    ADD CONSTRAINT new_sequence_pkey PRIMARY KEY (relation);

--
-- Name: node node_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.node
    ADD CONSTRAINT node_pkey PRIMARY KEY (only_row);

--
-- Name: nonce nonce_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.nonce
    ADD CONSTRAINT nonce_pkey PRIMARY KEY (nonce);

--
-- Name: outdated_view outdated_view_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.outdated_view
    ADD CONSTRAINT outdated_view_pkey PRIMARY KEY (relation);

--
-- Name: parked parked_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.parked
    ADD CONSTRAINT parked_pkey PRIMARY KEY (id);

--
-- Name: pause pause_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.pause
    ADD CONSTRAINT pause_pkey PRIMARY KEY (collection, origin, missed);

--
-- Name: process process_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.process
    ADD CONSTRAINT process_pkey PRIMARY KEY (id);

--
-- Name: progress progress_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.progress
    ADD CONSTRAINT progress_pkey PRIMARY KEY (origin, log);

--
-- Name: proposal proposal_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.proposal
    ADD CONSTRAINT proposal_pkey PRIMARY KEY (id);

--
-- Name: pulse pulse_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.pulse
    ADD CONSTRAINT pulse_pkey PRIMARY KEY ("position");

--
-- Name: quiesce quiesce_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.quiesce
    ADD CONSTRAINT quiesce_pkey PRIMARY KEY (id);

--
-- Name: raft_entry raft_entry_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.raft_entry
    ADD CONSTRAINT raft_entry_pkey PRIMARY KEY (index);

--
-- Name: raft_message raft_message_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.raft_message
    ADD CONSTRAINT raft_message_pkey PRIMARY KEY (sender, number);

--
-- Name: raft raft_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.raft
    ADD CONSTRAINT raft_pkey PRIMARY KEY (only_row);

--
-- Name: reconciled reconciled_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.reconciled
    ADD CONSTRAINT reconciled_pkey PRIMARY KEY (collection);

--
-- Name: record_shape record_shape_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.record_shape
    ADD CONSTRAINT record_shape_pkey PRIMARY KEY (collection);

--
-- Name: reference_check reference_check_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.reference_check
    ADD CONSTRAINT reference_check_pkey PRIMARY KEY (collection, foreign_key);

--
-- Name: remembered remembered_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.remembered
    ADD CONSTRAINT remembered_pkey PRIMARY KEY (name);

--
-- Name: replaced_statement replaced_statement_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.replaced_statement
    ADD CONSTRAINT replaced_statement_pkey PRIMARY KEY (number);

--
-- Name: request_fence request_fence_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.request_fence
    ADD CONSTRAINT request_fence_pkey PRIMARY KEY (request, key);

--
-- Name: request request_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.request
    ADD CONSTRAINT request_pkey PRIMARY KEY (collection, key, request, origin, counter);

--
-- Name: request_record request_record_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.request_record
    ADD CONSTRAINT request_record_pkey PRIMARY KEY (request, kind, name);

--
-- Name: resync resync_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.resync
    ADD CONSTRAINT resync_pkey PRIMARY KEY (origin, log);

--
-- Name: sample sample_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.sample
    ADD CONSTRAINT sample_pkey PRIMARY KEY (at_ms);

--
-- Name: schema_change schema_change_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.schema_change
    ADD CONSTRAINT schema_change_pkey PRIMARY KEY (number);

--
-- Name: sent sent_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.sent
    ADD CONSTRAINT sent_pkey PRIMARY KEY ("position");

--
-- Name: sequence_problem sequence_problem_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.sequence_problem
    ADD CONSTRAINT sequence_problem_pkey PRIMARY KEY (sequence);

--
-- Name: server_run server_run_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.server_run
    ADD CONSTRAINT server_run_pkey PRIMARY KEY (only_row);

--
-- Name: shard_map shard_map_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.shard_map
    ADD CONSTRAINT shard_map_pkey PRIMARY KEY (collection, shard);

--
-- Name: shard_role shard_role_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.shard_role
    ADD CONSTRAINT shard_role_pkey PRIMARY KEY (collection, shard);

--
-- Name: shard_writer shard_writer_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.shard_writer
    ADD CONSTRAINT shard_writer_pkey PRIMARY KEY (collection, shard);

--
-- Name: signing_key signing_key_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.signing_key
    ADD CONSTRAINT signing_key_pkey PRIMARY KEY (key);

--
-- Name: source source_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.source
    ADD CONSTRAINT source_pkey PRIMARY KEY (origin, log);

--
-- Name: table_topic_report table_topic_report_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.table_topic_report
    ADD CONSTRAINT table_topic_report_pkey PRIMARY KEY (only_row);

--
-- Name: topology_part topology_part_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.topology_part
    ADD CONSTRAINT topology_part_pkey PRIMARY KEY (kind, name);

--
-- Name: topology topology_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.topology
    ADD CONSTRAINT topology_pkey PRIMARY KEY (only_row);

--
-- Name: transaction_decision transaction_decision_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.transaction_decision
    ADD CONSTRAINT transaction_decision_pkey PRIMARY KEY (id);

--
-- Name: transaction_gate transaction_gate_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.transaction_gate
    ADD CONSTRAINT transaction_gate_pkey PRIMARY KEY (collection, shard);

--
-- Name: transaction_marker transaction_marker_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.transaction_marker
    ADD CONSTRAINT transaction_marker_pkey PRIMARY KEY (id, node);

--
-- Name: transaction_part transaction_part_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.transaction_part
    ADD CONSTRAINT transaction_part_pkey PRIMARY KEY (id, node, collection);

--
-- Name: transaction_writers transaction_writers_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.transaction_writers
    ADD CONSTRAINT transaction_writers_pkey PRIMARY KEY (id);

--
-- Name: unconfirmed_field unconfirmed_field_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.unconfirmed_field
    ADD CONSTRAINT unconfirmed_field_pkey PRIMARY KEY (collection, key, origin, last_confirmed);

--
-- Name: unfolded unfolded_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.unfolded
    ADD CONSTRAINT unfolded_pkey PRIMARY KEY (collection, key);

--
-- Name: verified verified_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.verified
    ADD CONSTRAINT verified_pkey PRIMARY KEY (collection, shard);

--
-- Name: wait_answer wait_answer_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.wait_answer
    ADD CONSTRAINT wait_answer_pkey PRIMARY KEY (level, copies, zones);

--
-- Name: wait_demand wait_demand_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.wait_demand
    ADD CONSTRAINT wait_demand_pkey PRIMARY KEY (level, copies, zones);

--
-- Name: watched watched_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.watched
    ADD CONSTRAINT watched_pkey PRIMARY KEY (kind, origin, target);

--
-- Name: writer_note writer_note_pkey; Type: CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.writer_note
    ADD CONSTRAINT writer_note_pkey PRIMARY KEY (only_row);

--
-- Name: conflict_by_collection; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX conflict_by_collection ON pgquorum.conflict USING btree (collection, found_at DESC, id);

--
-- Name: conflict_by_key; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX conflict_by_key ON pgquorum.conflict USING btree (collection, key);

--
-- Name: conflict_by_kind; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX conflict_by_kind ON pgquorum.conflict USING btree (kind, found_at DESC, id);

--
-- Name: conflict_by_origin; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX conflict_by_origin ON pgquorum.conflict USING btree (loser_origin, found_at DESC, id);

--
-- Name: conflict_by_state; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX conflict_by_state ON pgquorum.conflict USING btree (state, found_at DESC, id);

--
-- Name: conflict_closed; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX conflict_closed ON pgquorum.conflict USING btree (state_hlc, id) WHERE (state <> 'open'::text);

--
-- Name: conflict_listing; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX conflict_listing ON pgquorum.conflict USING btree (found_at DESC, id);

--
-- Name: conflict_lost; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX conflict_lost ON pgquorum.conflict USING btree (collection, found_at DESC) WHERE lost;

--
-- Name: conflict_open; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX conflict_open ON pgquorum.conflict USING btree (collection, key) WHERE (state = 'open'::text);

--
-- Name: dead_letter_by_key; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX dead_letter_by_key ON pgquorum.dead_letter USING btree (collection, key, at DESC);

--
-- Name: dead_letter_change; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE UNIQUE INDEX dead_letter_change ON pgquorum.dead_letter USING btree (origin, change, sha256(payload));

--
-- Name: dead_letter_lacking; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX dead_letter_lacking ON pgquorum.dead_letter USING btree (origin, "position" NULLS FIRST) WHERE lacks_row;

--
-- Name: dead_letter_lacking_by_id; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX dead_letter_lacking_by_id ON pgquorum.dead_letter USING btree (id) WHERE lacks_row;

--
-- Name: dead_letter_listing; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX dead_letter_listing ON pgquorum.dead_letter USING btree (at DESC, id DESC);

--
-- Name: dead_letter_oldest; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX dead_letter_oldest ON pgquorum.dead_letter USING btree (collection, origin, "position" NULLS FIRST);

--
-- Name: embedding_queue_due; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX embedding_queue_due ON pgquorum.embedding_queue USING btree (collection, due_at);

--
-- Name: embedding_queue_failed; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX embedding_queue_failed ON pgquorum.embedding_queue USING btree (collection, key) WHERE (error IS NOT NULL);

--
-- Name: embedding_queue_waiting; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX embedding_queue_waiting ON pgquorum.embedding_queue USING btree (collection, since) WHERE (error IS NULL);

--
-- Name: event_at; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX event_at ON pgquorum.event USING btree (at);

--
-- Name: event_resync; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX event_resync ON pgquorum.event USING btree (at) WHERE (type = 'resync'::text);

--
-- Name: event_transaction; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE UNIQUE INDEX event_transaction ON pgquorum.event USING btree (((body ->> 'transaction'::text)), ((body ->> 'happened'::text)), COALESCE((body ->> 'replica'::text), ''::text)) WHERE (type = 'transaction'::text);

--
-- Name: gateway_request_at; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX gateway_request_at ON pgquorum.gateway_request USING btree (at);

--
-- Name: job_finished; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX job_finished ON pgquorum.job USING btree (updated_at, id) WHERE (state = ANY (ARRAY['done'::text, 'failed'::text, 'cancelled'::text]));

--
-- Name: job_listing; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX job_listing ON pgquorum.job USING btree (created_at DESC, id);

--
-- Name: job_unfinished; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX job_unfinished ON pgquorum.job USING btree (created_at, id) WHERE (state = ANY (ARRAY['waiting'::text, 'running'::text]));

--
-- Name: late_change_key; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX late_change_key ON pgquorum.late_change USING btree (collection, hashtextextended(key, (0)::bigint));

--
-- Name: late_change_once; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE UNIQUE INDEX late_change_once ON pgquorum.late_change USING btree (origin, "position", counter, collection, hashtextextended(key, (0)::bigint));

--
-- Name: lost_write_at; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX lost_write_at ON pgquorum.lost_write USING btree (at);

--
-- Name: parked_collection; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX parked_collection ON pgquorum.parked USING btree (collection, origin, transaction, id);

--
-- Name: parked_key; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX parked_key ON pgquorum.parked USING btree (collection, origin, hashtextextended(key, (0)::bigint), transaction) WHERE (transaction > 0);

--
-- Name: parked_lacking; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX parked_lacking ON pgquorum.parked USING btree (origin, "position" NULLS FIRST) WHERE lacks_row;

--
-- Name: parked_lacking_by_id; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX parked_lacking_by_id ON pgquorum.parked USING btree (id) WHERE lacks_row;

--
-- Name: parked_oldest; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX parked_oldest ON pgquorum.parked USING btree (collection, origin, commit_time NULLS FIRST);

--
-- Name: parked_queue; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX parked_queue ON pgquorum.parked USING btree (origin, behind, transaction) WHERE (transaction > 0);

--
-- Name: parked_transaction; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX parked_transaction ON pgquorum.parked USING btree (transaction);

--
-- Name: patch_reservation_at; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX patch_reservation_at ON pgquorum.patch_reservation USING btree (at);

--
-- Name: patch_reservation_generation; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX patch_reservation_generation ON pgquorum.patch_reservation USING btree (collection, key, generation) WHERE (generation > 0);

--
-- Name: patch_reservation_key; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX patch_reservation_key ON pgquorum.patch_reservation USING btree (collection, key, until_ms);

--
-- Name: quiesce_one_permit; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE UNIQUE INDEX quiesce_one_permit ON pgquorum.quiesce USING btree ((true)) WHERE (state <> 'closed'::text);

--
-- Name: request_fence_at; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX request_fence_at ON pgquorum.request_fence USING btree (at);

--
-- Name: request_keyed_at; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX request_keyed_at ON pgquorum.request USING btree (at) WHERE ((get_byte(uuid_send(request), 6) >> 4) = 8);

--
-- Name: request_other_at; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX request_other_at ON pgquorum.request USING btree (at) WHERE ((get_byte(uuid_send(request), 6) >> 4) <> 8);

--
-- Name: request_record_at; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX request_record_at ON pgquorum.request_record USING btree (at);

--
-- Name: transaction_marker_expires_at; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX transaction_marker_expires_at ON pgquorum.transaction_marker USING btree (expires_at);

--
-- Name: transaction_part_origin; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX transaction_part_origin ON pgquorum.transaction_part USING btree (node, origin);

--
-- Name: transaction_part_unfinished; Type: INDEX; Schema: pgquorum; Owner: -
--

CREATE INDEX transaction_part_unfinished ON pgquorum.transaction_part USING btree (collection) WHERE (NOT is_finished);

--
-- Name: port_commit check_at_commit; Type: TRIGGER; Schema: pgquorum; Owner: -
--

CREATE CONSTRAINT TRIGGER check_at_commit AFTER INSERT ON pgquorum.port_commit DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN (new.is_deferred) EXECUTE FUNCTION pgquorum.check_port_commit();

ALTER TABLE pgquorum.port_commit ENABLE ALWAYS TRIGGER check_at_commit;

--
-- Name: port_commit check_at_once; Type: TRIGGER; Schema: pgquorum; Owner: -
--

CREATE TRIGGER check_at_once AFTER INSERT ON pgquorum.port_commit FOR EACH ROW WHEN ((NOT new.is_deferred)) EXECUTE FUNCTION pgquorum.check_port_commit();

ALTER TABLE pgquorum.port_commit ENABLE ALWAYS TRIGGER check_at_once;

--
-- Name: conflict conflict_advanced; Type: TRIGGER; Schema: pgquorum; Owner: -
--

CREATE TRIGGER conflict_advanced AFTER UPDATE ON pgquorum.conflict FOR EACH ROW WHEN (((new.state IS DISTINCT FROM old.state) OR (new.state_hlc IS DISTINCT FROM old.state_hlc))) EXECUTE FUNCTION pgquorum.conflict_event();

ALTER TABLE pgquorum.conflict ENABLE ALWAYS TRIGGER conflict_advanced;

--
-- Name: conflict conflict_completed; Type: TRIGGER; Schema: pgquorum; Owner: -
--

CREATE TRIGGER conflict_completed BEFORE INSERT ON pgquorum.conflict FOR EACH ROW WHEN ((new.loser_row IS NOT NULL)) EXECUTE FUNCTION pgquorum.complete_record();

ALTER TABLE pgquorum.conflict ENABLE ALWAYS TRIGGER conflict_completed;

--
-- Name: conflict conflict_found; Type: TRIGGER; Schema: pgquorum; Owner: -
--

CREATE TRIGGER conflict_found AFTER INSERT ON pgquorum.conflict FOR EACH ROW WHEN ((new.kind <> 'replaced'::text)) EXECUTE FUNCTION pgquorum.conflict_event();

ALTER TABLE pgquorum.conflict ENABLE ALWAYS TRIGGER conflict_found;

--
-- Name: fenced fence_commit; Type: TRIGGER; Schema: pgquorum; Owner: -
--

CREATE CONSTRAINT TRIGGER fence_commit AFTER INSERT ON pgquorum.fenced DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pgquorum.fence_commit();

ALTER TABLE pgquorum.fenced ENABLE ALWAYS TRIGGER fence_commit;

--
-- Name: horizon horizon_floor; Type: TRIGGER; Schema: pgquorum; Owner: -
--

CREATE TRIGGER horizon_floor AFTER INSERT OR DELETE OR UPDATE ON pgquorum.horizon FOR EACH ROW EXECUTE FUNCTION pgquorum.keep_floor();

--
-- Name: job job_secret; Type: TRIGGER; Schema: pgquorum; Owner: -
--

CREATE TRIGGER job_secret BEFORE UPDATE ON pgquorum.job FOR EACH ROW WHEN (((new.secret IS NOT NULL) AND (new.state = ANY (ARRAY['done'::text, 'failed'::text, 'cancelled'::text])))) EXECUTE FUNCTION pgquorum.forget_secret();

--
-- Name: member member_lock; Type: TRIGGER; Schema: pgquorum; Owner: -
--

CREATE TRIGGER member_lock BEFORE INSERT OR DELETE OR UPDATE ON pgquorum.member FOR EACH STATEMENT EXECUTE FUNCTION pgquorum.lock_members();

--
-- Name: node node_number_cache; Type: TRIGGER; Schema: pgquorum; Owner: -
--

CREATE TRIGGER node_number_cache AFTER UPDATE OF number, started, pg_upgrade, learners ON pgquorum.node FOR EACH ROW WHEN (((new.number <> old.number) OR (new.started IS NULL) OR (new.pg_upgrade IS NOT NULL) OR ((new.learners ? new.name) <> (old.learners ? old.name)))) EXECUTE FUNCTION pgquorum.empty_number_cache();

--
-- Name: pause pause_changed; Type: TRIGGER; Schema: pgquorum; Owner: -
--

CREATE TRIGGER pause_changed AFTER INSERT OR DELETE ON pgquorum.pause FOR EACH ROW EXECUTE FUNCTION pgquorum.pause_event();

ALTER TABLE pgquorum.pause ENABLE ALWAYS TRIGGER pause_changed;

--
-- Name: pause pause_explained; Type: TRIGGER; Schema: pgquorum; Owner: -
--

CREATE TRIGGER pause_explained AFTER UPDATE ON pgquorum.pause FOR EACH ROW WHEN ((new.code <> old.code)) EXECUTE FUNCTION pgquorum.pause_event();

ALTER TABLE pgquorum.pause ENABLE ALWAYS TRIGGER pause_explained;

--
-- Name: topology_part throttle_set; Type: TRIGGER; Schema: pgquorum; Owner: -
--

CREATE TRIGGER throttle_set AFTER INSERT OR UPDATE ON pgquorum.topology_part FOR EACH ROW WHEN (((new.kind = 'settings'::text) AND (new.name = 'throttle'::text))) EXECUTE FUNCTION pgquorum.throttle_event();

--
-- Name: clash clash_collection; Type: FK CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.clash
    ADD CONSTRAINT clash_collection FOREIGN KEY (collection) REFERENCES pgquorum.collection(name) ON DELETE CASCADE;

--
-- Name: difference difference_collection; Type: FK CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.difference
    ADD CONSTRAINT difference_collection FOREIGN KEY (collection) REFERENCES pgquorum.collection(name) ON DELETE CASCADE;

--
-- Name: embedding_scan embedding_scan_collection; Type: FK CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.embedding_scan
    ADD CONSTRAINT embedding_scan_collection FOREIGN KEY (collection) REFERENCES pgquorum.collection(name) ON DELETE CASCADE;

--
-- Name: index_check index_check_collection; Type: FK CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.index_check
    ADD CONSTRAINT index_check_collection FOREIGN KEY (collection) REFERENCES pgquorum.collection(name) ON DELETE CASCADE;

--
-- Name: index_edition index_edition_collection; Type: FK CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.index_edition
    ADD CONSTRAINT index_edition_collection FOREIGN KEY (collection) REFERENCES pgquorum.collection(name) ON DELETE SET NULL;

--
-- Name: reference_check reference_check_collection; Type: FK CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.reference_check
    ADD CONSTRAINT reference_check_collection FOREIGN KEY (collection) REFERENCES pgquorum.collection(name) ON DELETE CASCADE;

--
-- Name: shard_map shard_map_collection; Type: FK CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.shard_map
    ADD CONSTRAINT shard_map_collection FOREIGN KEY (collection) REFERENCES pgquorum.collection(name) ON DELETE CASCADE;

--
-- Name: shard_role shard_role_collection; Type: FK CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.shard_role
    ADD CONSTRAINT shard_role_collection FOREIGN KEY (collection) REFERENCES pgquorum.collection(name) ON DELETE CASCADE;

--
-- Name: transaction_gate transaction_gate_collection; Type: FK CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.transaction_gate
    ADD CONSTRAINT transaction_gate_collection FOREIGN KEY (dropped_with) REFERENCES pgquorum.collection(name) ON DELETE CASCADE;

--
-- Name: verified verified_collection; Type: FK CONSTRAINT; Schema: pgquorum; Owner: -
--

ALTER TABLE ONLY pgquorum.verified
    ADD CONSTRAINT verified_collection FOREIGN KEY (collection) REFERENCES pgquorum.collection(name) ON DELETE CASCADE;

--
-- PostgreSQL database dump complete
--

\unrestrict pgquorum
