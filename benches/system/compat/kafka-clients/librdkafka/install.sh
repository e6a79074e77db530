#!/bin/sh
# Installs confluent-kafka from PyPI.
set -e
# The old release has no wheel for Python 3.12.
[ -x venv/bin/pip ] || "python3${OLD_RELEASE:+.11}" -m venv venv
venv/bin/pip install -q --disable-pip-version-check "confluent-kafka==${OLD_RELEASE:-2.16.2}"
venv/bin/python -c 'import confluent_kafka as it; print("librdkafka", it.libversion()[0])'
