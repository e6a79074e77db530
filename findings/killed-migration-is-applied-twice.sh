#!/usr/bin/env bash
# Migration tools: killed at the wrong moment, they apply a data migration to PostgreSQL twice
#
# Seen with  Liquibase 4.33.0, Sqitch 1.3.1, knex 3.3.0, Postgrator 8.0.0 (its command line 9.1.1), PostgreSQL 15.18.
#            Needs Debian 12, micromamba, Perl, Java 17, Maven (mvn) and Node with npm.
# Expected   PostgreSQL can change tables in a transaction. So a migration and the note that it is done are there
#            together, or neither is. Whenever the tool is killed, the next run goes on properly.
# Seen       These tools commit the migration first, and note it in a second transaction. If they are killed between the
#            two, the next run applies the migration again, and reports success. Sqitch has plenty of time for that: its
#            psql goes on with a long migration when Sqitch itself is dead. knex does it if one of the new migrations
#            has "transaction: false", and then to the others, too.
# Matters    Each balance gets its bonus twice. A deployment that is cancelled or out of memory is enough. Liquibase and
#            knex leave a lock as well, and the usual command to remove it leads straight to the second run.
# Do         Look into the database before you remove the lock. Write migrations that may run twice. node-pg-migrate
#            9.0.0, db-migrate 0.11.14 and knex without such a neighbour applied the migration once in the same test.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -INT $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
modules=$(apt-cache -c apt.conf depends --recurse --important sqitch | grep '^lib.*-perl$')
apt-get -qq -c apt.conf download sqitch='1.3.1-*' libpq5 $modules
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/bin:$PATH
export LD_LIBRARY_PATH=$work/debian/usr/lib/$HOSTTYPE-linux-gnu
export PERL5LIB=$work/debian/usr/share/perl5:$LD_LIBRARY_PATH/perl5/5.36

# PostgreSQL refuses to run as root. It listens in the temporary folder alone, so it needs no port.
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid nobody --regid nogroup --clear-groups); chown nobody "$work"; fi
"${as[@]}" initdb -D data -U postgres -A trust > initdb.log
"${as[@]}" postgres -D data -c listen_addresses= -c unix_socket_directories="$work" > server.log 2>&1 &

cat > pom.xml << 'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.liquibase</groupId><artifactId>liquibase-core</artifactId><version>4.33.0</version>
    </dependency>
    <dependency><groupId>info.picocli</groupId><artifactId>picocli</artifactId><version>4.7.7</version></dependency>
    <dependency>
      <groupId>org.postgresql</groupId><artifactId>postgresql</artifactId><version>42.7.7</version>
    </dependency>
  </dependencies>
</project>
XML
mvn -B -q org.apache.maven.plugins:maven-dependency-plugin:2.8:copy-dependencies -DoutputDirectory=lib
npm install --silent knex@3.3.0 pg@8.23.1 postgrator@8.0.0 postgrator-cli@9.1.1

# The same migration for each tool. knex has a second one, which cannot be in a transaction.
bonus='UPDATE accounts SET balance = balance + 10;'
mkdir -p liquibase postgrator sqitch knex/migrations
printf '%s\n' '--liquibase formatted sql' '--changeset ann:bonus' "$bonus" > liquibase/changes.sql
echo "$bonus" > postgrator/001.do.bonus.sql
export SQITCH_FULLNAME=Ann SQITCH_EMAIL=ann@example.org
(cd sqitch && sqitch init shop --engine pg &&
  sqitch add bonus --note Bonus --template-directory "$work/debian/etc/sqitch/templates") > sqitch.log
echo "BEGIN; $bonus COMMIT;" > sqitch/deploy/bonus.sql
cat > knex/knexfile.js << 'JAVASCRIPT'
module.exports = { client: 'pg', connection: process.env.DATABASE }
JAVASCRIPT
echo "exports.up = knex => knex.raw('$bonus'); exports.down = () => {}" > knex/migrations/1_bonus.js
cat > knex/migrations/2_index.js << 'JAVASCRIPT'
exports.up = knex => knex.raw('CREATE INDEX CONCURRENTLY by_balance ON accounts (balance)')
exports.down = () => {}
exports.config = { transaction: false }
JAVASCRIPT

cat > finding.py << 'PYTHON'
import os, signal, socket, subprocess, sys, threading

class Balancer:
    """Relays to the server. When the bonus is committed, it kills the tool."""
    def __init__(self):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        self.killed = False
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            client, server, sent = self.listener.accept()[0], socket.socket(socket.AF_UNIX), []
            server.connect(".s.PGSQL.5432")
            threading.Thread(target=self.forward, args=(client, server, sent, True), daemon=True).start()
            threading.Thread(target=self.forward, args=(server, client, sent, False), daemon=True).start()

    def forward(self, source, target, sent, is_request):
        answer = b""
        try:
            while data := source.recv(65536):
                if is_request and b"balance + 10" in data:
                    sent.append(data)
                elif not is_request and sent and not self.killed:
                    answer += data
                    # The bonus is done, and no transaction is open.
                    if b"Z\0\0\0\5I" in answer.partition(b"UPDATE 1\0")[2]:
                        self.killed = True
                        os.killpg(self.tool.pid, signal.SIGKILL)
                target.sendall(data)
        except OSError:
            pass
        for end in source, target:
            try:
                end.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass

    def run(self, folder, command, database):
        with open("tools.log", "a") as log:
            self.tool = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log, start_new_session=True,
                                         env={**os.environ, "DATABASE": database})
            return self.tool.wait(timeout=120)

def sql(database, *statements):
    command = ["psql", "-qAt", "-h", os.getcwd(), "-U", "postgres", "-d", database]
    return subprocess.run(command + [part for statement in statements for part in ("-c", statement)], check=True,
                          stdout=subprocess.PIPE, text=True).stdout.strip()

def balance_after(name, migrate, unlock=None):
    sql("postgres", f"CREATE DATABASE {name}")
    sql(name, "CREATE TABLE accounts AS SELECT 100 AS balance")
    balancer = Balancer()
    address = f"//postgres@127.0.0.1:{balancer.port}/{name}"
    fill = lambda command: [part.format(port=balancer.port, address=address) for part in command.split()]
    balancer.run(name, fill(migrate), "postgres:" + address)
    if not balancer.killed or sql(name, "SELECT balance FROM accounts") != "110":
        sys.exit(f"{name} was not killed behind its migration: see tools.log")
    if unlock:
        balancer.run(name, fill(unlock), "postgres:" + address)
    code = balancer.run(name, fill(migrate), "postgres:" + address)
    balance = sql(name, "SELECT balance FROM accounts")
    print(f"{name:10} 100 + 10 = {balance}; the last run ended with code {code}", flush=True)
    return balance, code

liquibase = ("java -cp ../lib/* liquibase.integration.commandline.LiquibaseCommandLine "
             "--url=jdbc:postgresql://127.0.0.1:{port}/liquibase --username=postgres ")
seen = [
    balance_after("liquibase", liquibase + "update --changelog-file=changes.sql", liquibase + "release-locks"),
    balance_after("sqitch", "sqitch deploy db:pg:{address}"),
    balance_after("knex", "../node_modules/.bin/knex migrate:latest", "../node_modules/.bin/knex migrate:unlock"),
    balance_after("postgrator", "../node_modules/.bin/postgrator --migration-pattern *.sql --driver pg "
                                "--host 127.0.0.1 --port {port} --database postgrator --username postgres"),
]
sys.exit(0 if seen == [("120", 0)] * 4 else "This is not what the top of the script says.")
PYTHON
timeout 120 sh -c "until pg_isready -q -h '$work'; do sleep 0.1; done"
timeout 400 python3 finding.py || { tail -n 20 tools.log; exit 1; }
