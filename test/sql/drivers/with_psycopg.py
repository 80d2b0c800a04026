"""psycopg through the SQL port. ../drivers.test.ts explains the output."""

import sys

import psycopg

INSERT = "insert into docs (id) values (%s) returning id"

with psycopg.connect(sys.argv[1], autocommit=True) as session:
    session.add_notice_handler(lambda notice: print("INFO: ", notice.message_primary))
    session.execute("call greet()")

    session.execute(INSERT, ["prepared"], prepare=True)
    print("committed prepared")

    with session.pipeline() as pipeline:
        # This asks for an answer before the Sync.
        print("read", session.execute(INSERT, ["pipeline"]).fetchone()[0])
        for number in range(299):
            session.execute(INSERT, [f"pipeline {number}"])
        pipeline.sync()
        print("committed pipeline")
        with session.transaction():
            session.cursor().executemany(INSERT, [["transaction 1"], ["transaction 2"]])
        print("committed transaction")

    with session.cursor().copy("copy docs (id) from stdin (format binary)") as copy:
        for number in range(300):
            copy.write_row([f"copy {number}"])
    print("committed copy")
    with session.cursor().copy("copy (select id from docs where id like 'copy%') to stdout") as copy:
        print("read", len(list(copy.rows())))

    session.add_notice_handler(lambda _: session.cancel_safe(timeout=600))
    try:
        session.execute("do $$ begin raise info 'sleeping'; perform pg_sleep(600); end $$")
    except psycopg.errors.QueryCanceled:
        print("cancelled")
