"""How each migration tool is run, and how it names its scripts. All tools read the directory `migrations`."""
import contextlib, dataclasses, os, pathlib, shutil, subprocess

from databases import MariaDB, PostgreSQL, SQLite
from harness import TIMEOUT_S, Cluster, require, scratch_directory
from harness.postgres import start_postgres

HERE = pathlib.Path(__file__).resolve().parent

# Formats that turn a number below 60 into a version.
PLAIN = "{}"
PADDED = "{:04}"
TIMESTAMP = "2024031317{:02}00"

GO_MYSQL_DSN = "root@tcp({address})/{name}?parseTime=true"


@dataclasses.dataclass
class Tool:
    """A command is a shell command, with the database in $DATABASE_URL and its kind in $KIND."""

    name: str
    # The history table.
    table: str
    # The command that applies all pending scripts.
    up: str
    # The command that reverts the last script.
    down: str | None = None
    # Alternative commands that record all scripts as applied without running them. The last script has `{version}`.
    baselines: tuple = ()
    # The command that clears the record of a failed script. The script before that one has `{version}`.
    repair: str | None = None
    # The paths and the contents of one script's files.
    files: dict = dataclasses.field(default_factory=lambda: {"{script}.sql": "{up}"})
    script_name: str = "{version}_{description}"
    versions: tuple = (PADDED, TIMESTAMP)
    # The databases that the installed build supports, each with the format of its URL.
    urls: dict = dataclasses.field(default_factory=lambda: {PostgreSQL: "{url}"})
    has_checksums: bool = False
    # Whether the history has only the newest version.
    has_high_water_mark: bool = False

    def run(self, command, database, check=True, **variables):
        url = self.urls[type(database)].format(**vars(database))
        return shell(command, check, DATABASE_URL=url, FLYWAY_URL=url, KIND=database.kind, **variables)


ALL_DATABASES = {PostgreSQL: "{url}", MariaDB: "{url}", SQLite: "{url}"}
UP_AND_DOWN_FILES = {"{script}.up.sql": "{up}", "{script}.down.sql": "{down}"}

ATLAS = 'atlas migrate hash && atlas migrate {} --url "$DATABASE_URL"'.format
DBMATE = "dbmate --migrations-dir migrations --no-dump-schema {}".format
FLYWAY = "FLYWAY_LOCATIONS=filesystem:migrations java -XX:TieredStopAtLevel=1 RunFlyway {}".format
GOLANG_MIGRATE = 'migrate -path migrations -database "$DATABASE_URL" {}'.format
# The variable has two arguments: the driver and the URL.
GOOSE = "goose -dir migrations $DATABASE_URL {}".format
SQL_MIGRATE = 'sql-migrate {} -env "$KIND"'.format
TERN = 'tern {} --migrations migrations --conn-string "$DATABASE_URL"'.format
YOYO = 'yoyo --batch {} --database "$DATABASE_URL" migrations'.format

# The free editions of Atlas, Flyway and Prisma cannot revert a script.
TOOLS = {tool.name: tool for tool in [
    Tool("Atlas", "atlas_schema_revisions", ATLAS("apply"),
         baselines=(ATLAS("apply --baseline {version}"), ATLAS("set {version}")),
         repair=ATLAS("set {version}"),
         urls=ALL_DATABASES | {MariaDB: "maria://root@{address}/{name}", SQLite: "sqlite://{address}"},
         has_checksums=True),
    Tool("dbmate", "schema_migrations", DBMATE("migrate"), DBMATE("down"),
         files={"{script}.sql": "-- migrate:up\n{up}-- migrate:down\n{down}"},
         urls=ALL_DATABASES),
    Tool("Diesel", "__diesel_schema_migrations", "diesel migration run", "diesel migration revert",
         files={"{script}/up.sql": "{up}", "{script}/down.sql": "{down}"},
         versions=(PADDED, TIMESTAMP, "2024-03-13-17{:02}00", "2024-03-13-170000-{:04}"),
         urls={PostgreSQL: "{url}", SQLite: "{address}"}),
    Tool("Flyway", "flyway_schema_history", FLYWAY("migrate"),
         baselines=(FLYWAY("baseline {version}"),),
         repair=FLYWAY("repair"),
         script_name="V{version}__{description}",
         versions=(PADDED, "1.{}", "2024_03_{}_0"),
         urls={PostgreSQL: "jdbc:postgresql://{address}/{name}?user=postgres",
               MariaDB: "jdbc:mariadb://{address}/{name}?user=root",
               SQLite: "jdbc:{url}"},
         has_checksums=True),
    Tool("golang-migrate", "schema_migrations", GOLANG_MIGRATE("up"), GOLANG_MIGRATE("down 1"),
         baselines=(GOLANG_MIGRATE("force {version}"),),
         repair=GOLANG_MIGRATE("force {version}"),
         files=UP_AND_DOWN_FILES,
         versions=(PLAIN, PADDED, TIMESTAMP),
         urls={PostgreSQL: "{url}", MariaDB: f"mysql://{GO_MYSQL_DSN}"},
         has_high_water_mark=True),
    Tool("goose", "goose_db_version", GOOSE("up"), GOOSE("down"),
         files={"{script}.sql": "-- +goose Up\n{up}-- +goose Down\n{down}"},
         versions=(PLAIN, PADDED, TIMESTAMP),
         urls={PostgreSQL: "postgres {url}", MariaDB: f"mysql {GO_MYSQL_DSN}"}),
    Tool("node-pg-migrate", "pgmigrations", "node-pg-migrate up", "node-pg-migrate down",
         baselines=("node-pg-migrate up --fake",),
         files={"{script}.sql": "-- Up Migration\n{up}-- Down Migration\n{down}"},
         versions=(PADDED, "17103492{:02}000")),
    # `resolve --rolled-back` needs the native engine.
    Tool("Prisma", "_prisma_migrations", "prisma migrate deploy",
         baselines=("ls migrations | xargs -n 1 prisma migrate resolve --applied",),
         files={"{script}/migration.sql": "{up}"},
         urls={PostgreSQL: "{url}", SQLite: "{url}"},
         has_checksums=True),
    Tool("sql-migrate", "gorp_migrations", SQL_MIGRATE("up"), SQL_MIGRATE("down"),
         baselines=(SQL_MIGRATE("skip"),),
         files={"{script}.sql": "-- +migrate Up\n{up}-- +migrate Down\n{down}"},
         script_name="{version}-{description}",
         versions=(PLAIN, TIMESTAMP),
         urls={PostgreSQL: "{url}", MariaDB: GO_MYSQL_DSN}),
    Tool("sqlx", "_sqlx_migrations", "sqlx migrate run", "sqlx migrate revert",
         baselines=("sqlx migrate override skip",),
         files=UP_AND_DOWN_FILES,
         versions=(PLAIN, PADDED, TIMESTAMP),
         urls=ALL_DATABASES,
         has_checksums=True),
    Tool("tern", "schema_version", TERN("migrate"), TERN("migrate --destination -1"),
         files={"{script}.sql": "{up}---- create above / drop below ----\n{down}"},
         versions=(PLAIN, PADDED),
         has_high_water_mark=True),
    Tool("yoyo", "_yoyo_migration", YOYO("apply"), YOYO("rollback"),
         baselines=(YOYO("mark"),),
         files={"{script}.sql": "{up}", "{script}.rollback.sql": "{down}"},
         versions=(PADDED, "20240313_{:02}"),
         urls=ALL_DATABASES | {SQLite: "sqlite:///{address}"}),
]}


def shell(command, check=True, **variables):
    """Returns the `CompletedProcess` of a shell command."""
    done = subprocess.run(command, shell=True, input="", capture_output=True, text=True, timeout=TIMEOUT_S,
                          env=os.environ | variables)
    require(done.returncode == 0 or not check, describe(done))
    return done


def describe(done):
    return f"`{done.args}` exited with code {done.returncode}:\n{done.stdout}{done.stderr}"


def write_directory(files):
    """Replaces the directory `migrations`."""
    shutil.rmtree("migrations", ignore_errors=True)
    for name, text in files.items():
        path = pathlib.Path("migrations", name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


@contextlib.contextmanager
def workspace(programs):
    """Installs the tools, enters a directory with their configuration, and yields a cluster with PostgreSQL."""
    installed = subprocess.check_output([HERE / "install.sh"], text=True).strip()
    # The `psql` in /usr/bin is a Perl script, which starts slowly.
    postgres = max(pathlib.Path("/usr/lib/postgresql").glob("*/bin"), default="/usr/bin")
    os.environ["PATH"] = f"{installed}/bin:{postgres}:{os.environ['PATH']}"
    os.environ["CLASSPATH"] = f"{installed}/java:{installed}/java/*"
    # Atlas and Prisma must not check for updates.
    os.environ.update(ATLAS_NO_UPDATE_NOTIFIER="1", CHECKPOINT_DISABLE="1")

    with (scratch_directory("migration-tools") as directory, contextlib.chdir(directory),
          Cluster(directory, programs, brokers=1) as cluster):
        shutil.copytree(HERE / "project", directory, dirs_exist_ok=True)
        os.symlink(f"{installed}/node_modules", "node_modules")
        start_postgres(cluster)
        os.environ.update(cluster.environment)
        yield cluster
