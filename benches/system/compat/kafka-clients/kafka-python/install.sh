#!/bin/sh
# Installs kafka-python from PyPI.
set -e
# The old release cannot be imported in Python 3.12.
[ -x venv/bin/pip ] || "python3${OLD_RELEASE:+.11}" -m venv venv
venv/bin/pip install -q --disable-pip-version-check "kafka-python==${OLD_RELEASE:-3.0.13}"
venv/bin/python -c 'import kafka; print("kafka-python", kafka.__version__)'
