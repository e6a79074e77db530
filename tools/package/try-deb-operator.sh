#!/usr/bin/env bash
# The part of try-deb.sh that runs on the operator's workstation, in the directory with the release files.
set -euo pipefail
docs=$(dirname "$0")/../../docs
source "$(dirname "$0")/trial.sh"

files() {
    ssh root@db1 find / -xdev | grep -vE '^/(tmp|var/(cache|log|tmp|lib/apt|lib/systemd))/' | sort
}
# Machine $1 loses the disk of broker $2. systemd keeps restarting the broker.
lose_disk() {
    ssh "root@db$1" "systemctl kill -s STOP sequor@$2 && rm -r /var/lib/sequor/* && systemctl kill -s KILL sequor@$2"
}
upgraded_machines() {
    for n in 1 2 3; do ssh root@db$n dpkg-query --show sequor; done | grep -c +next
}
finish_recovery() {
    count=1000000 follow operations 'Switch to the new cluster' 'Reconnect the gateway, the backups and the clients' \
        'Resume after a restore'
    wait_for gateway_is_up
}

for n in 1 2 3; do wait_for ssh root@db$n true; done
files > files-before

follow install 'Get the binaries' 'Install three brokers' 'Run a gateway with TLS'
wait_for curl --fail --cacert gateway/tls.pem https://db1:4437/readyz
follow install 'Connect a Kafka client'
add_order 2
follow install 'Schedule backups'
wait_for sequor check --backup-age 1h

cp gateway/tls.pem old-tls.pem
follow operations 'Yearly certificate renewal'
wait_for curl --fail --cacert gateway/tls.pem https://db1:4437/readyz
wait_for fails_with 'certificate verify failed' kcat -F kafka.conf -X ssl.ca.location=old-tls.pem -L
gateway_is_up

section "each service reads only its own keys"
readable_keys() { ssh "root@$1" "runuser -u $2 -- find /etc/sequor -name '*.key' -readable -printf '%f\n'" | sort; }
diff <(readable_keys db1 sequor) <(echo broker-1.key)
diff <(readable_keys db1 sequor-gateway) <(printf '%s\n' gateway.key tls.key)
diff <(readable_keys db3 sequor-backup) <(echo backup.key)

section "an upgrade stops at a broker whose own settings have a retention"
start_writer
ssh root@db2 'echo SEQUOR_RETENTION=20MB > /etc/sequor/broker.env'
fails_with 'sequor@2.service is not ready' bash -c "$(commands install Upgrade)"
test "$(upgraded_machines)" = 2
fails_with 'sequor@2.service is not ready' ssh root@db2 dpkg --configure sequor
wait_for ssh root@db2 "journalctl --unit sequor@2 | grep 'the cluster stores the retention'"
sequor retention list | grep 'default *30days'
scp broker.env root@db2:/etc/sequor
ssh root@db2 dpkg --configure sequor
follow install Upgrade
test "$(upgraded_machines)" = 3

lose_disk 2 2
follow operations 'Replace a failed disk'
require_brokers 1 3 4
stop_writer
sequor member transfer 1
add_order 3

# The scheduled backup has only the first two orders. A renamed file is not the latest backup.
ssh root@db3 touch /var/backups/sequor/before-upgrade.backup
follow operations 'Fetch the latest scheduled backup'
lose_disk 2 4
lose_disk 3 3
follow operations 'Recover from quorum loss'
finish_recovery
add_order 4
fails_with disabled ssh root@db2 systemctl is-enabled sequor@4

for n in 1 2 3; do lose_disk $n $n; done
follow operations Restore
finish_recovery
add_order 3
wait_for ssh root@db3 "ls /var/backups/sequor/*-$(grep -oE '[0-9a-f]{32}' prod/context.toml).backup"

section removal
for n in 1 2 3; do ssh root@db$n apt-get purge --yes sequor; done
files > files-after
if comm -13 files-before files-after | grep -vE '^/(etc|var/lib)/sequor(/|$)'; then
    echo "these files were left behind, and are not data"
    exit 1
fi
