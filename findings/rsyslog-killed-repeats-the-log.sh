#!/usr/bin/env bash
# rsyslog: after a crash it sends a log file again, nearly from its beginning
#
# Seen with  rsyslog 8.2302.0 (Debian 12).
# Expected   rsyslog follows a file (imfile) and keeps its place in a work directory. After a crash it goes on there,
#            and repeats a few lines at most.
# Seen       It had sent all 5030 lines, and idled for a second, when it was killed. After the next start it sends 4875
#            of them again. By default it writes its place down near the start and at an orderly end, not in between.
# Matters    Whoever counts or bills by what arrives counts days of it twice: the repetition grows with the time since
#            the last orderly stop.
# Do         Set persistStateInterval="1" on the input. Then no line was repeated in the same test.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
apt-get -qq -c apt.conf download rsyslog='8.2302.0-*' libestr0 libfastjson4
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/sbin:$PATH
export LD_LIBRARY_PATH=$work/debian/usr/lib/$HOSTTYPE-linux-gnu
export RSYSLOG_MODDIR=$LD_LIBRARY_PATH/rsyslog/

rsyslogd -v | sed -n '1s, (.*,,p'

# Sends 5030 lines, is killed, is started again, and gets one more line. Prints how many lines arrived twice.
repeated() {
    mkdir "$1"
    cat > "$1/rsyslog.conf" << CONF
global(workDirectory="$work/$1")
module(load="imfile")
template(name="line" type="string" string="%msg%\n")
ruleset(name="send") { action(type="omfile" file="$work/$1/arrived" template="line") }
input(type="imfile" file="$work/$1/app.log" tag="app" ruleset="send" $2)
CONF
    seq 5000 > "$1/app.log"
    follow "$1"
    arrives "$1" 5000
    seq 5001 5030 >> "$1/app.log"
    arrives "$1" 5030
    sleep 1
    kill -KILL "$rsyslog"
    wait "$rsyslog" 2> /dev/null || true

    follow "$1"
    echo last >> "$1/app.log"
    arrives "$1" last
    kill "$rsyslog"
    wait "$rsyslog" || true
    sort "$1/arrived" | uniq -d | wc -l
}
follow() {
    rm -f "$1/pid"
    rsyslogd -n -i "$work/$1/pid" -f "$work/$1/rsyslog.conf" 2>> "$1/errors" &
    rsyslog=$!
}
arrives() { timeout 180 sh -c "until grep -qsx $2 $1/arrived; do sleep 0.1; done"; }

by_default=$(repeated default '')
each_line=$(repeated each 'persistStateInterval="1"')
echo "5030 lines, one kill. Lines that arrive twice:"
echo "  by default:               $by_default"
echo "  persistStateInterval=\"1\": $each_line"
[ "$by_default" -gt 2500 ] && [ "$each_line" -le 1 ] || { echo "This is not what the top of the script says."; exit 1; }
