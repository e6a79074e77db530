#!/usr/bin/env bash
# The newest NATS with its default settings, which fsync a stream every two minutes.
export NATS_SYNC=
exec "$(dirname "$(realpath "$0")")/nats-latest.sh" "$@"
