#!/usr/bin/env bash
# Debezium: one engine deletes the position of another, which begins again after a restart
#
# Seen with  Debezium 3.3.1, PostgreSQL 15.18. Needs micromamba, Java 17 and Maven (mvn).
# Expected   JdbcOffsetBackingStore keeps the position of each engine in a database, by default in the table
#            debezium_offset_storage. After a restart, each engine goes on where it was.
# Seen       When an engine saves its position, it deletes all rows of that table, and writes those that it knows: its
#            own, and what was there when it started. So an older engine deletes the position of a newer one. When that
#            is started again, it sends its whole table again.
# Matters    All old customers come again as if they were new, after an ordinary restart, and without an error.
# Do         Give each engine a table of its own (offset.storage.jdbc.table.name), as this script does the second time.
set -euo pipefail

work=$(mktemp -d) postgres=
trap 'set +e; kill $(jobs -p) 2> /dev/null; kill -INT "$postgres"; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

cat > pom.xml << 'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency>
      <groupId>io.debezium</groupId><artifactId>debezium-embedded</artifactId><version>3.3.1.Final</version>
    </dependency>
    <dependency>
      <groupId>io.debezium</groupId><artifactId>debezium-connector-postgres</artifactId><version>3.3.1.Final</version>
    </dependency>
    <dependency>
      <groupId>io.debezium</groupId><artifactId>debezium-storage-jdbc</artifactId><version>3.3.1.Final</version>
    </dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-nop</artifactId><version>1.7.36</version></dependency>
  </dependencies>
</project>
XML
mvn -B -q org.apache.maven.plugins:maven-dependency-plugin:2.8:copy-dependencies -DoutputDirectory=lib

# PostgreSQL refuses to run as root. Debezium needs a port.
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid nobody --regid nogroup --clear-groups); chown nobody "$work"; fi
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
"${as[@]}" initdb -D data -U postgres -A trust > initdb.log
"${as[@]}" postgres -D data -c listen_addresses=127.0.0.1 -c port="$port" -c unix_socket_directories="$work" \
  -c wal_level=logical > server.log 2>&1 & postgres=$!
timeout 180 sh -c "until pg_isready -q -h '$work' -p '$port'; do sleep 0.1; done"

# An engine is given a name, the table whose rows it sends, and the table for its position. It prints the id of each
# row.
cat > Engine.java << 'JAVA'
import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.Json;
import java.util.*;

class Engine {
    public static void main(String[] arguments) throws Exception {
        String port = arguments[0], name = arguments[1], table = arguments[2], positions = arguments[3];
        var settings = new Properties();
        settings.putAll(Map.of("name", name, "topic.prefix", name, "slot.name", name, "publication.name", name,
            "connector.class", "io.debezium.connector.postgresql.PostgresConnector", "plugin.name", "pgoutput",
            "publication.autocreate.mode", "filtered", "table.include.list", "public." + table));
        settings.putAll(Map.of("database.hostname", "127.0.0.1", "database.port", port, "database.dbname", "postgres",
            "database.user", "postgres", "database.password", "none"));
        settings.putAll(Map.of("offset.storage", "io.debezium.storage.jdbc.offset.JdbcOffsetBackingStore",
            "offset.storage.jdbc.connection.url", "jdbc:postgresql://127.0.0.1:" + port + "/postgres",
            "offset.storage.jdbc.connection.user", "postgres", "offset.storage.jdbc.connection.password", "none",
            "offset.storage.jdbc.table.name", positions, "offset.flush.interval.ms", "0"));
        var engine = DebeziumEngine.create(Json.class).using(settings)
            .notifying(event -> System.out.println(event.value().replaceAll(".*\"after\":\\{\"id\":(\\d+).*", "$1")))
                .build();
        Runtime.getRuntime().addShutdownHook(
            new Thread(() -> { try { engine.close(); } catch (Exception ignored) { } }));
        engine.run();
    }
}
JAVA
export CLASSPATH="lib/*:."
javac Engine.java
sql() { psql -qAt -h "$work" -p "$port" -U postgres -c "$1"; }
engine() { exec timeout 170 java Engine "$port" "$@" 2> log; }
until_sent() { timeout 100 sh -c "until grep -qx $1 $2; do sleep 0.1; done" 2> /dev/null; }
sql 'CREATE TABLE orders AS SELECT generate_series(1, 100) AS id'
sql 'CREATE TABLE customers AS SELECT generate_series(1, 100) AS id'

engine orders orders debezium_offset_storage > orders &
until_sent 100 orders
id=100
for way in usual careful; do
  positions=debezium_offset_storage
  [ "$way" = usual ] || positions=position_of_customers
  engine "$way" customers "$positions" > first & running=$!
  until_sent "$id" first
  sleep 2
  id=$((id + 1))
  sql "INSERT INTO orders VALUES ($id)"
  until_sent "$id" orders
  sleep 2
  kill "$running"
  wait "$running" || true
  sql "INSERT INTO customers VALUES ($id)"
  engine "$way" customers "$positions" > second & running=$!
  until_sent "$id" second
  kill "$running"
  wait "$running" || true
  echo "$way: there is 1 new customer, and the engine sends $(wc -l < second)" | tee "$way"
done
if ! grep -q 'sends 101' usual || ! grep -q 'sends 1$' careful; then
  echo "This is not what the top of the script says."; exit 1
fi
