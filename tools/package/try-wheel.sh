#!/usr/bin/env bash
# Installs a wheel on a clean Debian system that has Python but no Rust or C compiler. Runs a program that is killed
# midway, runs it again, and checks that nothing is lost or duplicated. The program runs on `sequor dev`, and then on
# three brokers, across the replacement of a member and a restore.
#
#     tools/package/build.sh --arch x86_64 && sudo tools/package/try-wheel.sh target/package/out
#
# Requires root and debootstrap. Leaves nothing running.
set -euo pipefail
if [ -z "${SEQUOR_TRY-}" ]; then
    SEQUOR_TRY=1 exec unshare --mount --pid --fork --kill-child --mount-proc "$0" "$@"
fi

release=$(realpath "$1")
cd "$(dirname "$0")/../.."
debian=$PWD/target/package/debian-with-python
if [ ! -e "$debian/etc/os-release" ]; then
    rm -rf "$debian.new"
    mkdir -p "$debian.new"
    debootstrap --variant=minbase --include=python3,python3-venv bookworm "$debian.new" > "$debian.log"
    mv "$debian.new" "$debian"
fi
mount -t proc none "$debian/proc"
mount --bind /dev "$debian/dev"
mount --bind -o ro "$release" "$debian/mnt"
rm -rf "$debian/srv/try"
mkdir "$debian/srv/try"

cat > "$debian/srv/try/shop.py" << 'END'
import os, sys
import pysequor as sequor

with sequor.connect() as client, client.lock("shop", ttl=2):
    settings = client.follow("config/")
    client.append_once("orders", [f"order {number}" for number in range(100)])
    with client.group("billing", producer="orders", follow=False, state=1, ttl=2) as group:
        for order in group:
            if order.text in sys.argv:
                os.kill(os.getpid(), 9)
            order.commit(f"{settings['word']} {group.state}: {order.text}", state=group.state + 1)
END

env -i PATH=/usr/bin:/bin HOME=/root "$(command -v chroot)" "$debian" bash -euxo pipefail << 'END'
cd /srv/try
if command -v cargo cc; then exit 1; fi
python3 -m venv python
export PATH=$PWD/python/bin:$PATH
pip install --pre --no-index --find-links /mnt pysequor

# Checks that the log has all orders and the first $1 invoices, each once and in order.
check_log() {
    diff <(sequor tail --producer orders --from start -o raw) <(seq -f 'order %g' 0 99)
    diff <(sequor tail --producer consumer/billing --from start -o raw) \
        <(seq "$1" | awk '{ print "invoice " $1 ": order " $1 - 1 }')
}
run_until_killed_at() {
    python shop.py "order $1" || [ $? = 137 ]
    check_log "$1"
}
# Starts broker $2 from directory $1.
start_broker() {
    sequor serve --config "$1/broker-$2.toml" &
    pids[$2]=$!
}
kill_broker() {
    kill -9 "${pids[$1]}"
    wait "${pids[$1]}" || [ $? = 137 ]
}

sequor dev --detach --listen 127.0.0.1:27400
pysequor kv put config/word invoice
run_until_killed_at 50
python shop.py
python shop.py
check_log 100
# Regression test: threads that were blocked during interpreter shutdown crashed release builds only.
for _ in {1..20}; do
    python -c 'import pysequor, threading; tail = pysequor.connect().tail()
threading.Thread(target=list, args=[tail], daemon=True).start()'
done
sequor migrate --help > /dev/null
sequor dev --stop

addresses=127.0.0.1:27411,127.0.0.1:27412,127.0.0.1:27413
export SEQUOR_CONTEXT=$PWD/prod/context.toml
sequor certs init prod --listen $addresses
for id in 1 2 3; do start_broker prod $id; done
sequor status --wait 1min
pysequor kv put config/word invoice
run_until_killed_at 30

# Broker 4 replaces broker 2. Without broker 1, every quorum includes the new member.
kill_broker 2
rm -r prod/broker-2
sequor member replace prod 2
start_broker prod/member-4 4
sequor member promote 4
kill_broker 1
run_until_killed_at 60

# All brokers are lost. The backup must have the records, the key, and the offset and state of the group.
sequor backup sequor.backup
for id in 3 4; do kill_broker $id; done
rm -r prod
sequor restore sequor.backup prod --listen $addresses
for id in 1 2 3; do start_broker prod $id; done
sequor status --wait 1min
check_log 60
python shop.py
check_log 100
END
echo "after kills, a replacement and a restore, each order and each invoice exists exactly once"
