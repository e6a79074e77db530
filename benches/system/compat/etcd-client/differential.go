// Sends the same requests to etcd and sequor, and compares responses and errors. Stops at the first difference.

package main

import (
	"bytes"
	"cmp"
	"flag"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

const (
	// Maximum number of concurrent watches.
	watchesMax = 4
	// Tolerance for the remaining TTL of a lease, in seconds.
	leaseSlack = 3
)

type outcome struct {
	response proto.Message
	err      error
}

// The same watch on both servers.
type watchPair struct {
	request *pb.WatchCreateRequest
	at      [2]*watch
}

type comparison struct {
	generator
	servers                            [2]*server
	watches                            []watchPair
	rejections, events, largeResponses int
}

func differential(arguments []string) error {
	flags := flag.NewFlagSet("differential", flag.ExitOnError)
	etcd := flags.String("etcd", "", "address of a fresh etcd")
	sequor := flags.String("sequor", "", "address of a gateway of a fresh cluster")
	operations := flags.Int("operations", 10_000, "number of operations")
	seed := flags.Uint64("seed", 1, "the same seed gives the same operations")
	flags.Parse(arguments)
	c := comparison{generator: generator{Rand: rand.New(rand.NewPCG(*seed, 0)), revision: 1}}
	var err error
	if c.servers[0], err = open("etcd", *etcd); err != nil {
		return err
	}
	if c.servers[1], err = open("sequor", *sequor); err != nil {
		return err
	}
	for number := 1; number <= *operations; number++ {
		if err = c.step(); err == nil && number == *operations {
			err = c.compareWatches()
		}
		if err != nil {
			return fmt.Errorf("seed %d, operation %d, revision %d, compacted %d (sequor's are %d higher): %w",
				*seed, number, c.revision, c.compacted, c.servers[1].shift-c.servers[0].shift, err)
		}
	}
	fmt.Printf("seed %d: no difference in %d operations: %d revisions, %d errors, %d events, %d responses over 1 MiB\n",
		*seed, *operations, c.revision, c.rejections, c.events, c.largeResponses)
	return nil
}

func (c *comparison) step() error {
	name, request := c.next()
	switch request := request.(type) {
	case *pb.WatchCreateRequest:
		return c.addWatch(request)
	case *pb.CompactionRequest:
		// Which events a lagging watch loses to a compaction depends on timing.
		if err := c.compareWatches(); err != nil {
			return err
		}
	}
	return c.call(name, request)
}

func both(send func(side int) (proto.Message, error)) (outcomes [2]outcome) {
	var pending sync.WaitGroup
	for side := range outcomes {
		pending.Go(func() { outcomes[side].response, outcomes[side].err = send(side) })
	}
	pending.Wait()
	return outcomes
}

func (c *comparison) call(name string, request proto.Message) error {
	got := both(func(side int) (proto.Message, error) {
		response, err := c.servers[side].call(name, request)
		if err == nil {
			normalize(request, response)
		}
		return response, err
	})
	theirs, _ := got[0].response.(*pb.LeaseTimeToLiveResponse)
	ours, _ := got[1].response.(*pb.LeaseTimeToLiveResponse)
	if theirs.GetTTL() > 0 && ours.GetTTL() > 0 && max(theirs.TTL-ours.TTL, ours.TTL-theirs.TTL) <= leaseSlack {
		ours.TTL = theirs.TTL
	}
	if err := c.compareOutcomes(name, request, got); err != nil {
		return err
	}
	if response, has := got[0].response.(interface{ GetHeader() *pb.ResponseHeader }); has {
		c.revision = max(c.revision, response.GetHeader().GetRevision())
	}
	if compaction, is := request.(*pb.CompactionRequest); is && got[0].err == nil {
		c.compacted = compaction.Revision
	}
	return nil
}

func (c *comparison) compareOutcomes(name string, request proto.Message, got [2]outcome) error {
	switch theirs, ours := got[0], got[1]; {
	case theirs.err == nil && ours.err == nil && proto.Equal(theirs.response, ours.response):
		if proto.Size(theirs.response) > 1<<20 {
			c.largeResponses++
		}
		return nil
	// An error on a watch is never expected, even if both servers return the same one.
	case theirs.err != nil && name != "Watch/Watch" && theirs.String() == ours.String():
		c.rejections++
		return nil
	}
	return fmt.Errorf("a difference\n%s %s\netcd:   %s\nsequor: %s", name, show(request), got[0], got[1])
}

func (c *comparison) addWatch(request *pb.WatchCreateRequest) (err error) {
	if len(c.watches) == watchesMax {
		if err := c.compareWatches(); err != nil {
			return err
		}
	}
	if len(c.watches) == watchesMax {
		c.endWatch(c.IntN(watchesMax))
	}
	pair := watchPair{request: request}
	got := both(func(side int) (_ proto.Message, err error) {
		if pair.at[side], err = c.servers[side].watch(request); err != nil {
			return nil, err
		}
		return pair.at[side].created()
	})
	if err := c.compareOutcomes("Watch/Watch", request, got); err != nil {
		return err
	}
	if c.watches = append(c.watches, pair); got[0].response.(*pb.WatchResponse).Canceled {
		c.endWatch(len(c.watches) - 1)
	}
	return nil
}

func (c *comparison) endWatch(at int) {
	for _, watch := range c.watches[at].at {
		watch.end()
	}
	c.watches = slices.Delete(c.watches, at, at+1)
}

func (c *comparison) compareWatches() error {
	// A watch that waits for a future revision reports no progress.
	for _, pair := range c.watches {
		for c.revision < pair.request.StartRevision {
			if err := c.call("KV/Put", c.put()); err != nil {
				return err
			}
		}
	}
	var pending sync.WaitGroup
	all := make([][2]outcome, len(c.watches))
	for at, pair := range c.watches {
		pending.Go(func() {
			all[at] = both(func(side int) (proto.Message, error) { return pair.at[side].catchUp(c.revision) })
		})
	}
	pending.Wait()
	for at, got := range slices.Backward(all) {
		pair := c.watches[at]
		if err := c.compareOutcomes("Watch/Watch", pair.request, got); err != nil {
			return err
		}
		response := got[0].response.(*pb.WatchResponse)
		if c.events += len(response.Events); response.Canceled {
			c.endWatch(at)
		}
	}
	return nil
}

// normalize sorts what etcd leaves unspecified: the order of leases, of their keys, and of ties.
func normalize(request, response proto.Message) {
	switch response := response.(type) {
	case *pb.LeaseLeasesResponse:
		slices.SortFunc(response.Leases, func(one, other *pb.LeaseStatus) int { return cmp.Compare(one.ID, other.ID) })
	case *pb.LeaseTimeToLiveResponse:
		slices.SortFunc(response.Keys, bytes.Compare)
	case *pb.RangeResponse:
		orderTies(request.(*pb.RangeRequest), response)
	case *pb.TxnResponse:
		ops := request.(*pb.TxnRequest).Failure
		if response.Succeeded {
			ops = request.(*pb.TxnRequest).Success
		}
		for at := range min(len(ops), len(response.Responses)) {
			orderTies(ops[at].GetRequestRange(), response.Responses[at].GetResponseRange())
		}
	}
}

func orderTies(request *pb.RangeRequest, response *pb.RangeResponse) {
	rank := map[pb.RangeRequest_SortTarget]func(*mvccpb.KeyValue) int64{
		pb.RangeRequest_VERSION: (*mvccpb.KeyValue).GetVersion,
		pb.RangeRequest_CREATE:  (*mvccpb.KeyValue).GetCreateRevision,
		pb.RangeRequest_MOD:     (*mvccpb.KeyValue).GetModRevision,
	}[request.GetSortTarget()]
	for rest := response.GetKvs(); rank != nil && len(rest) > 0; {
		shared, tied := rank(rest[0]), 1
		for tied < len(rest) && rank(rest[tied]) == shared {
			tied++
		}
		slices.SortFunc(rest[:tied], func(one, other *mvccpb.KeyValue) int { return bytes.Compare(one.Key, other.Key) })
		// The limit may have split a tie. Then only the value of the sort target is deterministic.
		if tied == len(rest) && response.More {
			for at := range rest {
				rest[at] = &mvccpb.KeyValue{Key: fmt.Appendf(nil, "any with %s %d", request.SortTarget, shared)}
			}
		}
		rest = rest[tied:]
	}
}

func (o outcome) String() string {
	if o.err != nil {
		rejection := status.Convert(o.err)
		return fmt.Sprintf("%s: %s", rejection.Code(), rejection.Message())
	}
	return show(o.response)
}

// show formats a message as one line, and truncates large values.
func show(message proto.Message) string {
	message = proto.Clone(message)
	walk(message.ProtoReflect(), func(owner protoreflect.Message, field protoreflect.FieldDescriptor) {
		if value, _ := owner.Get(field).Interface().([]byte); len(value) > 64 {
			short := fmt.Appendf(nil, "%s (%d bytes, CRC %x)", value[:8], len(value), crc32.ChecksumIEEE(value))
			owner.Set(field, protoreflect.ValueOfBytes(short))
		}
	})
	return "{" + prototext.MarshalOptions{}.Format(message) + "}"
}
