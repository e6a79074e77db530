#!/usr/bin/env bash
# Installs Patroni from PyPI. Installs PostgreSQL, and a Python that the `postgres` user can run, from Debian.
source "$SOURCE/../../../../peers/lib.bash"
apt_install postgresql-15 python3-venv >&2
[ -x venv/bin/pip ] || /usr/bin/python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check 'patroni[etcd3,psycopg2-binary]==4.1.5'
venv/bin/python -c 'import importlib.metadata as it; print("Patroni", it.version("patroni"))'
