#!/usr/bin/env bash
source "$SOURCE/../go.bash"
build github.com/zeromicro/go-zero@v1.10.3
echo "go-zero 1.10.3, discov"
