#!/bin/sh
# Installs etcd3gw from PyPI.
set -e
[ -x venv/bin/pip ] || python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check etcd3gw==2.8.0
venv/bin/python -c 'import importlib.metadata as it; print("etcd3gw", it.version("etcd3gw"))'
