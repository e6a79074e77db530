// Shared by the Go programs: the round loop, and assertions that fail a round.
package main

import (
	"bufio"
	"fmt"
	"os"
)

// rounds runs one round per input line, and prints its return value or its panic value.
func rounds(round func(name string) string) {
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		func() {
			defer func() {
				if failure := recover(); failure != nil {
					fmt.Println(failure)
				}
			}()
			fmt.Println(round(input.Text()))
		}()
	}
}

func check(condition bool, failure any) {
	if !condition {
		panic(failure)
	}
}

func try(err error) { check(err == nil, err) }

func must[T any](value T, err error) T { try(err); return value }
