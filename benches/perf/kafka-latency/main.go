// Measures the latency from a Kafka producer to a consumer at a fixed rate, and prints it as JSON.
//
// Both clients have the default settings of franz-go. A latency starts at the scheduled send time of its record.
package main

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"flag"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

const (
	topic    = "latency"
	interval = 250 * time.Millisecond
	// The time after the last scheduled record at which the program fails.
	timeout = 30 * time.Second
	// The time by which the consumer starts before the creation of the topic, with -late-topic.
	topicDelay = 5 * time.Millisecond
)

var (
	address    = flag.String("address", "localhost:9092", "the bootstrap server")
	partitions = flag.Int("partitions", 16, "the partitions of the topic, which must not exist")
	rate       = flag.Int("rate", 5000, "records per second")
	size       = flag.Int("size", 1024, "bytes per value, at least 8")
	duration   = flag.Duration("duration", 8*time.Second, "the time for which the producer sends")
	lateTopic  = flag.Bool("late-topic", false, "start the consumer before the topic exists")
	verbose    = flag.Bool("verbose", false, "log every request of both clients")
)

type summary struct {
	P50  float64 `json:"p50_ms"`
	P99  float64 `json:"p99_ms"`
	P999 float64 `json:"p999_ms"`
	Max  float64 `json:"max_ms"`
	// The maximum of the records that were scheduled in each interval.
	IntervalMax []float64 `json:"interval_max_ms"`
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func connect(name string, options ...kgo.Opt) *kgo.Client {
	level := kgo.LogLevelWarn
	if *verbose {
		level = kgo.LogLevelDebug
	}
	prefix := func() string { return time.Now().Format("15:04:05.000000 ") + name + " " }
	logger := kgo.WithLogger(kgo.BasicLogger(os.Stderr, level, prefix))
	client, err := kgo.NewClient(append(options, kgo.SeedBrokers(*address), logger)...)
	check(err)
	return client
}

func createTopic(ctx context.Context) {
	client := connect("admin")
	defer client.Close()
	request := kmsg.NewPtrCreateTopicsRequest()
	request.Topics = []kmsg.CreateTopicsRequestTopic{
		{Topic: topic, NumPartitions: int32(*partitions), ReplicationFactor: -1},
	}
	response, err := request.RequestWith(ctx, client)
	check(err)
	if code := response.Topics[0].ErrorCode; code != 0 {
		log.Fatalf("CreateTopics failed with error code %d", code)
	}
}

// scheduled returns the time from the start at which a record is due.
func scheduled(number int) time.Duration {
	return time.Duration(number) * time.Second / time.Duration(*rate)
}

// produce sends one record for each element of latencies, and stores the time until its acknowledgement there.
func produce(ctx context.Context, start time.Time, latencies []time.Duration) {
	client := connect("producer", kgo.DefaultProduceTopic(topic))
	defer client.Close()
	random := rand.NewChaCha8([32]byte{})
	for number := range latencies {
		value := make([]byte, *size)
		random.Read(value)
		binary.BigEndian.PutUint64(value, uint64(number))
		due := start.Add(scheduled(number))
		time.Sleep(time.Until(due))
		record := &kgo.Record{Key: []byte(strconv.Itoa(number)), Value: value}
		client.Produce(ctx, record, func(_ *kgo.Record, err error) {
			check(err)
			latencies[number] = time.Since(due)
		})
	}
	check(client.Flush(ctx))
}

// consume stores the time until the receipt of each record in latencies.
func consume(ctx context.Context, start time.Time, latencies []time.Duration) {
	client := connect("consumer", kgo.ConsumeTopics(topic))
	defer client.Close()
	for received := 0; received < len(latencies); {
		fetches := client.PollFetches(ctx)
		elapsed := time.Since(start)
		check(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) {
			number := int(binary.BigEndian.Uint64(record.Value))
			if latencies[number] != 0 {
				log.Fatalf("record %d arrived twice", number)
			}
			latencies[number] = elapsed - scheduled(number)
			received++
		})
	}
}

func summarize(latencies []time.Duration) summary {
	toMs := func(latency time.Duration) float64 { return float64(latency.Microseconds()) / 1000 }
	maxima := make([]float64, scheduled(len(latencies)-1)/interval+1)
	for number, latency := range latencies {
		index := scheduled(number) / interval
		maxima[index] = max(maxima[index], toMs(latency))
	}
	sorted := slices.Sorted(slices.Values(latencies))
	quantile := func(share float64) float64 { return toMs(sorted[int(share*float64(len(sorted)-1))]) }
	return summary{quantile(0.5), quantile(0.99), quantile(0.999), quantile(1), maxima}
}

func main() {
	flag.Parse()
	ctx, cancel := context.WithTimeout(context.Background(), *duration+timeout)
	defer cancel()
	if !*lateTopic {
		createTopic(ctx)
	}

	count := int(duration.Seconds() * float64(*rate))
	acknowledged := make([]time.Duration, count)
	received := make([]time.Duration, count)
	start := time.Now()
	consumed := make(chan struct{})
	go func() {
		consume(ctx, start, received)
		close(consumed)
	}()
	if *lateTopic {
		time.Sleep(topicDelay)
		createTopic(ctx)
	}
	produce(ctx, start, acknowledged)
	<-consumed

	result := map[string]summary{"acknowledgement": summarize(acknowledged), "end-to-end": summarize(received)}
	check(json.NewEncoder(os.Stdout).Encode(result))
}
