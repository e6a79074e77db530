#!/usr/bin/env bash
# dotlockfile, lckdo: after a plain SIGTERM, the lock is free and the job goes on
#
# Seen with  dotlockfile of liblockfile-bin 1.17, lckdo of moreutils 0.67, flock of util-linux 2.38.1. Unpacks the first
#            two from Debian 12's packages into a temporary folder.
# Expected   A job that a wrapper starts under a lock file has the lock until it ends. If somebody stops the wrapper,
#            the job ends too, or it keeps the lock. With flock it keeps the lock.
# Seen       The wrapper ends, and the job hears nothing of it. The next job gets the lock, and runs beside the first
#            one.
# Matters    Whoever stops a nightly job by the number of the process that he has started, and starts it again, has two.
# Do         Send the signal to the whole process group, or use flock without -o.
set -euo pipefail
require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version 2.38.1 flock --version

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
apt-get -qq -c apt.conf download liblockfile-bin='1.17-*' moreutils='0.67-*'
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/bin:$PATH

# twice NAME WRAPPER...: starts a job, stops its wrapper, and starts the job again.
twice() {
  local log=$1.log job='echo "$0 begins" >> "$1"; sleep "$2"; echo "$0 ends" >> "$1"'
  shift
  "$@" sh -c "$job" first "$log" 6 & wrapper=$!
  timeout 30 sh -c 'until [ -s "$0" ]; do sleep 0.1; done' "$log"
  kill "$wrapper"; wait "$wrapper" || true
  timeout 60 "$@" sh -c "$job" second "$log" 0
  timeout 30 sh -c 'until grep -q "first ends" "$0"; do sleep 0.1; done' "$log"
  echo "${log%.log}: $(paste -sd, "$log")"
}

{
  twice dotlockfile dotlockfile -p -r 20 -i 1 one.lock
  twice lckdo lckdo -w two.lock
  twice flock flock three.lock
} | tee seen
cat > expected << 'LOG'
dotlockfile: first begins,second begins,second ends,first ends
lckdo: first begins,second begins,second ends,first ends
flock: first begins,first ends,second begins,second ends
LOG
cmp -s expected seen || { echo "This is not what the top of the script says."; exit 1; }
