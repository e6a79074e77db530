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
	worker      = os.Getenv("WORKER")
	// A client with transactions adds "transform".
	roles = map[string]func(){"produce": produce, "consume": consume}
)

func main() {
	roles[os.Args[1]]()
}

func produce() {
	// `send` returns the values that were not acknowledged, and the reason.
	send := producer()
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		failed, err := send(strings.Fields(input.Text()))
		report(err)
		fmt.Println(strings.Join(failed, " "))
	}
}

// Announces a transaction with these inputs, and returns its number and how it is to end.
func announce(values []string) (attempt, plan string) {
	fmt.Println("begin", strings.Join(values, " "))
	must(fmt.Scanln(&attempt, &plan))
	return attempt, plan
}

func printOutcome(committed bool) {
	if committed {
		fmt.Println("committed")
	} else {
		fmt.Println("aborted")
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

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
