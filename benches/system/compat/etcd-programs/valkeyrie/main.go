// Traefik's store. Keeps a tree watch and a lock throughout. Each round does a put, compare-and-set, list and delete.
package main

import (
	"context"
	"os"
	"strings"
	"time"

	"github.com/kvtools/etcdv3"
	"github.com/kvtools/valkeyrie"
	"github.com/kvtools/valkeyrie/store"
)

func main() {
	ctx := context.Background()
	kv := must(valkeyrie.NewStore(ctx, etcdv3.StoreName, strings.Split(os.Getenv("ETCD_ENDPOINTS"), ","), nil))
	const tree, key = "valkeyrie/tree/", "valkeyrie/tree/route"
	try(kv.Put(ctx, tree+"kept", []byte("kept"), &store.WriteOptions{TTL: 20 * time.Second, KeepAlive: true}))
	changes := must(kv.WatchTree(ctx, tree, nil))
	<-changes
	lost := must(must(kv.NewLock(ctx, "valkeyrie/lock", nil)).Lock(ctx))
	rival := must(kv.NewLock(ctx, "valkeyrie/lock", nil))
	reported := func(value string) bool {
		pairs := <-changes
		return len(pairs) == 1 && pairs[0].Key == key && string(pairs[0].Value) == value
	}
	rounds(func(name string) string {
		try(kv.Put(ctx, key, []byte(name), nil))
		check(reported(name), "the watch did not report the put")
		old := must(kv.Get(ctx, key, nil))
		_, swapped, err := kv.AtomicPut(ctx, key, []byte("swapped"), old, nil)
		try(err)
		check(reported("swapped"), "the watch did not report the swap")
		_, _, err = kv.AtomicPut(ctx, key, []byte("stale"), old, nil)
		check(err == store.ErrKeyModified, "a stale swap was not rejected")
		pairs := must(kv.List(ctx, tree, nil))
		check(len(pairs) == 2 && string(pairs[0].Value)+string(pairs[1].Value) == "swappedkept", "the list is wrong")
		must(kv.AtomicDelete(ctx, key, swapped))
		check(reported("") && !must(kv.Exists(ctx, key, nil)), "the key is not deleted")

		briefly, cancel := context.WithTimeout(ctx, 2*time.Second)
		defer cancel()
		_, err = rival.Lock(briefly)
		check(err != nil && briefly.Err() != nil, "a second lock request did not block")
		select {
		case <-lost:
			return "the lock is lost"
		default:
			return "ok"
		}
	})
}
