// franz-go, whose producer is idempotent and compresses with snappy by default.
package main

import (
	"fmt"
	"os"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
)

func connect(options ...kgo.Opt) *kgo.Client {
	logger := kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelInfo, nil))
	login := kgo.SASL(plain.Auth{User: name, Pass: password}.AsMechanism())
	return must(kgo.NewClient(append(options, kgo.SeedBrokers(brokers...), kgo.ClientID(name), login, logger)...))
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
