#!/usr/bin/env bash
source "$SOURCE/../go.bash"
build github.com/segmentio/kafka-go@v0.4.51
echo "kafka-go 0.4.51"
