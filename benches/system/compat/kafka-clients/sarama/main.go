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
	config.Net.SASL.Enable = true
	config.Net.SASL.User = name
	config.Net.SASL.Password = password
	return config
}

func producer() func([]string) ([]string, error) {
	config := newConfig()
	config.Producer.Idempotent, config.Producer.RequiredAcks, config.Net.MaxOpenRequests = true, sarama.WaitForAll, 1
	// By default it gives up after 0.3 s, which is shorter than a failover.
	config.Producer.Retry.Max = 1000
	config.Producer.Return.Successes, config.Producer.Flush.MaxMessages = true, 25
	config.Producer.Partitioner = sarama.NewManualPartitioner
	report(config.Producer.Compression.UnmarshalText([]byte(compression)))
	producer := must(sarama.NewSyncProducer(brokers, config))
	return func(values []string) (failed []string, err error) {
		var messages []*sarama.ProducerMessage
		for _, value := range values {
			messages = append(messages, &sarama.ProducerMessage{
				Topic: name, Partition: int32(partitionOf(value)), Value: sarama.StringEncoder(value), Metadata: value,
			})
		}
		var failures sarama.ProducerErrors
		if !errors.As(producer.SendMessages(messages), &failures) {
			return nil, nil
		}
		for _, failure := range failures {
			failed = append(failed, failure.Msg.Metadata.(string))
		}
		return failed, failures[0]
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
