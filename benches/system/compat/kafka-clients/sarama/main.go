// Sarama.
package main

import (
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/IBM/sarama"
)

func newConfig() *sarama.Config {
	sarama.Logger = log.Default()
	config := sarama.NewConfig()
	config.ClientID = name
	return config
}

func producer() func([]string) (int, error) {
	config := newConfig()
	config.Producer.Idempotent, config.Producer.RequiredAcks, config.Net.MaxOpenRequests = true, sarama.WaitForAll, 1
	// By default it gives up after 0.3 s, which is shorter than a failover.
	config.Producer.Retry.Max = 1000
	config.Producer.Return.Successes, config.Producer.Flush.MaxMessages = true, 25
	producer := must(sarama.NewSyncProducer(brokers, config))
	return func(values []string) (int, error) {
		var messages []*sarama.ProducerMessage
		for index, value := range values {
			message := sarama.ProducerMessage{Topic: name, Value: sarama.StringEncoder(value), Metadata: index}
			messages = append(messages, &message)
		}
		var failures sarama.ProducerErrors
		if !errors.As(producer.SendMessages(messages), &failures) {
			return len(values), nil
		}
		return failures[0].Msg.Metadata.(int), failures[0]
	}
}

type printer struct{}

func (printer) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (printer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (printer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		fmt.Println(string(message.Value))
		session.MarkMessage(message, "")
	}
	return nil
}

func consume() {
	config := newConfig()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	for group := must(sarama.NewConsumerGroup(brokers, name, config)); ; time.Sleep(100 * time.Millisecond) {
		report(group.Consume(ctx, []string{name}, printer{}))
	}
}
