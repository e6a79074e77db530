// The store for the hash rings of Mimir and Loki. Watches a key and a prefix throughout. In each round, four writers
// concurrently append to one value with compare-and-set, and both watches must report every change.
package main

import (
	"context"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/go-kit/log"
	"github.com/grafana/dskit/kv/codec"
	"github.com/grafana/dskit/kv/etcd"
)

func main() {
	ctx, endpoints := context.Background(), strings.Split(os.Getenv("ETCD_ENDPOINTS"), ",")
	config := etcd.Config{Endpoints: endpoints, DialTimeout: 10 * time.Second, MaxRetries: 10}
	kv := must(etcd.New(config, codec.String{}, log.NewLogfmtLogger(os.Stderr)))
	const prefix, ring = "dskit/rings/", "dskit/rings/ingesters"
	byKey, byPrefix, done, wanted := make(chan any, 16), make(chan any, 16), make(chan error, 4), ""
	go kv.WatchKey(ctx, ring, func(value any) bool { byKey <- value; return true })
	go kv.WatchPrefix(ctx, prefix, func(_ string, value any) bool { byPrefix <- value; return true })
	time.Sleep(3 * time.Second) // The watches start at the current revision, and do not signal when they are ready.
	add := func(old any) (any, bool, error) { text, _ := old.(string); return text + "x", true, nil }
	rounds(func(name string) string {
		for range cap(done) {
			go func() { done <- kv.CAS(ctx, ring, add) }()
		}
		for range cap(done) {
			try(<-done)
			wanted += "x"
			check(<-byKey == wanted && <-byPrefix == wanted, "a watch has reported a wrong value")
		}
		check(must(kv.Get(ctx, ring)) == wanted, "the value is wrong")
		try(kv.CAS(ctx, "dskit/"+name, add))
		check(len(must(kv.List(ctx, "dskit/"))) == 2, "the list lacks a key")
		try(kv.Delete(ctx, "dskit/"+name))
		check(slices.Equal(must(kv.List(ctx, "dskit/")), []string{ring}), "the list has a deleted key")
		return "ok"
	})
}
