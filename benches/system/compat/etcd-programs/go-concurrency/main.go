// The `concurrency` package of etcd's Go client. One leader is elected and observed throughout. A mutex has a holder
// and a waiter during each fault, which then swap roles. Concurrent STM transactions increment a counter.
package main

import (
	"context"
	"os"
	"strings"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func main() {
	ctx := context.Background()
	client := must(etcd.New(etcd.Config{Endpoints: strings.Split(os.Getenv("ETCD_ENDPOINTS"), ",")}))
	session := func() *concurrency.Session { return must(concurrency.NewSession(client, concurrency.WithTTL(20))) }
	leader := concurrency.NewElection(session(), "/go/leader")
	try(leader.Campaign(ctx, "start"))
	observed := concurrency.NewElection(session(), "/go/leader").Observe(ctx)
	<-observed
	holder, waiter := concurrency.NewMutex(session(), "/go/lock"), concurrency.NewMutex(session(), "/go/lock")
	try(holder.Lock(ctx))
	locked, done, count := make(chan error, 1), make(chan error, 4), 0
	queue := func() {
		check(waiter.TryLock(ctx) == concurrency.ErrLocked, "a held lock was not rejected")
		go func() { locked <- waiter.Lock(ctx) }()
		time.Sleep(time.Second)
	}
	queue()
	countUp := func(stm concurrency.STM) error { stm.Put("/go/count", stm.Get("/go/count")+"x"); return nil }
	rounds(func(name string) string {
		try(leader.Proclaim(ctx, name))
		seen := <-observed
		check(seen != nil && string(seen.Kvs[0].Value) == name, "the observer has not seen the new value")
		check(must(client.Txn(ctx).If(holder.IsOwner()).Commit()).Succeeded, "the lock is lost")
		check(len(locked) == 0, "the waiter has stopped waiting")
		try(holder.Unlock(ctx))
		try(<-locked)
		holder, waiter = waiter, holder
		queue()
		for range cap(done) {
			go func() { _, err := concurrency.NewSTM(client, countUp); done <- err }()
		}
		for range cap(done) {
			try(<-done)
			count++
		}
		check(len(must(client.Get(ctx, "/go/count")).Kvs[0].Value) == count, "the count is wrong")
		return "ok"
	})
}
