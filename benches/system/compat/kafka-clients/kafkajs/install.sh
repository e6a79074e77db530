#!/bin/sh
# Installs KafkaJS from npm.
set -e
[ -d node_modules/kafkajs ] || npm install --silent --prefix . --no-package-lock --save-exact kafkajs@2.2.4
node -p '"KafkaJS " + require("kafkajs/package.json").version'
