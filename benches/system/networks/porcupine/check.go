// The checker. A checker that cannot fail proves nothing, so it also checks doctored copies of each history.

package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

const (
	searchTimeout = 20 * time.Second
	// Proving a history illegal can take long, and a control needs only some such proofs.
	controlTimeout = 200 * time.Millisecond
)

// counts has the number of histories with each result.
type counts struct{ Linearizable, Illegal, Undecided int }

type verdict struct {
	// Completed and Unknown count the operations with and without a response.
	Completed, Unknown  int
	Recorded            counts
	RevisionsOutOfOrder int
	Controls            map[string]*counts
}

// Each control changes one response so that the history is illegal. It returns false if it finds none to change.
var controls = map[string]func(history []operation) bool{"doubled write": doubleWrite, "stale read": makeReadStale}

// doubleWrite changes the read after a put, as if the put had been applied twice.
func doubleWrite(history []operation) bool {
	for _, write := range history {
		for index, read := range history {
			if write.Kind == put && write.HasResponse && read.Kind == get && read.Observed[read.Key].Value == write.Value {
				history[index].Observed[read.Key].Version++
				return true
			}
		}
	}
	return false
}

// makeReadStale lets a read return a value that was overwritten before the read began. The history is in call order.
func makeReadStale(history []operation) bool {
	var puts []operation
	for index, o := range history {
		if o.Key != 0 || !o.HasResponse || len(puts) > 0 && o.Call <= puts[len(puts)-1].Return {
			continue
		}
		if o.Kind == put && len(puts) < 2 {
			puts = append(puts, o)
		} else if o.Kind == get && len(puts) == 2 {
			history[index].Observed[0] = entry{puts[0].Value, puts[0].Observed[0].Version + 1}
			return true
		}
	}
	return false
}

// add checks a history, and counts the result.
func (c *counts) add(history []operation, timeout time.Duration) {
	var calls []porcupine.Operation
	for _, o := range history {
		if !o.HasResponse {
			o.Return = math.MaxInt64
		}
		calls = append(calls, porcupine.Operation{Input: o, Call: o.Call, Return: o.Return})
	}
	switch porcupine.CheckOperationsTimeout(model, calls, timeout) {
	case porcupine.Ok:
		c.Linearizable++
	case porcupine.Illegal:
		c.Illegal++
	default:
		c.Undecided++
	}
}

// revisionsOutOfOrder checks the order across all keys. It counts the writes that share a revision, or that returned
// before a write with a lower revision was called.
func revisionsOutOfOrder(all []operation) (count int) {
	writes := slices.DeleteFunc(slices.Clone(all), func(o operation) bool { return !o.hasWrittenValue() })
	slices.SortFunc(writes, func(one, other operation) int { return cmp.Compare(one.Revision, other.Revision) })
	var latestCall, lastRevision int64
	for _, write := range writes {
		if write.Return < latestCall || write.Revision == lastRevision {
			count++
		}
		latestCall, lastRevision = max(latestCall, write.Call), write.Revision
	}
	return count
}

// load returns the operations of all files, in call order.
func load(paths []string) (all []operation, err error) {
	for _, path := range paths {
		file, err := os.Open(path)
		if err != nil {
			return nil, err
		}
		defer file.Close()
		for decoder := json.NewDecoder(file); decoder.More(); {
			var o operation
			if err := decoder.Decode(&o); err != nil {
				return nil, fmt.Errorf("%s: %w", path, err)
			}
			all = append(all, o)
		}
	}
	slices.SortFunc(all, func(one, other operation) int { return cmp.Compare(one.Call, other.Call) })
	return all, nil
}

func check(paths []string) error {
	all, err := load(paths)
	if err != nil {
		return err
	}
	result := verdict{RevisionsOutOfOrder: revisionsOutOfOrder(all), Controls: map[string]*counts{}}
	histories := map[int][]operation{}
	for _, o := range all {
		histories[o.Pair] = append(histories[o.Pair], o)
		if o.HasResponse {
			result.Completed++
		} else {
			result.Unknown++
		}
	}
	for _, history := range histories {
		result.Recorded.add(history, searchTimeout)
	}
	for name, doctor := range controls {
		result.Controls[name] = &counts{}
		for _, history := range histories {
			if doctored := slices.Clone(history); doctor(doctored) {
				result.Controls[name].add(doctored, controlTimeout)
			}
		}
	}
	return json.NewEncoder(os.Stdout).Encode(result)
}
