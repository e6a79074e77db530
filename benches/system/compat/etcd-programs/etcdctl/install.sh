#!/usr/bin/env bash
source "$SOURCE/../go.bash"
build go.etcd.io/etcd/etcdctl/v3@v3.7.3
echo "etcdctl 3.7.3"
