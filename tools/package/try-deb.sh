#!/usr/bin/env bash
# Installs a release on three machines, upgrades them under write load, and removes it, with the verbatim commands of
# docs/install.md. Checks that no record is lost, and that only the data remains.
#
#     tools/package/build.sh --arch x86_64 && sudo tools/package/try-deb.sh target/package/out
#
# The machines are clean Debian containers, each with systemd, sshd and its own network namespace. Requires root,
# debootstrap and systemd-nspawn (Debian: debootstrap, systemd-container). Takes two minutes, and
# leaves nothing running.
set -euo pipefail
if [ -z "${SEQUOR_TRY-}" ]; then
    SEQUOR_TRY=1 exec unshare --mount --net --pid --fork --kill-child --mount-proc "$0" "$@"
fi

release=$(realpath "$1")
cd "$(dirname "$0")/../.."
home=$PWD/target/package/try
debian=$PWD/target/package/debian
version=$(basename "$release"/sequor-*-x86_64-linux.tar.gz -x86_64-linux.tar.gz)
version=${version#sequor-}
next=$version.1

if [ ! -e "$debian/etc/os-release" ]; then
    rm -rf "$debian.new"
    debootstrap --variant=minbase --include=systemd,systemd-sysv,dbus,openssh-server,openssh-client \
        bookworm "$debian.new" > "$debian.log"
    mv "$debian.new" "$debian"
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

# Runs a script on the operator's machine, in the release directory.
own() {
    timeout 300 "${nspawn[@]}" --console=pipe --machine=own --directory="$home/own/system" \
        --bind="$home/release:/release" --chdir=/release /bin/bash -euo pipefail -c "$1" < /dev/null
}

# Prints the first shell block below heading $1 in docs/install.md.
commands() {
    awk -v heading="## $1" \
        '$0 == heading { found = 1 } found && /^```$/ { exit } block { print } found && /^```sh$/ { block = 1 }' \
        docs/install.md | sed "s/0\.1\.1/$next/g; s/0\.1\.0/$version/g"
}

files() {
    own "ssh root@db1 \"find / -xdev -not -path '/tmp/*' -not -path '/var/cache/*' -not -path '/var/log/*' -not -path \
        '/var/lib/apt/*'\"" | sort > "$home/files-$1"
}

section() { printf '\n== %s\n' "$*"; }

# --- the operator's steps

cp "$release"/* "$home/release"
# The next version is the same package with a higher version number.
dpkg-deb --raw-extract "$release/sequor_$version-1_amd64.deb" "$home/next"
sed -i "s/^Version: .*/Version: $next-1/" "$home/next/DEBIAN/control"
dpkg-deb --root-owner-group --build "$home/next" "$home/release/sequor_$next-1_amd64.deb" > /dev/null

section "starting three machines"
own 'for n in 1 2 3; do
         for try in {1..300}; do ssh root@db$n true 2> /dev/null && break; sleep 0.2; done
         ssh root@db$n systemctl is-active ssh
     done'
files before

section "$(commands 'Three machines in ten commands' | wc -l) commands of docs/install.md"
own "set -x; $(commands 'Three machines in ten commands')"

section "upgrade under write load"
own "export PATH=\$PWD/sequor-$version-x86_64-linux:\$PATH
     (set +x; i=0; while [ ! -e upgraded ]; do echo \$((++i)); sleep 0.005; done) | tee sent |
         sequor --context prod/context.toml append --producer writer &
     writer=\$!
     set -x
     $(commands Upgrade)
     touch upgraded
     wait \$writer
     for n in 1 2 3; do ssh root@db\$n dpkg-query --show sequor; done | tee versions
     test \$(grep -c $next-1 versions) = 3
     sequor tail --producer writer --from start > found
     cmp sent found
     wc -l found
     test \$(wc -l < found) -gt 1000"

section "removal"
own 'set -x
     for n in 1 2 3; do ssh root@db$n apt-get purge --yes sequor; done'
files after
left=$(comm -13 "$home"/files-{before,after})
echo "$left"
if grep -vE '^/(etc|var/lib)/sequor(/|$)' <<< "$left"; then
    echo "these files were left behind, and are not data"
    exit 1
fi
"$home/release/sequor-$version-x86_64-linux/sequor" wal verify "$home"/db?/system/var/lib/sequor/broker-?
section "installed, upgraded and removed: no record was lost, and only the data remains"
