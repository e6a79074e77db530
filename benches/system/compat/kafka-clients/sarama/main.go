// Sarama.
package main

import (
	"errors"
	"fmt"
	"log"
	"sync"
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

func producerConfig() *sarama.Config {
	config := newConfig()
	config.Producer.Idempotent, config.Producer.RequiredAcks, config.Net.MaxOpenRequests = true, sarama.WaitForAll, 1
	// By default it gives up after 0.3 s, which is shorter than a failover.
	config.Producer.Retry.Max = 1000
	config.Producer.Return.Successes = true
	config.Producer.Partitioner = sarama.NewManualPartitioner
	return config
}

func producer() func([]string) ([]string, error) {
	config := producerConfig()
	config.Producer.Flush.MaxMessages = 25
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

// The handler of one session of a group. `inputs` has the uncommitted messages of all its partitions.
type transformer struct {
	printer
	sync.Mutex
	producer sarama.SyncProducer
	inputs   []*sarama.ConsumerMessage
}

func (it *transformer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		it.Lock()
		it.inputs = append(it.inputs, message)
		for len(claim.Messages()) > 0 {
			it.inputs = append(it.inputs, <-claim.Messages())
		}
		// The other partitions can add their messages in between.
		it.Unlock()
		time.Sleep(10 * time.Millisecond)
		it.Lock()
		for len(it.inputs) > 0 && session.Context().Err() == nil {
			printOutcome(it.transact(sarama.NewConsumerGroupMetadataFromSession(session, name, nil)))
		}
		it.Unlock()
	}
	return nil
}

// Returns whether the transaction has committed.
func (it *transformer) transact(group *sarama.ConsumerGroupMetadata) bool {
	var values []string
	for _, input := range it.inputs {
		values = append(values, string(input.Value))
	}
	attempt, plan := announce(values)
	check(it.producer.BeginTxn())
	var results []*sarama.ProducerMessage
	for index, value := range values {
		result := sarama.StringEncoder(value + " " + attempt)
		results = append(results, &sarama.ProducerMessage{
			Topic: name + "-results", Partition: int32(partitionOf(value)), Value: result,
		})
		check(it.producer.AddMessageToTxnWithGroupMetadata(it.inputs[index], group, nil))
	}
	err := it.producer.SendMessages(results)
	if err == nil && plan == "commit" {
		if err = it.producer.CommitTxn(); err == nil {
			it.inputs = nil
			return true
		}
		if it.producer.TxnStatus()&sarama.ProducerTxnFlagAbortableError == 0 {
			log.Fatal(err)
		}
	}
	report(err)
	check(it.producer.AbortTxn())
	return false
}

func init() { roles["transform"] = transform }

func transform() {
	config := producerConfig()
	config.ClientID = worker
	config.Producer.Transaction.ID = worker
	config.Consumer.IsolationLevel = sarama.ReadCommitted
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.Offsets.AutoCommit.Enable = false
	config.Consumer.Group.Session.Timeout = 6 * time.Second
	config.Consumer.Group.Heartbeat.Interval = time.Second
	producer := must(sarama.NewSyncProducer(brokers, config))
	for group := must(sarama.NewConsumerGroup(brokers, name, config)); ; time.Sleep(100 * time.Millisecond) {
		report(group.Consume(ctx, []string{name}, &transformer{producer: producer}))
	}
}
