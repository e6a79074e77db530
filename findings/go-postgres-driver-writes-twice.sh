#!/usr/bin/env bash
# lib/pq, Go's driver for PostgreSQL: one UPDATE is done twice if the connection ends before the answer
#
# Seen with  lib/pq 1.12.3, Go 1.26.8, PostgreSQL 15.18. Needs micromamba and Go.
# Expected   db.Exec reports an error, and the program decides whether to try again.
# Seen       The driver tells Go's package database/sql that the connection was bad. For database/sql that means that
#            nothing was sent: it takes another connection, sends the UPDATE again, and reports success. So 100 + 10 is
#            120. An INSERT writes two rows in the same way, with and without arguments, and as a prepared statement.
# Matters    Money moves twice, and the program cannot know. It takes a server, a pooler or a load balancer that
#            restarts at that moment. Many programs have this driver without naming it, through another library.
# Do         Use pgx (github.com/jackc/pgx/v5/stdlib), which reports an error and adds once. With lib/pq, use db.Begin:
#            inside a transaction nothing is sent again.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -INT $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

# PostgreSQL refuses to run as root. It listens in the temporary folder alone, so it needs no port.
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid nobody --regid nogroup --clear-groups); chown nobody "$work"; fi
"${as[@]}" initdb -D data -U postgres -A trust > initdb.log
"${as[@]}" postgres -D data -c listen_addresses= -c unix_socket_directories="$work" > server.log 2>&1 &

mkdir go
cat > go/main.go << 'GO'
package main

import (
	"bytes"
	"database/sql"
	"fmt"
	"io"
	"net"
	"os"
	"sync/atomic"

	_ "github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"
)

// balancer relays to the server. It restarts once: when the server says that an UPDATE is done.
func balancer(server string) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(err)
	var restarted atomic.Bool
	serve := func(client, server net.Conn) {
		defer client.Close()
		data := make([]byte, 65536)
		for {
			length, err := server.Read(data)
			if err != nil || bytes.Contains(data[:length], []byte("UPDATE 1")) && restarted.CompareAndSwap(false, true) {
				return
			}
			client.Write(data[:length])
		}
	}
	go func() {
		for {
			client, err := listener.Accept()
			must(err)
			server, err := net.Dial("unix", server)
			must(err)
			go serve(client, server)
			go func() { io.Copy(server, client); server.Close() }()
		}
	}()
	return listener.Addr().String()
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}

// transfer adds 10 to a balance of 100, and returns what is there then.
func transfer(driver, server string, work func(*sql.DB) error) (balance int) {
	db, err := sql.Open(driver, "postgres://postgres@"+balancer(server)+"/postgres?sslmode=disable")
	must(err)
	defer db.Close()
	_, err = db.Exec("DROP TABLE IF EXISTS account; CREATE TABLE account AS SELECT 100 AS balance")
	must(err)
	result := work(db)
	must(db.QueryRow("SELECT balance FROM account").Scan(&balance))
	fmt.Printf("%-9s 100 + 10 = %d, error: %v\n", driver, balance, result)
	return balance
}

func main() {
	const add = "UPDATE account SET balance = balance + $1"
	plain := func(db *sql.DB) error { _, err := db.Exec(add, 10); return err }
	inTransaction := func(db *sql.DB) error {
		transaction, err := db.Begin()
		must(err)
		defer transaction.Rollback()
		if _, err := transaction.Exec(add, 10); err != nil {
			return err
		}
		return transaction.Commit()
	}
	twice, once, undone := transfer("postgres", os.Args[1], plain), transfer("pgx", os.Args[1], plain),
		transfer("postgres", os.Args[1], inTransaction)
	if twice != 120 || once != 110 || undone != 100 {
		fmt.Println("This is not what the top of the script says.")
		os.Exit(1)
	}
}
GO
(cd go && go mod init finding && go get github.com/lib/pq@v1.12.3 github.com/jackc/pgx/v5/stdlib@v5.13.0 &&
  go build -o ../finding .) 2> go.log || { cat go.log; exit 1; }
timeout 120 sh -c "until pg_isready -q -h '$work'; do sleep 0.1; done"
timeout 120 ./finding "$work/.s.PGSQL.5432"
