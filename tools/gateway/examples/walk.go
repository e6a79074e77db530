// Elects a leader that writes each record exactly once, with etcd's Go client. Connects to $ETCD_ENDPOINTS, or to
// `sequor dev`.
//
//	In a directory with a copy of this file: go mod init walk && go mod tidy && go run .
package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const records = 1000

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	ctx, name := context.Background(), fmt.Sprint("go-", os.Getpid())
	endpoints := strings.Split(cmp.Or(os.Getenv("ETCD_ENDPOINTS"), "127.0.0.1:2379"), ",")
	client := must(etcd.New(etcd.Config{Endpoints: endpoints, DialTimeout: 5 * time.Second}))
	defer client.Close()

	// When the session expires, this process loses the leadership and `/leader` is deleted.
	session := must(concurrency.NewSession(client, concurrency.WithTTL(10)))
	defer session.Close()
	election := concurrency.NewElection(session, "election/walk")
	if err := election.Campaign(ctx, name); err != nil {
		log.Fatal(err)
	}
	published := must(client.Put(ctx, "/leader", name, etcd.WithLease(session.Lease())))
	seen := <-client.Watch(ctx, "/leader", etcd.WithRev(published.Header.Revision))
	fmt.Printf("the leader is %s\n", must(seen.Events, seen.Err())[0].Kv.Value)

	// Each transaction writes only if this process is still the leader and the keys do not exist.
	isLeader := etcd.Compare(etcd.CreateRevision(election.Key()), "=", election.Rev())
	write := func(prefix string, batch int) {
		start, written := time.Now(), 0
		for first := 0; first < records; first += batch {
			compares, puts := []etcd.Cmp{isLeader}, []etcd.Op{}
			for number := first; number < first+batch; number++ {
				key := fmt.Sprintf("%s%06d", prefix, number)
				compares = append(compares, etcd.Compare(etcd.CreateRevision(key), "=", 0))
				puts = append(puts, etcd.OpPut(key, fmt.Sprint("record ", number)))
			}
			response := must(client.Txn(ctx).If(compares...).Then(puts...).Else(etcd.OpGet(election.Key())).Commit())
			if response.Succeeded {
				written += batch
			} else if response.Responses[0].GetResponseRange().Count == 0 {
				log.Fatal("no longer the leader")
			}
		}
		rate := records / time.Since(start).Seconds()
		fmt.Printf("%s: %d written, %d already existed, %.0f records/s\n", prefix, written, records-written, rate)
	}
	write("individual/", 1)
	write("batched/", 100)
}
