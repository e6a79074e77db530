#!/usr/bin/env bash
# ZooKeeper recipes: a counter adds two, and a queue loses an item, when one answer is lost
#
# Seen with  ZooKeeper 3.9.4, kazoo 2.11.0 (Python), Curator 5.9.0 (Java). Needs Java 17, Maven (mvn) and python3-venv.
# Expected   A counter that is moved by compare-and-set adds one, or fails. A queue gives each item to somebody.
# Seen       The connection breaks after the server has done the change and before the client hears of it. Both libraries try
#            again by themselves. The change that they now compare with is their own, and they take it for another client's:
#            kazoo's Counter and Curator's DistributedAtomicLong add one more and report success, and kazoo's Queue gives
#            the next item. The first is deleted, and nobody ever gets it.
# Matters    Numbers that were meant to be handed out once have holes, totals are wrong, and work is lost. A server that is
#            restarted while clients write is enough.
# Do         Write something of your own with the change that a second attempt can recognise: a name, or a request's id.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
cat > pom.xml << 'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.zookeeper</groupId><artifactId>zookeeper</artifactId><version>3.9.4</version></dependency>
    <dependency><groupId>org.apache.curator</groupId><artifactId>curator-recipes</artifactId><version>5.9.0</version></dependency>
    <dependency><groupId>io.dropwizard.metrics</groupId><artifactId>metrics-core</artifactId><version>4.2.30</version></dependency>
    <dependency><groupId>org.xerial.snappy</groupId><artifactId>snappy-java</artifactId><version>1.1.10.7</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-nop</artifactId><version>2.0.13</version></dependency>
  </dependencies>
</project>
XML
mvn -B -q org.apache.maven.plugins:maven-dependency-plugin:2.8:copy-dependencies -DoutputDirectory=lib
python3 -m venv python
python/bin/pip -q install kazoo==2.11.0

port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')
printf '%s\n' "dataDir=$work/data" "clientPort=$port" clientPortAddress=127.0.0.1 admin.enableServer=false > server.conf
java -cp 'lib/*' org.apache.zookeeper.server.quorum.QuorumPeerMain server.conf > server.log 2>&1 &
timeout 180 bash -c "until (exec 3<> /dev/tcp/127.0.0.1/$port) 2> /dev/null; do sleep 0.2; done"

cat > Increment.java << 'JAVA'
import org.apache.curator.framework.*;
import org.apache.curator.framework.recipes.atomic.*;
import org.apache.curator.retry.*;

public class Increment {
    public static void main(String[] arguments) throws Exception {
        var retry = new ExponentialBackoffRetry(100, 5);
        try (var client = CuratorFrameworkFactory.newClient("127.0.0.1:" + arguments[0], retry)) {
            client.start();
            var counter = new DistributedAtomicLong(client, "/curator", retry);
            counter.initialize(0L);
            var result = counter.increment();
            System.out.print(result.succeeded() + " " + counter.get().postValue());
        }
    }
}
JAVA
cat > finding.py << 'PYTHON'
import logging, socket, struct, subprocess, sys, threading
from kazoo.client import KazooClient

logging.disable()
SERVER = ("127.0.0.1", int(sys.argv[1]))
DELETE, SET_DATA = 2, 5

def relay(kind):
    """Relays to the server; instead of the answer to the first request of this kind, the connection ends."""
    listener = socket.create_server(("127.0.0.1", 0))
    lost = []

    def messages(source):
        source = source.makefile("rb")
        while len(length := source.read(4)) == 4:
            yield length + source.read(struct.unpack(">i", length)[0])

    def forward(source, target, end_at):
        try:
            for number, message in enumerate(messages(source)):
                if number and end_at(*struct.unpack(">ii", message[4:12])):     # the first is the session's, without a kind
                    break
                target.sendall(message)
        except OSError:
            pass
        for end in source, target:
            try:
                end.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass

    def request(number, its_kind):
        if its_kind == kind and not lost:
            lost.append(number)

    def accept():
        while True:
            client, server = listener.accept()[0], socket.create_connection(SERVER)
            threading.Thread(target=forward, args=(client, server, request), daemon=True).start()
            threading.Thread(target=forward, args=(server, client, lambda number, _: [number] == lost), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return listener.getsockname()[1]

def kazoo(kind):
    client = KazooClient(f"127.0.0.1:{relay(kind)}")
    client.start(timeout=60)
    return client

counter = kazoo(SET_DATA).Counter("/kazoo")
counter += 1
print("kazoo, Counter, 0 + 1 =", counter.value)

queue = kazoo(DELETE).Queue("/queue")
for item in b"a", b"b", b"c":
    queue.put(item)
items = [queue.get() for _ in range(3)]
print("kazoo, Queue of a, b, c gives", items)

java = ["java", "-cp", "lib/*", "Increment.java", str(relay(SET_DATA))]
curator = subprocess.run(java, stdout=subprocess.PIPE, text=True, check=True).stdout
print("Curator, DistributedAtomicLong, succeeded and 0 + 1 =", curator)

seen = counter.value == 2 and items == [b"b", b"c", None] and curator == "true 2"
sys.exit(0 if seen else "This is not what the top of the script says.")
PYTHON
timeout 300 python/bin/python finding.py "$port"
