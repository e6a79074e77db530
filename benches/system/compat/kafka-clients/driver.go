// Shared by the Go clients, each of which defines `producer` and `consume`.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
)

var (
	name        = os.Getenv("NAME")
	brokers     = strings.Split(os.Getenv("KAFKA_BROKERS"), ",")
	password    = os.Getenv("PASSWORD")
	partitions  = must(strconv.Atoi(os.Getenv("PARTITIONS")))
	compression = os.Getenv("COMPRESSION")
	ctx         = context.Background()
)

func main() {
	if os.Args[1] == "consume" {
		consume()
		return
	}
	// `send` returns the values that were not acknowledged, and the reason.
	send := producer()
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		failed, err := send(strings.Fields(input.Text()))
		report(err)
		fmt.Println(strings.Join(failed, " "))
	}
}

func partitionOf(value string) int {
	return must(strconv.Atoi(value)) % partitions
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
