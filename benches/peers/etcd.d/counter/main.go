// Allocates ids from a compare-and-swap counter on etcd, and prints the allocations per second. This is the etcd
// counterpart of benches/src/id_allocation_load.rs.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// Returns the endpoint of the leader, so that no request is forwarded.
func findLeader(endpoints []string) string {
	client := must(clientv3.New(clientv3.Config{Endpoints: endpoints}))
	defer client.Close()
	must(client.Put(context.Background(), "counter", "0"))
	for _, endpoint := range endpoints {
		if status := must(client.Status(context.Background(), endpoint)); status.Leader == status.Header.MemberId {
			return endpoint
		}
	}
	log.Fatal("etcd has no leader")
	return ""
}

// Allocates ids until the deadline. A failed swap returns the current value, so no attempt needs a separate read.
func allocate(client *clientv3.Client, backoff time.Duration, deadline time.Time, allocated *atomic.Int64) {
	next := 0
	for time.Now().Before(deadline) {
		response := must(client.Txn(context.Background()).
			If(clientv3.Compare(clientv3.Value("counter"), "=", strconv.Itoa(next))).
			Then(clientv3.OpPut("counter", strconv.Itoa(next+1))).
			Else(clientv3.OpGet("counter")).Commit())
		if response.Succeeded {
			next++
			allocated.Add(1)
			continue
		}
		next = must(strconv.Atoi(string(response.Responses[0].GetResponseRange().Kvs[0].Value)))
		time.Sleep(min(rand.N(backoff+1), time.Until(deadline)))
	}
}

func main() {
	endpoints := flag.String("endpoints", "", "comma-separated etcd addresses")
	count := flag.Int("clients", 1, "number of clients, each with its own connection")
	duration := flag.Duration("duration", 5*time.Second, "how long to allocate")
	backoff := flag.Duration("backoff", 0, "the longest random delay after a conflict")
	flag.Parse()

	leader := findLeader(strings.Split(*endpoints, ","))
	clients := make([]*clientv3.Client, *count)
	for i := range clients {
		clients[i] = must(clientv3.New(clientv3.Config{Endpoints: []string{leader}}))
		must(clients[i].Get(context.Background(), "counter"))
	}

	var allocated atomic.Int64
	var running sync.WaitGroup
	started := time.Now()
	for _, client := range clients {
		running.Go(func() { allocate(client, *backoff, started.Add(*duration), &allocated) })
	}
	running.Wait()
	fmt.Printf("%.0f\n", float64(allocated.Load())/time.Since(started).Seconds())
}
