#!/usr/bin/env bash
# Kafka in KRaft mode: three combined nodes, one topic with one partition and three replicas, acks=all, idempotent.
# With KAFKA_FLUSH=1, every replica fsyncs each message before it acknowledges. With Kafka's default, an acknowledged
# message is only in the page caches of all in-sync replicas.
source "$(dirname "$0")/lib.bash"
KAFKA_FLUSH=${KAFKA_FLUSH-1}
JARS=$PEERS_HOME/kafka

install() {
    version > /dev/null 2>&1 && exit 0
    command -v java > /dev/null || skip "kafka: there is no Java runtime here"
    command -v mvn > /dev/null || skip "kafka: there is no Maven here (apt-get install maven)"
    mkdir -p "$JARS"
    mvn -q -B -f "$(dirname "$(realpath "$0")")/kafka.d/pom.xml" dependency:copy-dependencies \
        -DoutputDirectory="$JARS" > /dev/null || skip "kafka: Maven could not get org.apache.kafka:kafka_2.13"
}

version() {
    local jar
    command -v java > /dev/null || return 1
    jar=$(ls "$JARS"/kafka_2.13-*.jar) && basename "$jar" .jar | sed 's/^kafka_2.13-//'
}

start() {
    local i voters="" cluster formats=()
    cluster=$(head -c 16 /dev/urandom | base64 | tr '+/' '-_' | tr -d '=')
    for i in 0 1 2; do voters+="${voters:+,}$i@127.0.0.1:${PEER2[i]}"; done
    for i in 0 1 2; do
        cat > "$DIR/node-$i.properties" <<CONF
process.roles=broker,controller
node.id=$i
controller.quorum.voters=$voters
listeners=CLIENT://127.0.0.1:${CLIENT[i]},PEER://127.0.0.1:${PEER[i]},CONTROLLER://127.0.0.1:${PEER2[i]}
advertised.listeners=CLIENT://127.0.0.1:${CLIENT[i]},PEER://127.0.0.1:${PEER[i]}
listener.security.protocol.map=CLIENT:PLAINTEXT,PEER:PLAINTEXT,CONTROLLER:PLAINTEXT
inter.broker.listener.name=PEER
controller.listener.names=CONTROLLER
log.dirs=$DIR/node-$i
offsets.topic.replication.factor=3
message.max.bytes=8388608
replica.fetch.max.bytes=8388608
${KAFKA_FLUSH:+log.flush.interval.messages=$KAFKA_FLUSH}
CONF
        java -Xmx256m -cp "$JARS/*" kafka.tools.StorageTool format -t "$cluster" -c "$DIR/node-$i.properties" \
            > "$DIR/format-$i.log" 2>&1 &
        formats+=($!)
    done
    wait "${formats[@]}"
    for i in 0 1 2; do
        node "$i" java -Xmx768m -Xms768m -cp "$JARS/*" kafka.Kafka "$DIR/node-$i.properties"
    done
    if [ -n "$KAFKA_FLUSH" ]; then
        serve "$(version)" "fsync by all in-sync replicas" \
            "flush.messages=$KAFKA_FLUSH, acks=all, idempotent, heap 768 MiB"
    else
        serve "$(version)" "page cache: no fsync before the acknowledgement" "acks=all, idempotent, heap 768 MiB"
    fi
}

main "$@"
