// franz-go, whose producer is idempotent and compresses with snappy by default.
package main

import (
	"fmt"
	"os"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
)

func withDefaults(options ...kgo.Opt) []kgo.Opt {
	logger := kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelInfo, nil))
	login := kgo.SASL(plain.Auth{User: name, Pass: password}.AsMechanism())
	return append([]kgo.Opt{kgo.SeedBrokers(brokers...), kgo.ClientID(name), login, logger}, options...)
}

func connect(options ...kgo.Opt) *kgo.Client {
	return must(kgo.NewClient(withDefaults(options...)...))
}

func producer() func([]string) ([]string, error) {
	client := connect(kgo.DefaultProduceTopic(name), kgo.RequiredAcks(kgo.AllISRAcks()), kgo.ProducerBatchMaxBytes(512),
		kgo.RecordPartitioner(kgo.ManualPartitioner()))
	return func(values []string) (failed []string, err error) {
		var records []*kgo.Record
		for _, value := range values {
			records = append(records, &kgo.Record{Value: []byte(value), Partition: int32(partitionOf(value))})
		}
		results := client.ProduceSync(ctx, records...)
		for _, result := range results {
			if result.Err != nil {
				failed = append(failed, string(result.Record.Value))
			}
		}
		return failed, results.FirstErr()
	}
}

func consume() {
	for client := connect(kgo.ConsumerGroup(name), kgo.ConsumeTopics(name)); ; {
		fetches := client.PollFetches(ctx)
		report(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) { fmt.Println(string(record.Value)) })
	}
}

func init() { roles["transform"] = transform }

// The session sends the offsets, aborts after a rebalance, and rewinds after an abort.
func transform() {
	session := must(kgo.NewGroupTransactSession(withDefaults(kgo.ClientID(worker), kgo.TransactionalID(worker),
		kgo.DefaultProduceTopic(name+"-results"), kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ConsumerGroup(name), kgo.ConsumeTopics(name), kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.SessionTimeout(6*time.Second), kgo.HeartbeatInterval(time.Second))...))
	// This aborts what an earlier process has left open. The consumer would wait for its offsets.
	_, _, err := session.Client().ProducerID(ctx)
	check(err)
	for {
		fetches := session.PollFetches(ctx)
		report(fetches.Err())
		var values []string
		fetches.EachRecord(func(record *kgo.Record) { values = append(values, string(record.Value)) })
		if len(values) == 0 {
			continue
		}
		check(session.Begin())
		attempt, plan := announce(values)
		var sent kgo.FirstErrPromise
		for _, value := range values {
			result := kgo.Record{Value: []byte(value + " " + attempt), Partition: int32(partitionOf(value))}
			session.Produce(ctx, &result, sent.Promise())
		}
		if plan == "abort-early" {
			fmt.Println("sent")
			must(fmt.Scanln(&plan))
		} else {
			report(sent.Err())
		}
		printOutcome(must(session.End(ctx, plan == "commit" && sent.Err() == nil)))
	}
}
