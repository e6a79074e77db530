// Shared by the Go clients, each of which defines `producer` and `consume`.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strings"
)

var (
	name    = os.Getenv("NAME")
	brokers = strings.Split(os.Getenv("KAFKA_BROKERS"), ",")
	ctx     = context.Background()
)

func main() {
	if os.Args[1] == "consume" {
		consume()
		return
	}
	// `send` returns the index of the first value that was not acknowledged, and the reason.
	send := producer()
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		acknowledged, err := send(strings.Fields(input.Text()))
		report(err)
		fmt.Println(acknowledged)
	}
}

func report(err error) {
	if err != nil {
		log.Println(err)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
