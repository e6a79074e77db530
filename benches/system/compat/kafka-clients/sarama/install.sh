#!/usr/bin/env bash
source "$SOURCE/../go.bash"
build github.com/IBM/sarama@v1.62.0
echo "Sarama 1.62.0"
