"""Runs a real tool and sequor on the examples of tools/migrate/formats.toml.

Schema and rows must be equal after `up` and after `down`, or sequor must have refused and changed nothing. sequor then
takes over the other tool's database: `up` must refuse, and `adopt` must leave no script pending.
"""
import functools, re, tomllib

from databases import PostgreSQL
from harness import REPOSITORY, expect, require
from migrator import Migrator, require_equal, scripts_in
from real_tools import describe, write_directory

SECTIONS = tomllib.loads((REPOSITORY / "tools/migrate/formats.toml").read_text())["tool"]
# The features that only one tool of their section has.
EXCLUSIVE_FEATURES = {
    "statements after `BEGIN; … COMMIT;`": "Prisma",
    "`run_in_transaction = false` in `NAME/metadata.toml`": "Diesel",
}


def tests(tool):
    [section] = (section for section in SECTIONS if tool.name in section["name"].split(" and "))
    # Prisma and Diesel share their examples, but each reads only its own file name.
    up_file = "/up.sql" if tool.name == "Diesel" else "/migration.sql"
    for case in section["case"]:
        if EXCLUSIVE_FEATURES.get(case["feature"], tool.name) != tool.name:
            continue
        files = section["files"] | case["files"]
        files = {re.sub(r"/(up|migration)\.sql$", up_file, name): text for name, text in files.items()}
        yield case["feature"], functools.partial(compare, tool, case, files)


def compare(tool, case, files):
    write_directory(files)
    ours = PostgreSQL("ours")
    theirs = PostgreSQL("theirs")
    placeholders = {f"FLYWAY_PLACEHOLDERS_{key.upper()}": value for key, value in case.get("placeholders", {}).items()}

    migrator = Migrator(ours, **placeholders)
    their_run = tool.run(tool.up, theirs, check=False, **placeholders)
    our_run = migrator.attempt("up")
    if our_run.returncode:
        require("rejected_at" in case, describe(our_run))
        return f"refused; the tool exits with {their_run.returncode}"

    require(their_run.returncode == 0, describe(their_run))
    require_equal("the dumps differ", ours.dump(), theirs.dump())

    successor = Migrator(theirs, **placeholders)
    successor.require_refusal("up", f"history from {tool.name}")
    successor.run("adopt")
    expect("the pending scripts", scripts_in(successor.run("up", "--dry-run").stdout, "would be run"), [])

    if tool.down and "rows_after_down" in case:
        tool.run(tool.down, theirs, **placeholders)
        migrator.run("down")
        require_equal("the dumps differ after `down`", ours.dump(), theirs.dump())
    return "equal"
