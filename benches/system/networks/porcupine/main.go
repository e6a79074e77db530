// Records what clients of etcd's API observe, and lets Porcupine decide whether that is linearizable.
//
//	porcupine record --endpoint HOST:PORT --seconds N --name NAME > FILE
//	porcupine check FILE...
//
// All recorders must run on one machine, because their histories are merged by its monotonic clock. Both commands print
// JSON. `benches/system/networks/linearizability.py` runs them, and asserts the verdict.
package main

import (
	"log"
	"os"
)

func main() {
	commands := map[string]func(arguments []string) error{"record": record, "check": check}
	if len(os.Args) < 2 || commands[os.Args[1]] == nil {
		log.Fatal("usage: porcupine record|check ...")
	}
	if err := commands[os.Args[1]](os.Args[2:]); err != nil {
		log.Fatal(err)
	}
}
