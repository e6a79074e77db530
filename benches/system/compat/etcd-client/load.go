// Load generators. Each prints one line of JSON, and stops at the first error.

package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The maximum number of operations that etcd accepts in one transaction.
const putsPerTxn = 128

type workload struct {
	endpoints            string
	inFlight, keys, size int
}

func (w *workload) flags(name string, inFlight int) *flag.FlagSet {
	flags := flag.NewFlagSet(name, flag.ExitOnError)
	flags.StringVar(&w.endpoints, "endpoints", "127.0.0.1:2379", "comma-separated addresses")
	flags.IntVar(&w.inFlight, "in-flight", inFlight, "number of requests in flight")
	flags.IntVar(&w.keys, "keys", 10_000, "number of keys")
	flags.IntVar(&w.size, "size", 256, "value size in bytes")
	return flags
}

func keyName(number int) string { return fmt.Sprintf("load/%010d", number) }

// value returns random bytes, so that neither server benefits from compression.
func (w *workload) value() string {
	value := make([]byte, w.size+8)
	for at := 0; at < w.size; at += 8 {
		for bits, i := rand.Uint64(), 0; i < 8; i++ {
			value[at+i] = byte(bits >> (8 * i))
		}
	}
	return string(value[:w.size])
}

func load(arguments []string) error {
	var w workload
	flags := w.flags("load", 1)
	op := flags.String("op", "put", "put or get; run `fill` before get")
	seconds := flags.Float64("seconds", 5, "run time in seconds")
	flags.Parse(arguments)
	if *op != "put" && *op != "get" {
		return errors.New("--op must be put or get")
	}
	end := sync.OnceValue(func() time.Time { return time.Now().Add(time.Duration(*seconds * float64(time.Second))) })
	return w.measure(*op, func(ctx context.Context, kv clientv3.KV) (int, error) {
		if time.Now().After(end()) {
			return 0, nil
		}
		key := keyName(rand.IntN(w.keys))
		if *op == "put" {
			_, err := kv.Put(ctx, key, w.value())
			return 1, err
		}
		got, err := kv.Get(ctx, key)
		if err == nil && len(got.Kvs) != 1 {
			err = fmt.Errorf("key %s not found: run `fill` first", key)
		}
		return 1, err
	})
}

// fill writes all keys. It counts keys as operations, and reports the latency of whole transactions.
func fill(arguments []string) error {
	var w workload
	w.flags("fill", 8).Parse(arguments)
	var taken atomic.Int64
	return w.measure("fill", func(ctx context.Context, kv clientv3.KV) (int, error) {
		var puts []clientv3.Op
		end := int(taken.Add(putsPerTxn))
		for number := end - putsPerTxn; number < min(end, w.keys); number++ {
			puts = append(puts, clientv3.OpPut(keyName(number), w.value()))
		}
		if len(puts) == 0 {
			return 0, nil
		}
		_, err := kv.Txn(ctx).Then(puts...).Commit()
		return len(puts), err
	})
}

// measure calls request in a loop on each worker. request returns its number of operations, or 0 to stop.
func (w *workload) measure(name string, request func(context.Context, clientv3.KV) (int, error)) error {
	if w.inFlight < 1 || w.keys < 1 || w.size < 0 {
		return errors.New("--in-flight and --keys must be at least 1, and --size must not be negative")
	}
	endpoints := strings.Split(w.endpoints, ",")
	client, err := connect(endpoints...)
	if err != nil {
		return err
	}
	defer client.Close()
	all, fail := context.WithCancelCause(context.Background())
	defer fail(nil)
	// Connecting is not measured.
	for range endpoints {
		ctx, cancel := context.WithTimeout(all, timeout)
		_, err := client.Get(ctx, keyName(0))
		if cancel(); err != nil {
			return err
		}
	}
	var workers sync.WaitGroup
	var operations atomic.Int64
	times, begin := make([][]time.Duration, w.inFlight), time.Now()
	for worker := range times {
		workers.Go(func() {
			for {
				ctx, cancel := context.WithTimeout(all, timeout)
				sent := time.Now()
				done, err := request(ctx, client)
				took := time.Since(sent)
				if cancel(); err != nil {
					fail(err)
				}
				if done == 0 || err != nil {
					return
				}
				operations.Add(int64(done))
				times[worker] = append(times[worker], took)
			}
		})
	}
	workers.Wait()
	seconds, sorted := time.Since(begin).Seconds(), slices.Concat(times...)
	if err := context.Cause(all); err != nil {
		return err
	}
	if len(sorted) == 0 {
		return errors.New("no request completed")
	}
	slices.Sort(sorted)
	return json.NewEncoder(os.Stdout).Encode(map[string]any{
		"op":         name,
		"in_flight":  w.inFlight,
		"operations": operations.Load(),
		"ops_per_s":  int64(float64(operations.Load())/seconds + 0.5),
		"p50_us":     sorted[len(sorted)/2].Microseconds(),
		"p99_us":     sorted[len(sorted)*99/100].Microseconds(),
	})
}
