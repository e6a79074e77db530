#!/bin/sh
# Installs tooz from PyPI.
set -e
[ -x venv/bin/pip ] || python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check tooz==9.2.0 etcd3gw==2.8.0
venv/bin/python -c 'import importlib.metadata as it; print("tooz", it.version("tooz"))'
