#!/usr/bin/env bash
# Runs the commands of docs/install.md and docs/operations.md with a release: installs three brokers, a gateway with TLS
# and backups, upgrades them under write load, replaces a disk, recovers from quorum loss, restores, and removes them.
#
#     tools/package/build.sh --arch x86_64 && sudo tools/package/try-deb.sh target/package/out
#
# The machines are clean Debian containers, each with systemd, sshd and its own network namespace. Requires root,
# debootstrap and systemd-nspawn (Debian: debootstrap, systemd-container). Leaves nothing running.
set -euo pipefail
release=$(realpath "$1")
cd "$(dirname "$0")/../.."
home=$PWD/target/package/try
debian=$PWD/target/package/debian

if [ ! -e "$debian/usr/bin/kcat" ]; then
    rm -rf "$debian" "$debian.new"
    mkdir -p "$debian.new"
    debootstrap --variant=minbase --include=systemd,systemd-sysv,dbus,openssh-server,openssh-client,openssl,curl,kcat \
        bookworm "$debian.new" > "$debian.log"
    mv "$debian.new" "$debian"
fi

# The new network namespace cannot reach Debian's archive, so it comes after the download.
if [ -z "${SEQUOR_TRY-}" ]; then
    SEQUOR_TRY=1 exec unshare --mount --net --pid --fork --kill-child --mount-proc tools/package/try-deb.sh "$release"
fi

# --- the machines

nspawn=(systemd-nspawn --quiet)
if [ ! -d /run/systemd/system ]; then
    # The host has no systemd with which to register the containers.
    nspawn+=(--register=no --keep-unit)
    mount -t tmpfs none /run
fi
mkdir -p /run/netns
mount -t tmpfs none /run/netns

rm -rf "$home"
mkdir -p "$home/release"
ip link set lo up
ip link add lan type bridge
ip address add 10.74.0.10/24 dev lan
ip link set lan up
ssh-keygen -q -t ed25519 -N '' -f "$home/key"

make_system() {
    mkdir -p "$home/$1"/{upper,work,system}
    mount -t overlay overlay -o "lowerdir=$debian,upperdir=$home/$1/upper,workdir=$home/$1/work" "$home/$1/system"
    printf '%s\n' '127.0.0.1 localhost' "10.74.0.1 db1" "10.74.0.2 db2" "10.74.0.3 db3" > "$home/$1/system/etc/hosts"
}

make_system own
install -m 600 "$home/key" "$home/own/system/etc/ssh/try"
printf '%s\n' 'IdentityFile /etc/ssh/try' 'StrictHostKeyChecking accept-new' \
    > "$home/own/system/etc/ssh/ssh_config.d/try.conf"

for n in 1 2 3; do
    make_system db$n
    install -m 600 "$home/key.pub" "$home/db$n/system/etc/ssh/try.pub"
    echo 'AuthorizedKeysFile /etc/ssh/try.pub' > "$home/db$n/system/etc/ssh/sshd_config.d/try.conf"
    ip netns add db$n
    ip link add lan$n type veth peer name host0 netns db$n
    ip link set lan$n master lan up
    ip -n db$n link set lo up
    ip -n db$n address add 10.74.0.$n/24 dev host0
    ip -n db$n link set host0 up
    "${nspawn[@]}" --machine=db$n --directory="$home/db$n/system" --network-namespace-path=/run/netns/db$n --boot \
        > "$home/db$n/console" 2>&1 < /dev/null &
done

# --- the operator's steps

cp "$release"/* "$home/release"
# The next version is the same package with a higher version number.
dpkg-deb --raw-extract "$release"/sequor_*_amd64.deb "$home/next"
sed -i '/^Version: /s/$/+next/' "$home/next/DEBIAN/control"
dpkg-deb --root-owner-group -Znone --build "$home/next" "$home/release/new.deb" > /dev/null

timeout 1200 "${nspawn[@]}" --console=pipe --machine=own --directory="$home/own/system" --bind-ro="$PWD:/source" \
    --bind="$home/release:/release" --chdir=/release /source/tools/package/try-deb-operator.sh < /dev/null
"$home/next/usr/bin/sequor" wal verify "$home"/db?/system/var/lib/sequor/broker-?
echo "installed, upgraded, replaced, recovered, restored and removed: only the data remains"
