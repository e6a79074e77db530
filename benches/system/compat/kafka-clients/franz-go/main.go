// franz-go, whose producer is idempotent by default.
package main

import (
	"fmt"
	"os"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"
)

func connect(options ...kgo.Opt) *kgo.Client {
	logger := kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelInfo, nil))
	return must(kgo.NewClient(append(options, kgo.SeedBrokers(brokers...), kgo.ClientID(name), logger)...))
}

func producer() func([]string) (int, error) {
	client := connect(kgo.DefaultProduceTopic(name), kgo.RequiredAcks(kgo.AllISRAcks()), kgo.ProducerBatchMaxBytes(512))
	return func(values []string) (int, error) {
		var records []*kgo.Record
		for _, value := range values {
			records = append(records, kgo.StringRecord(value))
		}
		for _, result := range client.ProduceSync(ctx, records...) {
			if result.Err != nil {
				return slices.Index(records, result.Record), result.Err
			}
		}
		return len(values), nil
	}
}

func consume() {
	for client := connect(kgo.ConsumerGroup(name), kgo.ConsumeTopics(name)); ; {
		fetches := client.PollFetches(ctx)
		report(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) { fmt.Println(string(record.Value)) })
	}
}
