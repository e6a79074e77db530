#!/usr/bin/env bash
# Debian's ZooKeeper. A write is acknowledged after a quorum has fsynced it to the transaction log.
source "$(dirname "$0")/lib.bash"
JAR=/usr/share/java/zookeeper.jar

install() { apt_install zookeeper; }

version() {
    [ -e "$JAR" ] && command -v java > /dev/null || return 1
    dpkg-query -W -f '${Version}\n' zookeeper | sed 's/-.*//' | grep .
}

start() {
    local i j
    # Sessions and elections are timed in ticks, as are initLimit and syncLimit.
    for i in 0 1 2; do
        mkdir -p "$DIR/node-$i"
        echo $((i + 1)) > "$DIR/node-$i/myid"
        {
            echo "tickTime=2000"
            echo "initLimit=10"
            echo "syncLimit=5"
            echo "dataDir=$DIR/node-$i"
            echo "clientPortAddress=127.0.0.1"
            echo "clientPort=${CLIENT[i]}"
            echo "maxClientCnxns=0"
            echo "globalOutstandingLimit=100000"
            echo "admin.enableServer=false"
            echo "4lw.commands.whitelist=srvr"
            for j in 0 1 2; do
                echo "server.$((j + 1))=127.0.0.1:${PEER[j]}:${PEER2[j]}"
            done
        } > "$DIR/node-$i.cfg"
        node "$i" java -Xmx1g -Dzookeeper.forceSync=yes -Djute.maxbuffer=8388608 \
            -Dzookeeper.fsync.warningthresholdms=1000 -cp "$JAR" \
            org.apache.zookeeper.server.quorum.QuorumPeerMain "$DIR/node-$i.cfg"
    done
    serve "$(version)" "fsync by a majority" "forceSync=yes, flushDelay 0, heap 1 GiB, plaintext"
}

main "$@"
