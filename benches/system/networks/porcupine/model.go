// The sequential specification. Each operation uses one pair of keys, so each pair has a history of its own.

package main

import "github.com/anishathalye/porcupine"

// entry is the state of one key. The version counts its writes, which reveals a write that was applied twice.
type entry struct {
	Value   string
	Version int64
}

type pair [2]entry

type kind string

const (
	get           kind = "get"             // reads one key
	put           kind = "put"             // writes one key, and returns its previous state
	getBoth       kind = "get-both"        // reads both keys
	remove        kind = "delete"          // reads both keys, and deletes one
	compareAndSet kind = "compare-and-set" // reads both keys, and writes both if one has the expected value
)

// operation is a request and its outcome.
type operation struct {
	Kind      kind
	Pair, Key int
	// Value is unique among all operations.
	Value, Expected string
	// Call and Return are monotonic times in nanoseconds.
	Call, Return int64
	// Without a response, a write may be applied at any later time, or never.
	HasResponse bool
	// Observed is the state before the operation. For `get` and `put`, it has only one key.
	Observed  pair
	Succeeded bool
	Revision  int64
}

func (o operation) isRead() bool {
	return o.Kind == get || o.Kind == getBoth
}

func (o operation) hasWrittenValue() bool {
	return o.HasResponse && (o.Kind == put || o.Kind == compareAndSet && o.Succeeded)
}

// step returns whether the operation's response is possible in a state, and the next state.
func step(state pair, o operation) (bool, pair) {
	next, isPossible := state, o.Observed == state
	switch o.Kind {
	case get:
		isPossible = o.Observed[o.Key] == state[o.Key]
	case put:
		isPossible = o.Observed[o.Key] == state[o.Key]
		next[o.Key] = entry{o.Value, state[o.Key].Version + 1}
	case remove:
		next[o.Key] = entry{}
	case compareAndSet:
		matches := state[o.Key].Version > 0 && state[o.Key].Value == o.Expected
		isPossible = isPossible && o.Succeeded == matches
		if matches {
			next = pair{{o.Value, state[0].Version + 1}, {o.Value, state[1].Version + 1}}
		}
	}
	return isPossible || !o.HasResponse, next
}

var model = porcupine.Model{
	Init: func() any { return pair{} },
	Step: func(state, input, _ any) (bool, any) { return step(state.(pair), input.(operation)) },
}
