#!/usr/bin/env bash
# Installs the migration tools that run.py compares with, and prints their directory.
# Needs Go, Node.js, Maven, Cargo and micromamba. Diesel needs the packages libpq-dev and libsqlite3-dev.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
source "$here/../../../peers/lib.bash"

tools=$PEERS_HOME/migration-tools-$(cat "$here"/{install.sh,pom.xml,RunFlyway.java} | cksum | cut -d ' ' -f 1)
echo "$tools"
[ ! -e "$tools/installed" ] || exit 0
exec >&2

python3 -m venv "$tools"
"$tools/bin/pip" install --quiet yoyo-migrations==9.0.0 psycopg2-binary==2.9.11 PyMySQL==1.1.2
npm install --silent --global --prefix "$tools" dbmate@2.36.0 node-pg-migrate@9.0.0
# Prisma's install script downloads a native engine. prisma.config.mjs selects the bundled WebAssembly build instead.
npm install --silent --ignore-scripts --prefix "$tools" {prisma,@prisma/adapter-pg,@prisma/adapter-libsql}@6.19.0 \
    drizzle-orm@0.45.4 pg@8.16.3
[ -x "$tools/atlas/bin/atlas" ] || micromamba create --quiet --yes --prefix "$tools/atlas" -c conda-forge atlasgo=1.1.0
ln -sf ../atlas/bin/atlas ../node_modules/.bin/prisma "$tools/bin"

apt_install libpq-dev libsqlite3-dev
export CARGO_INSTALL_ROOT=$tools CARGO_PROFILE_DEV_DEBUG=0
cargo install --quiet --debug --locked --no-default-features --features postgres,sqlite diesel_cli@2.3.14
cargo install --quiet --debug --locked --no-default-features --features mysql,postgres,sqlite sqlx-cli@0.9.0

export GOBIN=$tools/bin CGO_ENABLED=0
go install -tags mysql,postgres github.com/golang-migrate/migrate/v4/cmd/migrate@v4.20.1
go install -tags no_azuresql,no_clickhouse,no_libsql,no_mssql,no_sqlite3,no_vertica,no_ydb \
    github.com/pressly/goose/v3/cmd/goose@v3.30.2
go install github.com/rubenv/sql-migrate/sql-migrate@v1.8.1
go install github.com/jackc/tern/v2@v2.3.4

cp "$here/pom.xml" "$tools"
mvn -B -q -f "$tools" org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies -DoutputDirectory=java
javac -cp "$tools/java/*" -d "$tools/java" "$here/RunFlyway.java"
touch "$tools/installed"
