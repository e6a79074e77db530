#!/usr/bin/env bash
source "$SOURCE/../go.bash"
build github.com/twmb/franz-go@v1.22.4
echo "franz-go 1.22.4"
