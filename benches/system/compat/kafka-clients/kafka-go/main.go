// kafka-go, which has no idempotent producer.
package main

import (
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/segmentio/kafka-go"
	"github.com/segmentio/kafka-go/sasl/plain"
)

var login = plain.Mechanism{Username: name, Password: password}

func producer() func([]string) ([]string, error) {
	balance := func(message kafka.Message, _ ...int) int { return partitionOf(string(message.Value)) }
	writer := kafka.Writer{
		Addr: kafka.TCP(brokers...), Topic: name, Transport: &kafka.Transport{ClientID: name, SASL: login},
		RequiredAcks: kafka.RequireAll, BatchTimeout: 5 * time.Millisecond, ErrorLogger: log.Default(),
		Balancer: kafka.BalancerFunc(balance),
		// The writer goes on with the next batch after it has given up on one, so a call has one for each partition.
		BatchSize: 10000,
	}
	report(writer.Compression.UnmarshalText([]byte(compression)))
	return func(values []string) (failed []string, err error) {
		var messages []kafka.Message
		for _, value := range values {
			messages = append(messages, kafka.Message{Value: []byte(value)})
		}
		err = writer.WriteMessages(ctx, messages...)
		var results kafka.WriteErrors
		if err != nil && !errors.As(err, &results) {
			return values, err
		}
		for index, result := range results {
			if result != nil {
				failed = append(failed, values[index])
			}
		}
		return failed, err
	}
}

func consume() {
	reader := kafka.NewReader(kafka.ReaderConfig{
		Brokers: brokers, Topic: name, GroupID: name, CommitInterval: time.Second, ErrorLogger: log.Default(),
		Dialer: &kafka.Dialer{ClientID: name, Timeout: 10 * time.Second, SASLMechanism: login},
	})
	for {
		message, err := reader.ReadMessage(ctx)
		if report(err); err == nil {
			fmt.Println(string(message.Value))
		}
	}
}
