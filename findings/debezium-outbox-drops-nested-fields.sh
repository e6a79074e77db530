#!/usr/bin/env bash
# Debezium: the outbox router drops nested fields when it expands a JSON payload
#
# Seen with  Debezium 3.7.1, PostgreSQL 15.18. Needs micromamba, Python 3, Java 17 and Maven (mvn).
# Expected   With table.expand.json.payload=true, EventRouter sends the payload as a JSON object with the same values.
# Seen       If two elements of an array have nested objects with different fields, only the fields of one of them
#            remain. An order for a shirt with a size and a mug with a colour arrives without the size or the colour.
# Matters    Consumers receive a valid event that lacks data, and the router logs no warning.
# Do         Leave the option off, as this script does the second time. StringConverter then sends the JSON unchanged.
set -euo pipefail

work=$(mktemp -d) postgres=
trap 'set +e; kill -INT "$postgres"; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

cat > pom.xml << 'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency>
      <groupId>io.debezium</groupId><artifactId>debezium-embedded</artifactId><version>3.7.1.Final</version>
    </dependency>
    <dependency>
      <groupId>io.debezium</groupId><artifactId>debezium-connector-postgres</artifactId><version>3.7.1.Final</version>
    </dependency>
    <dependency>
      <groupId>io.debezium</groupId><artifactId>debezium-connect-plugins</artifactId><version>3.7.1.Final</version>
    </dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId><version>1.7.36</version></dependency>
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

# The engine prints the value of the first event, and exits.
cat > Engine.java << 'JAVA'
import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.Json;
import java.util.*;

class Engine {
    public static void main(String[] arguments) {
        var settings = new Properties();
        settings.putAll(Map.of("name", "shop", "topic.prefix", "shop", "slot.name", "expand_" + arguments[1],
            "connector.class", "io.debezium.connector.postgresql.PostgresConnector", "plugin.name", "pgoutput",
            "offset.storage.file.filename", arguments[1] + ".offsets", "converter.schemas.enable", "false"));
        settings.putAll(Map.of("database.hostname", "127.0.0.1", "database.port", arguments[0],
            "database.dbname", "postgres", "database.user", "postgres", "database.password", "none"));
        settings.putAll(Map.of("transforms", "outbox", "transforms.outbox.table.expand.json.payload", arguments[1],
            "transforms.outbox.type", "io.debezium.transforms.outbox.EventRouter"));
        DebeziumEngine.create(Json.class).using(settings).notifying(event -> {
            System.out.println(event.value());
            Runtime.getRuntime().halt(0);
        }).build().run();
    }
}
JAVA
psql -qAt -h "$work" -p "$port" -U postgres << 'SQL'
CREATE TABLE outbox (id int PRIMARY KEY, aggregatetype text, aggregateid text, payload jsonb);
INSERT INTO outbox VALUES (1, 'orders', '7',
  '{"items": [{"name": "shirt", "options": {"size": "XL"}}, {"name": "mug", "options": {"colour": "red"}}]}');
SQL

for expand in true false; do
  timeout 170 java -cp 'lib/*' Engine.java "$port" "$expand" > "$expand.json" 2>> log || { tail log; exit 1; }
  echo "table.expand.json.payload=$expand: $(cat "$expand.json")"
done
if ! grep -q shirt true.json || grep -q 'XL.*red' true.json || ! grep -q 'XL.*red' false.json || ! grep -q INFO log ||
  grep -E '(WARN|ERROR) io.debezium.transforms' log; then
  echo "This is not what the top of the script says."; exit 1
fi
