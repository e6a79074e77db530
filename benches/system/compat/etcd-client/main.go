// A differential tester and load generator for etcd and sequor's gateway, built on etcd's Go client.
//
//	etcd-client differential --etcd ADDR --sequor ADDR [--operations N] [--seed N]
//	etcd-client load --endpoints A,B --op put|get [--in-flight N] [--seconds S] [--keys N] [--size BYTES]
//	etcd-client fill --endpoints A,B [--keys N] [--size BYTES]
//
// `benches/system/compat/etcd-differential.sh` and `benches/perf/etcd-gateway.py` start the servers for it.
package main

import (
	"fmt"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)
// The maximum time to wait for one response.
// The longest wait for one answer.
const timeout = time.Minute

func main() {
	commands := map[string]func([]string) error{"differential": differential, "load": load, "fill": fill}
	if len(os.Args) < 2 || commands[os.Args[1]] == nil {
		fmt.Fprintln(os.Stderr, "usage: etcd-client differential|load|fill [--help]")
		os.Exit(2)
	}
	if err := commands[os.Args[1]](os.Args[2:]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func connect(endpoints ...string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: timeout, Logger: zap.NewNop()})
}
