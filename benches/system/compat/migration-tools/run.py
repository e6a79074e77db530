#!/usr/bin/env python3
"""Differential test: runs real migration tools and `sequor migrate` on the examples of tools/migrate/formats.toml.

    benches/system/compat/migration-tools/run.py PROGRAMS [TOOL…]    PROGRAMS has `sequor`, with all features

For each example, schema and rows must be equal after `up` and after `down`, or sequor must have refused and changed
nothing. sequor then takes over the other tool's database: `up` must refuse, and `adopt` must leave only repeatable
scripts pending.

Requires PostgreSQL, and what install.sh needs.
"""
import contextlib, os, pathlib, shlex, shutil, subprocess, sys, tomllib

from harness import Cluster, argument_parser, scratch_directory
from harness.postgres import start_postgres

HERE = pathlib.Path(__file__).resolve().parent
FORMATS = HERE.parents[3] / "tools/migrate/formats.toml"

# Each tool's command, its arguments to apply all scripts, and those to revert one. Flyway's undo needs a licence.
COMMANDS = {
    "Flyway": ("java -XX:TieredStopAtLevel=1 RunFlyway", "", None),
    "golang-migrate": ("migrate -path migrations -database {url}", "up", "down 1"),
    "goose": ("goose -dir migrations postgres {url}", "up", "down"),
    "dbmate": ("dbmate --migrations-dir migrations --no-dump-schema", "migrate", "down"),
    "sql-migrate": ("sql-migrate", "up", "down"),
    "node-pg-migrate": ("node-pg-migrate", "up", "down"),
    "tern": ("tern migrate --migrations migrations --conn-string {url}", "", "--destination -1"),
    "yoyo": ("yoyo --batch", "apply --database {url} migrations", "rollback --database {url} migrations"),
}
HISTORY_TABLES = ["*migrations*", "flyway_*", "goose_*", "schema_version", "*yoyo_*"]


def run(command, **options):
    return subprocess.run(shlex.split(command), capture_output=True, text=True, timeout=120, **options)


def output_of(command, **options):
    result = run(command, **options)
    assert result.returncode == 0, f"`{command}` exited with {result.returncode}:\n{result.stdout}{result.stderr}"
    return result.stdout


def url(database):
    return f"postgresql://postgres@127.0.0.1:{os.environ['PGPORT']}/{database}?sslmode=disable"


def dump(database, excluded=HISTORY_TABLES):
    text = output_of(f"pg_dump {database} " + " ".join(f"--exclude-table {table}" for table in excluded))
    return [line for line in text.splitlines() if not line.startswith("\\")]


def rows(database):
    return run(f"psql -Atc \"SELECT string_agg(v, ' ' ORDER BY id) FROM t\" {database}").stdout.strip()


def start_database(cluster):
    """Starts PostgreSQL, and points all tools to it and to the cluster."""
    port = start_postgres(cluster)
    os.environ.update(cluster.environment)
    os.environ.update(DATABASE_URL=url("theirs"), FLYWAY_LOCATIONS="filesystem:migrations", FLYWAY_USER="postgres")
    os.environ.update(FLYWAY_URL=f"jdbc:postgresql://127.0.0.1:{port}/theirs")
    pathlib.Path("dbconfig.yml").write_text(f"development: {{dialect: postgres, datasource: '{url('theirs')}'}}")


def prepare(tool, case):
    """Writes the example's directory, and creates two empty databases."""
    shutil.rmtree("migrations", ignore_errors=True)
    for name, text in (tool["files"] | case["files"]).items():
        path = pathlib.Path("migrations", name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    for database in ("ours", "theirs"):
        output_of(f"psql -c 'DROP DATABASE IF EXISTS {database} (FORCE)' -c 'CREATE DATABASE {database}'")


def compare(tool, case, migration_set):
    """Runs one example, and describes the result. Raises AssertionError if sequor differs."""
    prepare(tool, case)
    placeholders = {f"FLYWAY_PLACEHOLDERS_{key.upper()}": value for key, value in case.get("placeholders", {}).items()}
    env = os.environ | placeholders | {"SEQUOR_MIGRATIONS": migration_set}
    program, up, down = (text and text.format(url=url("theirs")) for text in COMMANDS[tool["name"]])

    theirs = run(f"{program} {up}", env=env)
    ours = run(f"sequor migrate up migrations --database {url('ours')}", env=env)
    if ours.returncode != 0:
        assert "rejected_at" in case, ours.stderr
        assert dump("ours", []) == dump("template1", []), "sequor refused, but changed the database"
        return f"refused; the tool exits with {theirs.returncode}, rows [{rows('theirs')}]"

    assert theirs.returncode == 0, theirs.stdout + theirs.stderr
    assert dump("ours") == dump("theirs"), f"the dumps differ; rows [{rows('ours')}] and [{rows('theirs')}]"

    repeated = run("sequor migrate up migrations", env=env)
    assert repeated.returncode == 3 and f"history from {tool['name']}" in repeated.stderr, repeated
    output_of("sequor migrate adopt migrations", env=env)
    pending = output_of("sequor migrate up migrations --dry-run", env=env)
    assert all(line.startswith(("R__", "nothing to do")) for line in pending.splitlines()), pending

    if down and "rows_after_down" in case:
        output_of(f"{program} {down}", env=env)
        output_of(f"sequor migrate down --database {url('ours')}", env=env)
        assert dump("ours") == dump("theirs"), f"after down: rows [{rows('ours')}] and [{rows('theirs')}]"
    return "equal"


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("programs", type=os.path.abspath)
    parser.add_argument("tools", nargs="*", default=list(COMMANDS), help=", ".join(COMMANDS))
    arguments = parser.parse_args()
    tools = {tool["name"]: tool for tool in tomllib.loads(FORMATS.read_text())["tool"]}

    installed = subprocess.check_output([HERE / "install.sh"], text=True).strip()
    os.environ.update(PATH=f"{installed}/bin:{os.environ['PATH']}", CLASSPATH=f"{installed}/java:{installed}/java/*")

    failures = 0
    with (scratch_directory("migration-tools") as directory, contextlib.chdir(directory),
          Cluster(directory, arguments.programs, brokers=1) as cluster):
        start_database(cluster)
        for name in arguments.tools:
            for number, case in enumerate(tools[name]["case"]):
                try:
                    result = compare(tools[name], case, f"{name}-{number}")
                except AssertionError as error:
                    result = f"FAILED: {error}"
                    failures += 1
                print(f"{name:16} {case['feature']:62} {result}", flush=True)
    sys.exit(f"{failures} examples differ" if failures else 0)


if __name__ == "__main__":
    main()
