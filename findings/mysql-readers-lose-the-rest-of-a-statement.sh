#!/usr/bin/env bash
# Readers of MySQL's binary log: started again at their last position, they leave out the rest of a large INSERT
#
# Seen with  mysql-replication 1.0.17 (Python), zongji 0.5.1 (Node), mysql-binlog-connector-java 0.30.1, MariaDB
#            10.11.19. Needs Debian 12, Java 17, Maven (mvn), Node with npm and python3-venv.
# Expected   A reader notes the position behind each event that it has processed. If it is killed, it starts again
#            there, and gets what is left.
# Seen       It gets nothing until the next statement begins, and no error. The server splits the rows of a statement
#            into events of 8 kB. The name and the columns of the table are only in front of the first. Without them,
#            the libraries drop the other events.
# Matters    Of 1000 new orders, 715 never reach the search index, the cache or the other database.
# Do         Note a position only when a transaction is complete: at an event of type Xid. The reader then gets some
#            rows twice, and has to cope with that.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
apt-get -qq -c apt.conf download mariadb-{server-core,client-core,client}='1:10.11.19-*' libmariadb3 libaio1 libnuma1 \
  liburing2 libbsd0 libedit2 libncurses6
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/bin:$work/debian/usr/sbin:$PATH
export LD_LIBRARY_PATH=$work/debian/usr/lib/$HOSTTYPE-linux-gnu

python3 -m venv python
python/bin/pip -q install --disable-pip-version-check mysql-replication==1.0.17
npm install --silent zongji@0.5.1
cat > pom.xml << 'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies><dependency>
    <groupId>com.zendesk</groupId><artifactId>mysql-binlog-connector-java</artifactId><version>0.30.1</version>
  </dependency></dependencies>
</project>
XML
mvn -B -q org.apache.maven.plugins:maven-dependency-plugin:2.8:copy-dependencies -DoutputDirectory=lib

# MariaDB refuses to run as root. The readers need a port.
user=$(id -un)
if [ "$user" = root ]; then user=nobody; chown nobody "$work"; fi
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
mariadb-install-db --no-defaults --basedir="$work/debian/usr" --user="$user" --datadir="$work/data" \
  --auth-root-authentication-method=normal > install.log 2>&1
mariadbd --no-defaults --basedir="$work/debian/usr" --user="$user" --datadir="$work/data" --socket="$work/socket" \
  --bind-address=127.0.0.1 --port="$port" \
  --server-id=1 --log-bin=log --binlog-format=ROW > server.log 2>&1 &
timeout 180 sh -c 'until mariadb-admin --no-defaults --socket=socket ping > /dev/null 2>&1; do sleep 0.1; done'
mariadb --no-defaults --socket=socket --user=root --skip-column-names << 'SQL'
SELECT VERSION();
CREATE USER reader@'127.0.0.1' IDENTIFIED BY 'reader';
GRANT ALL ON *.* TO reader@'127.0.0.1';
CREATE DATABASE shop;
USE shop;
CREATE TABLE orders (id INT PRIMARY KEY, note VARCHAR(100));
INSERT INTO orders SELECT seq, REPEAT('x', 80) FROM seq_1_to_1000;
INSERT INTO orders VALUES (1001, 'the next statement');
SQL

# Each reader is given a port, a position, and the number of events after which it dies. It prints how many rows each
# event has, and the position behind it. It ends when it has seen the next statement.
cat > reader.py << 'PYTHON'
import os, sys
from pymysqlreplication import BinLogStreamReader
from pymysqlreplication.row_event import WriteRowsEvent

port, position, left = map(int, sys.argv[1:])
for event in (stream := BinLogStreamReader(
        connection_settings={"host": "127.0.0.1", "port": port, "user": "reader", "passwd": "reader"}, server_id=2,
        only_events=[WriteRowsEvent], blocking=True, resume_stream=True, log_file="log.000001", log_pos=position)):
    print(len(event.rows), stream.log_pos, flush=True)
    left -= 1
    if left == 0 or len(event.rows) == 1:
        os._exit(0)
PYTHON
cat > reader.js << 'JAVASCRIPT'
const ZongJi = require('zongji')
let [port, position, left] = process.argv.slice(2).map(Number)
const reader = new ZongJi({ host: '127.0.0.1', port, user: 'reader', password: 'reader' })
reader.on('error', error => { console.error(error); process.exit(1) })
reader.on('binlog', event => {
  if (event.getTypeName() !== 'WriteRows') return
  console.log(event.rows.length, event.nextPosition)
  if (--left === 0 || event.rows.length === 1) process.exit()
})
reader.start({ serverId: 3, filename: 'log.000001', position, includeEvents: ['tablemap', 'writerows'] })
JAVASCRIPT
cat > Reader.java << 'JAVA'
import com.github.shyiko.mysql.binlog.BinaryLogClient;
import com.github.shyiko.mysql.binlog.event.*;

class Reader {
    static int left;
    public static void main(String[] arguments) throws Exception {
        var client = new BinaryLogClient("127.0.0.1", Integer.parseInt(arguments[0]), "reader", "reader");
        client.setServerId(4);
        client.setBinlogFilename("log.000001");
        client.setBinlogPosition(Long.parseLong(arguments[1]));
        left = Integer.parseInt(arguments[2]);
        client.registerEventListener(event -> {
            if (event.getData() instanceof WriteRowsEventData data) {
                long next = ((EventHeaderV4) event.getHeader()).getNextPosition();
                System.out.println(data.getRows().size() + " " + next);
                if (--left == 0 || data.getRows().size() == 1) Runtime.getRuntime().halt(0);
            }
        });
        client.connect();
    }
}
JAVA
export CLASSPATH="$work/lib/*"
unexpected=0
for reader in 'python/bin/python reader.py' 'node reader.js' 'java Reader.java'; do
  timeout 60 $reader "$port" 4 3 > first 2> log || { cat log; exit 1; }
  position=$(tail -n 1 first | cut -d ' ' -f 2)
  timeout 60 $reader "$port" "$position" 0 > second 2> log || { cat log; exit 1; }
  rows=$(cat first second | awk '{ rows += $1 } END { print rows }')
  echo "$reader: $rows of 1001 rows"
  [ "$rows" = 286 ] || unexpected=1
done
[ "$unexpected" = 0 ] || { echo "This is not what the top of the script says."; exit 1; }
