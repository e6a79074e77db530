// kafka-go, which has no idempotent producer.
package main

import (
	"fmt"
	"log"
	"time"

	"github.com/segmentio/kafka-go"
)

func producer() func([]string) (int, error) {
	writer := kafka.Writer{
		Addr: kafka.TCP(brokers...), Topic: name, Transport: &kafka.Transport{ClientID: name},
		RequiredAcks: kafka.RequireAll, BatchTimeout: 5 * time.Millisecond, ErrorLogger: log.Default(),
	}
	return func(values []string) (int, error) {
		// The writer goes on with the next batch after it has given up on one, so each call is a single batch.
		var messages []kafka.Message
		for _, value := range values[:min(len(values), 100)] {
			messages = append(messages, kafka.Message{Value: []byte(value)})
		}
		if err := writer.WriteMessages(ctx, messages...); err != nil {
			return 0, err
		}
		return len(messages), nil
	}
}

func consume() {
	reader := kafka.NewReader(kafka.ReaderConfig{
		Brokers: brokers, Topic: name, GroupID: name, Dialer: &kafka.Dialer{ClientID: name, Timeout: 10 * time.Second},
		CommitInterval: time.Second, ErrorLogger: log.Default(),
	})
	for {
		message, err := reader.ReadMessage(ctx)
		if report(err); err == nil {
			fmt.Println(string(message.Value))
		}
	}
}
