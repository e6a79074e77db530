#!/usr/bin/env bash
# Kafka with its default settings, which never fsync a write explicitly.
export KAFKA_FLUSH=
exec "$(dirname "$(realpath "$0")")/kafka.sh" "$@"
