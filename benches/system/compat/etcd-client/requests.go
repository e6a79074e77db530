// Generates random requests with etcd's revisions. Few keys, values and leases are used, so that requests conflict.
//
// Omits requests that sequor deliberately rejects: nested transactions, very large keys and values, keys that start
// with byte 0, server-assigned or negative lease IDs, and a put together with an open-ended delete of its key.

package main

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

type generator struct {
	*rand.Rand
	// The current revision, and the revision of the last compaction.
	revision, compacted int64
	// Number of upcoming standalone puts that get large values.
	large int
}

func (g *generator) chance(percent int) bool { return g.IntN(100) < percent }

func oneOf[T any](g *generator, all ...T) T { return all[g.IntN(len(all))] }

func (g *generator) key() []byte {
	switch {
	case g.IntN(300) == 0:
		return nil
	case g.chance(8):
		return []byte(oneOf(g, "a", "a/", "b/1\x00", "b0", "\xff", "\xff\xff"))
	}
	return fmt.Appendf(nil, "%c/%d", 'a'+g.IntN(3), g.IntN(8))
}

// keys returns a range with the given probability, and otherwise a single key.
func (g *generator) keys(percent int) (key, end []byte) {
	if !g.chance(percent) {
		return g.key(), nil
	}
	switch g.IntN(8) {
	case 0:
		return []byte{0}, []byte{0}
	case 1:
		return g.key(), []byte{0}
	case 2, 3:
		return g.key(), g.key()
	}
	letter := byte('a' + g.IntN(3))
	return []byte{letter, '/'}, []byte{letter, '0'}
}

// value returns a value that no other key has, because `keys_only` would hide a tie in the sort order.
func (g *generator) value(key []byte) []byte {
	if string(key) == "a/0" && g.chance(50) {
		return nil
	}
	return fmt.Appendf(nil, "%c%s", 'x'+g.IntN(3), key)
}

func (g *generator) lease() int64 { return oneOf[int64](g, 1, 2, 3, 77, 1<<40, 1<<62) }

// someRevision usually returns a recent revision, and sometimes one near the current or the compacted revision.
func (g *generator) someRevision() int64 {
	switch g.IntN(10) {
	case 0:
		return g.revision + g.Int64N(3)
	case 1:
		return max(1, g.compacted-1+g.Int64N(3))
	}
	return max(1, g.revision-g.Int64N(40))
}

func (g *generator) put() *pb.PutRequest {
	put := &pb.PutRequest{Key: g.key(), PrevKv: g.chance(40), IgnoreValue: g.chance(6), IgnoreLease: g.chance(6)}
	if !put.IgnoreValue || g.chance(5) {
		put.Value = g.value(put.Key)
	}
	if g.chance(20) && (!put.IgnoreLease || g.chance(20)) {
		put.Lease = g.lease()
	}
	return put
}

func (g *generator) enlarge(put *pb.PutRequest) {
	put.Value = append(g.value(put.Key), bytes.Repeat([]byte{'.'}, 300_000+g.IntN(600_000))...)
}

func (g *generator) delete() *pb.DeleteRangeRequest {
	key, end := g.keys(20)
	return &pb.DeleteRangeRequest{Key: key, RangeEnd: end, PrevKv: g.chance(50)}
}

// read returns a range request that is sorted or filtered with the given probability.
func (g *generator) read(percent int) *pb.RangeRequest {
	key, end := g.keys(75)
	read := &pb.RangeRequest{
		Key: key, RangeEnd: end, KeysOnly: g.chance(20), CountOnly: g.chance(10), Serializable: g.chance(10),
	}
	if g.chance(50) {
		read.Limit = oneOf[int64](g, 1, 1, 2, 2, 3, 3, 5, 8, 12, 100, 1<<40, -1)
	}
	if g.chance(25) {
		read.Revision = g.someRevision()
	}
	if g.chance(percent) {
		read.SortOrder, read.SortTarget = pb.RangeRequest_SortOrder(g.IntN(3)), pb.RangeRequest_SortTarget(g.IntN(5))
	}
	filters := []*int64{&read.MinModRevision, &read.MaxModRevision, &read.MinCreateRevision, &read.MaxCreateRevision}
	for _, filter := range filters {
		if g.chance(percent / 5) {
			*filter = g.someRevision()
		}
	}
	return read
}

func (g *generator) compare() *pb.Compare {
	key, end := g.keys(30)
	compare := &pb.Compare{
		Key: key, RangeEnd: end,
		Result: pb.Compare_CompareResult(g.IntN(4)), Target: pb.Compare_CompareTarget(g.IntN(5)),
	}
	orNone := func(number int64) int64 { return oneOf(g, number, number, number, number, 0, 0, -1) }
	switch compare.Target {
	case pb.Compare_VERSION:
		compare.TargetUnion = &pb.Compare_Version{Version: orNone(1 + g.Int64N(3))}
	case pb.Compare_CREATE:
		compare.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: orNone(g.someRevision())}
	case pb.Compare_MOD:
		compare.TargetUnion = &pb.Compare_ModRevision{ModRevision: orNone(g.someRevision())}
	case pb.Compare_VALUE:
		compare.TargetUnion = &pb.Compare_Value{Value: g.value(key)}
	case pb.Compare_LEASE:
		compare.TargetUnion = &pb.Compare_Lease{Lease: orNone(g.lease())}
	}
	return compare
}

func (g *generator) branch() (ops []*pb.RequestOp) {
	for range g.IntN(5) {
		switch g.IntN(5) {
		case 0, 1:
			ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: g.put()}})
		case 2, 3:
			ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: g.read(40)}})
		default:
			remove := &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: g.delete()}
			ops = append(ops, &pb.RequestOp{Request: remove})
		}
	}
	for _, op := range ops {
		remove := op.GetRequestDeleteRange()
		putsIntoIt := func(other *pb.RequestOp) bool {
			return other.GetRequestPut() != nil && bytes.Compare(other.GetRequestPut().Key, remove.Key) >= 0
		}
		if string(remove.GetRangeEnd()) == "\x00" && slices.ContainsFunc(ops, putsIntoIt) {
			return g.branch()
		}
	}
	return ops
}

func (g *generator) txn() *pb.TxnRequest {
	txn := &pb.TxnRequest{Success: g.branch(), Failure: g.branch()}
	for range g.IntN(3) {
		txn.Compare = append(txn.Compare, g.compare())
	}
	if len(txn.Success) > 0 && txn.Success[0].GetRequestPut() != nil && g.chance(1) {
		g.enlarge(txn.Success[0].GetRequestPut())
	}
	return txn
}

func (g *generator) watch() *pb.WatchCreateRequest {
	key, end := g.keys(80)
	watch := &pb.WatchCreateRequest{Key: key, RangeEnd: end, PrevKv: g.chance(50), Fragment: g.chance(20)}
	if g.chance(50) {
		watch.StartRevision = g.someRevision()
	}
	// Without PrevKv, sequor would serve the compacted revisions from its log.
	if watch.StartRevision > 0 && watch.StartRevision < g.compacted {
		watch.PrevKv = true
	}
	for filter := range pb.WatchCreateRequest_FilterType(2) {
		if g.chance(15) {
			watch.Filters = append(watch.Filters, filter)
		}
	}
	return watch
}

// next returns the name of an RPC, and its request.
func (g *generator) next() (string, proto.Message) {
	if g.IntN(500) == 0 {
		g.large = 5
	}
	switch roll := g.IntN(100); {
	case roll < 27:
		put := g.put()
		if g.large > 0 {
			g.large--
			g.enlarge(put)
		}
		return "KV/Put", put
	case roll < 31:
		return "KV/DeleteRange", g.delete()
	case roll < 52:
		return "KV/Range", g.read(50)
	case roll < 58:
		read := g.read(10)
		if read.SortOrder == pb.RangeRequest_NONE {
			// etcd would sort each chunk separately, and chunk sizes are unspecified.
			read.SortTarget = pb.RangeRequest_KEY
		}
		return "KV/RangeStream", read
	case roll < 88:
		return "KV/Txn", g.txn()
	case roll < 89:
		return "KV/Compact", &pb.CompactionRequest{Revision: g.someRevision(), Physical: g.chance(20)}
	case roll < 91:
		return "Watch/Watch", g.watch()
	case roll < 94:
		// The TTLs are long enough that no lease expires during a run.
		return "Lease/LeaseGrant", &pb.LeaseGrantRequest{ID: g.lease(), TTL: oneOf[int64](g, 3600, 7200, 9000, 1e10)}
	case roll < 95:
		return "Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: g.lease()}
	case roll < 97:
		return "Lease/LeaseKeepAlive", &pb.LeaseKeepAliveRequest{ID: g.lease()}
	case roll < 99:
		return "Lease/LeaseTimeToLive", &pb.LeaseTimeToLiveRequest{ID: g.lease(), Keys: g.chance(70)}
	}
	return "Lease/LeaseLeases", &pb.LeaseLeasesRequest{}
}
