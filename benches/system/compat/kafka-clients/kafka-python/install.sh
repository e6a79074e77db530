#!/bin/sh
# Installs kafka-python from PyPI.
set -e
[ -x venv/bin/pip ] || python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check kafka-python==3.0.13
echo "kafka-python 3.0.13"
