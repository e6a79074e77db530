#!/usr/bin/env bash
source "$SOURCE/../go.bash"
build github.com/coredns/coredns@v1.15.0
echo "CoreDNS 1.15.0"
