// One watch on one server. The grouping of events into responses depends on timing, so they are compared as one list.

package main

import (
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

type watch struct {
	stream    pb.Watch_WatchClient
	end       func()
	responses chan *pb.WatchResponse
	// The reason why `responses` was closed.
	err error
	// The revision of the last event in a complete (unfragmented) response.
	lastRevision int64
}

// created returns the first response.
func (w *watch) created() (*pb.WatchResponse, error) {
	select {
	case response, isOpen := <-w.responses:
		if !isOpen {
			return nil, w.err
		}
		return response, nil
	case <-time.After(timeout):
		return nil, errors.New("no response")
	}
}

// catchUp returns all new events up to the given revision in one response: the response to a progress request, or the
// response that cancels the watch.
func (w *watch) catchUp(revision int64) (*pb.WatchResponse, error) {
	progress := &pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}},
	}
	all, expired, retry := &pb.WatchResponse{}, time.After(timeout), time.After(0)
	for {
		select {
		case <-expired:
			return nil, fmt.Errorf("no progress up to revision %d", revision)
		case <-retry:
			// etcd does not respond while the watch lags. If the stream is broken, its reader reports the error.
			w.stream.Send(progress)
			retry = time.After(50 * time.Millisecond)
		case response, isOpen := <-w.responses:
			if !isOpen {
				return nil, w.err
			}
			if len(response.Events) == 0 {
				if response.Canceled || response.WatchId != -1 || response.Header.GetRevision() >= revision {
					response.Events = all.Events
					return response, nil
				}
				continue
			}
			first, last := response.Events[0].Kv.ModRevision, response.Events[len(response.Events)-1].Kv.ModRevision
			if first <= w.lastRevision {
				return nil, fmt.Errorf("a response starts at revision %d, after one that had %d", first, w.lastRevision)
			}
			if response.Header.GetRevision() < last {
				return nil, fmt.Errorf("a response has revision %d, newer than its header %v", last, response.Header)
			}
			if all.Events = append(all.Events, response.Events...); !response.Fragment {
				w.lastRevision = last
			}
		}
	}
}
