#!/usr/bin/env bash
# Installs a wheel on a clean Debian system that has Python but no Rust or C compiler. Runs a program that is killed
# midway, runs it again, and checks that nothing is duplicated.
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
sequor dev --detach --listen 127.0.0.1:27400
pysequor kv put config/word invoice
python shop.py "order 50" || [ $? = 137 ]
test "$(sequor tail --producer consumer/billing --from start -o raw | wc -l)" = 50
python shop.py
python shop.py
diff <(sequor tail --producer orders --from start -o raw) <(seq -f 'order %g' 0 99)
diff <(sequor tail --producer consumer/billing --from start -o raw) \
    <(seq 0 99 | awk '{ print "invoice " NR ": order " $1 }')
# Regression test: threads that were blocked during interpreter shutdown crashed release builds only.
for _ in {1..20}; do
    python -c 'import pysequor, threading; tail = pysequor.connect().tail()
threading.Thread(target=list, args=[tail], daemon=True).start()'
done
sequor migrate --help > /dev/null
sequor capture --help > /dev/null
sequor dev --stop
END
echo "installed, killed and restarted: each order and each invoice exists exactly once"
