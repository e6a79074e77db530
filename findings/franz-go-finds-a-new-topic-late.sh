#!/usr/bin/env bash
# franz-go: a consumer that starts before its topic exists gets the first record up to five seconds late
#
# Seen with  franz-go 1.22.4, and its broker for tests, kfake, at commit 01f206a7e32c. Needs Go 1.26.
# Expected   A consumer that starts just before its topic exists gets the first record almost at once.
# Seen       It asks for the topic again every 250 ms for about two seconds, and then every five seconds. Only the five
#            seconds are in the documentation of `MetadataMinAge`. The delay from the write to the poll:
#              topic exists: 29 ms
#              topic created 20 ms after the consumer: 242 ms
#              topic created 2.5 s after the consumer: 4271 ms
#              the same with a MetadataMinAge of 10 ms: 0 ms
# Matters    If a short latency benchmark starts its consumer and creates its topic together, this wait decides the p99.
# Do         Create the topic before the consumer, or lower `MetadataMinAge`, which limits both waits.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

cat > main.go << 'GO'
package main

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
)

const ms = time.Millisecond

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// delay starts a consumer, and writes a record after headStart. The write creates the topic unless it exists.
// It returns the time from the confirmation of the write until the consumer has the record.
func delay(exists bool, headStart time.Duration, options ...kgo.Opt) time.Duration {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	cluster := must(kfake.NewCluster(kfake.NumBrokers(1), kfake.DefaultNumPartitions(1), kfake.AllowAutoTopicCreation()))
	defer cluster.Close()
	broker := kgo.SeedBrokers(cluster.ListenAddrs()...)
	producer := must(kgo.NewClient(broker, kgo.AllowAutoTopicCreation(), kgo.ProducerLinger(0)))
	defer producer.Close()
	write := func(value string) {
		must(producer.ProduceSync(ctx, &kgo.Record{Topic: "topic", Value: []byte(value)}).First())
	}
	if exists {
		write("earlier")
	}
	consumer := must(kgo.NewClient(append(options, broker, kgo.ConsumeTopics("topic"))...))
	defer consumer.Close()
	time.Sleep(headStart)
	write("measured")
	written := time.Now()
	for ctx.Err() == nil {
		for _, record := range consumer.PollFetches(ctx).Records() {
			if string(record.Value) == "measured" {
				return time.Since(written)
			}
		}
	}
	log.Fatal("changed: the record does not arrive")
	return 0
}

func check(name string, delay, low, high time.Duration) {
	fmt.Printf("%s: %d ms\n", name, delay.Milliseconds())
	if delay < low || delay > high {
		log.Fatalf("changed: the delay is not between %v and %v", low, high)
	}
}

func main() {
	check("topic exists", delay(true, 20*ms), 0, 100*ms)
	check("topic created 20 ms after the consumer", delay(false, 20*ms), 150*ms, 400*ms)
	check("topic created 2.5 s after the consumer", delay(false, 2500*ms), 3500*ms, 5500*ms)
	check("the same with a MetadataMinAge of 10 ms", delay(false, 2500*ms, kgo.MetadataMinAge(10*ms)), 0, 100*ms)
	fmt.Println("reproduced")
}
GO
(go mod init finding && go get github.com/twmb/franz-go/pkg/kgo@v1.22.4 \
  github.com/twmb/franz-go/pkg/kfake@v0.0.0-20260918054303-01f206a7e32c && go build) 2> go.log ||
  { cat go.log; exit 1; }
./finding
