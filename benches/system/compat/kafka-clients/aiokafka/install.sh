#!/bin/sh
# Installs aiokafka from PyPI.
set -e
[ -x venv/bin/pip ] || python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check aiokafka==0.15.0
echo "aiokafka 0.15.0"
