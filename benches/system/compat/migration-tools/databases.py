"""One interface to a database of PostgreSQL, MariaDB or SQLite. Each constructor creates an empty database."""
import fnmatch, os, pathlib, re, shutil

from harness import free_ports, wait_for
from harness.postgres import UNPRIVILEGED, unprivileged_directory
from harness.processes import run

# The tables of sequor and of the other tools.
HISTORY_TABLES = ["*migrations*", "atlas_*", "flyway_*", "goose_*", "schema_version", "*yoyo_*"]
HISTORY_SCHEMAS = ["atlas_schema_revisions", "drizzle"]


def is_history(table):
    return any(fnmatch.fnmatch(table, pattern) for pattern in HISTORY_TABLES)


class PostgreSQL:
    kind = "PostgreSQL"

    def __init__(self, name):
        self.name = name
        self.address = f"127.0.0.1:{os.environ['PGPORT']}"
        self.url = f"postgresql://postgres@{self.address}/{name}?sslmode=disable"
        run(["psql", "-Xc", f"DROP DATABASE IF EXISTS {name} (FORCE)", "-c", f"CREATE DATABASE {name}"])

    def sql(self, text):
        return run(["psql", "-XqAt", "-v", "ON_ERROR_STOP=1", self.name], input=text).strip()

    def dump(self, history=False):
        excluded = [f"-T*.{table}" for table in HISTORY_TABLES] + [f"-N{schema}" for schema in HISTORY_SCHEMAS]
        text = run(["pg_dump", self.name, *([] if history else excluded)])
        return re.sub(r"(?m)^\\(un)?restrict .*", "", text)


class MariaDB:
    kind = "MariaDB"
    OPTIONS = ["--no-defaults", "-uroot", "-h127.0.0.1"]

    def __init__(self, name):
        self.name = name
        self.address = f"127.0.0.1:{os.environ['MYSQL_TCP_PORT']}"
        self.url = f"mysql://root@{self.address}/{name}"
        run(["mariadb", *self.OPTIONS, "-e", f"DROP DATABASE IF EXISTS {name}; CREATE DATABASE {name}"])

    def sql(self, text):
        return run(["mariadb", *self.OPTIONS, "-N", "--binary-as-hex", self.name], input=text).strip()

    def dump(self, history=False):
        excluded = [] if history else filter(is_history, self.sql("SHOW TABLES").split())
        flags = [f"--ignore-table={self.name}.{table}" for table in excluded]
        return run(["mariadb-dump", *self.OPTIONS, "--skip-comments", "--hex-blob", *flags, self.name])


class SQLite:
    kind = "SQLite"

    def __init__(self, name):
        self.name = name
        self.address = os.path.abspath(f"{name}.db")
        self.url = f"sqlite:{self.address}"
        for file in pathlib.Path().glob(f"{name}.db*"):
            file.unlink()
        pathlib.Path(self.address).touch()

    def sql(self, text):
        return run(["sqlite3", "-bail", self.address], input=text, errors="replace").strip()

    def dump(self, history=False):
        if history:
            return self.sql(".dump")
        objects = self.sql("SELECT name, tbl_name FROM sqlite_schema WHERE name NOT LIKE 'sqlite%' ORDER BY name")
        rows = (line.split("|") for line in objects.splitlines())
        return self.sql("".join(f".dump {name}\n" for name, table in rows if not is_history(table)))


def start_mariadb(processes):
    """Starts the process `mariadb`, and points the client in the environment of `processes` to its port."""
    [port] = free_ports(1)
    processes.environment["MYSQL_TCP_PORT"] = str(port)
    directory = unprivileged_directory(processes, "mariadb")
    flags = ["--no-defaults", f"--datadir={directory}/data", "--skip-name-resolve", "--debug-no-sync"]
    processes.run(["mariadb-install-db", *flags, "--auth-root-authentication-method=normal"], **UNPRIVILEGED)
    server = shutil.which("mariadbd", path=os.environ["PATH"] + ":/usr/sbin")
    processes.start("mariadb", [server, *flags, "--bind-address=127.0.0.1", f"--socket={directory}/socket",
                                "--innodb-flush-log-at-trx-commit=2", "--skip-innodb-file-per-table"], **UNPRIVILEGED)
    wait_for("MariaDB", lambda: processes.run(["mariadb", *MariaDB.OPTIONS, "-e", "SELECT 1"], check=False))
