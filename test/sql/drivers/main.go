// pgx through the SQL port. ../drivers.test.ts explains the output.
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

const insert = "insert into docs (id) values ($1)"

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func main() {
	ctx := context.Background()
	config := must(pgx.ParseConfig(os.Args[1]))
	config.OnNotice = func(_ *pgconn.PgConn, notice *pgconn.Notice) { fmt.Println("INFO: ", notice.Message) }
	session := must(pgx.ConnectConfig(ctx, config))
	listener := must(pgx.ConnectConfig(ctx, config))
	must(session.Exec(ctx, "call greet()"))

	batch := &pgx.Batch{}
	var rows [][]any
	for number := 0; number < 300; number++ {
		batch.Queue(insert, fmt.Sprint("batch ", number))
		rows = append(rows, []any{fmt.Sprint("copy ", number)})
	}
	check(session.SendBatch(ctx, batch).Close())
	fmt.Println("committed batch")
	must(session.CopyFrom(ctx, pgx.Identifier{"docs"}, []string{"id"}, pgx.CopyFromRows(rows)))
	fmt.Println("committed copy")

	must(listener.Exec(ctx, "listen news"))
	transaction := must(session.Begin(ctx))
	must(transaction.Exec(ctx, insert+" returning pg_notify('news', id)", "transaction"))
	check(transaction.Commit(ctx))
	fmt.Println("committed transaction")
	fmt.Println("heard", must(listener.WaitForNotification(ctx)).Payload)

	// Next returns at the first row, without reading the rest of the answer.
	returned := must(session.Query(ctx, insert+" returning id", "returning"))
	returned.Next()
	fmt.Println("committed", must(returned.Values())[0])
	returned.Close()
	check(returned.Err())
}
