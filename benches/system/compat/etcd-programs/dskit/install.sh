#!/usr/bin/env bash
source "$SOURCE/../go.bash"
build github.com/grafana/dskit@v0.0.0-20260909113722-8b24b9af5808
echo "dskit 2026-09-09, kv/etcd"
