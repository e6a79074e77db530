#!/usr/bin/env bash
source "$SOURCE/../go.bash"
build github.com/kvtools/valkeyrie@v1.0.0 github.com/kvtools/etcdv3@v1.0.3
echo "valkeyrie 1.0.0, etcdv3 1.0.3"
