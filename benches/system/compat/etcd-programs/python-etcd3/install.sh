#!/bin/sh
# Installs python-etcd3 from PyPI.
set -e
[ -x venv/bin/pip ] || python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check etcd3==0.12.0 grpcio==1.86.1 protobuf==3.20.3 tenacity==6.1.0
venv/bin/python -c 'import importlib.metadata as it; print("python-etcd3", it.version("etcd3"))'
