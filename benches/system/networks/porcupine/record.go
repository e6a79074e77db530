// The clients. They use the JSON form of etcd's API, which needs no dependencies, and they never retry a request.

package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"net/http"
	"os"
	"sync"
	"syscall"
	"time"
	"unsafe"
)

const (
	clients        = 3
	requestTimeout = 4 * time.Second
	pauseMax       = 40 * time.Millisecond
	// The clients share a few pairs of keys, and regularly move on to new ones. That keeps Porcupine's searches small.
	activePairs  = 3
	pairLifetime = 5 * time.Second
)

var workload = []kind{get, get, get, getBoth, getBoth, put, put, compareAndSet, compareAndSet, compareAndSet, remove}

type object = map[string]any

type keyValue struct {
	Value   []byte
	Version int64 `json:",string"`
}

// response has the fields of the responses to range, put and txn that the model needs.
type response struct {
	Header struct {
		Revision int64 `json:",string"`
	}
	Kvs       []keyValue
	Previous  keyValue `json:"prev_kv"`
	Succeeded bool
	Responses []struct {
		Range response `json:"response_range"`
	}
}

func (r response) firstEntry() entry {
	if len(r.Kvs) == 0 {
		return entry{}
	}
	return entry{string(r.Kvs[0].Value), r.Kvs[0].Version}
}

// now reads the machine's monotonic clock. Go's own monotonic times cannot be compared between processes.
func now() int64 {
	const clockMonotonic = 1
	var reading syscall.Timespec
	syscall.Syscall(syscall.SYS_CLOCK_GETTIME, clockMonotonic, uintptr(unsafe.Pointer(&reading)), 0)
	return reading.Nano()
}

// request returns the method and the body of an operation's request.
func request(o operation) (string, object) {
	key := func(index int) []byte { return fmt.Appendf(nil, "porcupine/%d/%d", o.Pair, index) }
	read := func(index int) object { return object{"request_range": object{"key": key(index)}} }
	write := func(index int) object {
		return object{"request_put": object{"key": key(index), "value": []byte(o.Value)}}
	}
	switch o.Kind {
	case get:
		return "range", object{"key": key(o.Key)}
	case put:
		return "put", object{"key": key(o.Key), "value": []byte(o.Value), "prev_kv": true}
	case getBoth:
		return "txn", object{"success": []object{read(0), read(1)}}
	case remove:
		return "txn", object{"success": []object{read(0), read(1), {"request_delete_range": object{"key": key(o.Key)}}}}
	default:
		return "txn", object{
			"compare": []object{{"key": key(o.Key), "target": "VALUE", "result": "EQUAL", "value": []byte(o.Expected)}},
			"success": []object{read(0), read(1), write(0), write(1)},
			"failure": []object{read(0), read(1)},
		}
	}
}

// execute sends an operation, and stores the response in it.
func execute(client *http.Client, endpoint string, o *operation) error {
	method, fields := request(*o)
	body, err := json.Marshal(fields)
	if err != nil {
		return err
	}
	received, err := client.Post("http://"+endpoint+"/v3/kv/"+method, "application/json", bytes.NewReader(body))
	if err != nil {
		return err
	}
	defer received.Body.Close()
	// Such an error is a bug. As an unknown outcome, it would fit every history.
	if received.StatusCode == http.StatusBadRequest || received.StatusCode == http.StatusNotFound {
		log.Fatalf("%s %s: %s", method, body, received.Status)
	}
	if received.StatusCode != http.StatusOK {
		return errors.New(received.Status)
	}
	var r response
	if err := json.NewDecoder(received.Body).Decode(&r); err != nil {
		return err
	}
	o.HasResponse, o.Succeeded, o.Revision = true, r.Succeeded, r.Header.Revision
	switch o.Kind {
	case get:
		o.Observed[o.Key] = r.firstEntry()
	case put:
		o.Observed[o.Key] = entry{string(r.Previous.Value), r.Previous.Version}
	default:
		o.Observed = pair{r.Responses[0].Range.firstEntry(), r.Responses[1].Range.firstEntry()}
	}
	return nil
}

// runClient sends one random operation after the other until the deadline.
func runClient(endpoint, name string, deadline time.Time, emit func(operation)) {
	client := &http.Client{Transport: &http.Transport{}, Timeout: requestTimeout}
	// The last value that this client saw in each pair. Expecting it lets many compare-and-sets succeed.
	lastValues := map[int]string{}
	for count := 0; time.Now().Before(deadline); count++ {
		time.Sleep(rand.N(pauseMax))
		o := operation{Kind: workload[rand.N(len(workload))], Key: rand.N(2), Value: fmt.Sprint(name, ".", count)}
		o.Pair = int(now()/int64(pairLifetime))*activePairs + rand.N(activePairs)
		o.Expected, o.Call = lastValues[o.Pair], now()
		err := execute(client, endpoint, &o)
		o.Return = now()
		lastValues[o.Pair] = o.Observed[o.Key].Value
		if o.hasWrittenValue() {
			lastValues[o.Pair] = o.Value
		}
		// A failed read has no effect, and neither has a request that was never sent.
		if err == nil || !o.isRead() && !errors.Is(err, syscall.ECONNREFUSED) {
			emit(o)
		}
	}
}

func record(arguments []string) error {
	flags := flag.NewFlagSet("record", flag.ExitOnError)
	endpoint := flags.String("endpoint", "127.0.0.1:2379", "the address of a gateway")
	seconds := flags.Int("seconds", 10, "how long the clients run")
	name := flags.String("name", "recorder", "a name that no other recorder has")
	flags.Parse(arguments)

	var outputLock sync.Mutex
	emit := func(o operation) {
		outputLock.Lock()
		defer outputLock.Unlock()
		if err := json.NewEncoder(os.Stdout).Encode(o); err != nil {
			log.Fatal(err)
		}
	}
	var running sync.WaitGroup
	deadline := time.Now().Add(time.Duration(*seconds) * time.Second)
	for client := range clients {
		running.Go(func() { runClient(*endpoint, fmt.Sprint(*name, ".", client), deadline, emit) })
	}
	running.Wait()
	return nil
}
