#!/usr/bin/env bash
source "$SOURCE/../go.bash"
build
echo "Go clientv3 3.7.3, names for gRPC"
