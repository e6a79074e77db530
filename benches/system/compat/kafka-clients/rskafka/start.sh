#!/bin/sh
# Runs driver.rs.
exec target/debug/driver "$@"
