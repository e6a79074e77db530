#!/bin/sh
# Installs aetcd from PyPI.
set -e
[ -x venv/bin/pip ] || python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check aetcd==1.0.0 grpcio==1.86.1
venv/bin/python -c 'import importlib.metadata as it; print("aetcd", it.version("aetcd"))'
