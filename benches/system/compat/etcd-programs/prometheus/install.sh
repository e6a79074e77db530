#!/usr/bin/env bash
# Installs Debian's Prometheus.
source "$SOURCE/../../../../peers/lib.bash"
apt_install prometheus >&2
prometheus --version 2>&1 | sed -n 's/^prometheus, version \([0-9.]*\).*/Prometheus \1/p'
