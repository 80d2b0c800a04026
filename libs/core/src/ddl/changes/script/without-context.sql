-- Raise our own errors again, because their context would show the client a page of our calls, with the whole event as
-- an argument. Unexpected errors keep their context.
exception when sqlstate 'PQ063' or sqlstate 'PQ064' or sqlstate 'PQ065'
  or sqlstate '42501' or sqlstate '55P03' or sqlstate '40001' then
  declare
    detail text;
    hint text;
  begin
    get stacked diagnostics detail = pg_exception_detail, hint = pg_exception_hint;
    if hint = '' then raise using errcode = sqlstate, message = sqlerrm; end if;
    if detail = '' then raise using errcode = sqlstate, message = sqlerrm, hint = hint; end if;
    raise using errcode = sqlstate, message = sqlerrm, hint = hint, detail = detail;
  end;
