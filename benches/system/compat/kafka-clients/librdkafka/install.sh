#!/bin/sh
# Installs confluent-kafka from PyPI.
set -e
[ -x venv/bin/pip ] || python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check confluent-kafka==2.16.2
venv/bin/python -c 'import confluent_kafka as it; print("librdkafka", it.libversion()[0])'
