#!/bin/sh
# Installs etcd3 from npm.
set -e
[ -d node_modules/etcd3 ] || npm install --silent --prefix . --no-package-lock --save-exact etcd3@1.1.2
node -p '"etcd3 for Node " + require("etcd3/package.json").version'
