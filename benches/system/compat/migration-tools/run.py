#!/usr/bin/env python3
"""Differential test of `sequor migrate` against real migration tools.

    benches/system/compat/migration-tools/run.py PROGRAMS [PATTERN]    PROGRAMS has `sequor`, with all features

formats.py compares the tools' file formats, adoption.py takes over their databases, and drizzle.py tests an unknown
tool, also under `sequor lock`.

Requires PostgreSQL, MariaDB, the SQLite shell, and what install.sh needs.
"""
import os, random, re, sys

import adoption, drizzle, formats
from databases import start_mariadb
from harness import Failure, argument_parser
from real_tools import TOOLS, workspace


def suites(cluster, seed):
    """Yields each suite's name, and the names and functions of its tests. A test returns a summary of its result."""
    yield "Drizzle", drizzle.tests(cluster)
    for tool in TOOLS.values():
        yield f"{tool.name} formats", formats.tests(tool)
        for database_type in tool.urls:
            suite = f"{tool.name} on {database_type.kind}"
            yield suite, adoption.tests(tool, database_type, random.Random(f"{seed} {suite}"))


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("programs", type=os.path.abspath)
    parser.add_argument("pattern", nargs="?", default="", help="selects tests by name, such as 'sqlx on .*: failed'")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="default: random")
    arguments = parser.parse_intermixed_args()
    print(f"seed {arguments.seed}", flush=True)

    failures = 0
    with workspace(arguments.programs) as cluster:
        tests = {f"{suite}: {name}": test for suite, named in suites(cluster, arguments.seed) for name, test in named}
        selected = [name for name in tests if re.search(arguments.pattern, name)]
        if any("MariaDB" in name for name in selected):
            start_mariadb(cluster)
            os.environ.update(cluster.environment)
        for name in selected:
            try:
                result = tests[name]()
            except Failure as error:
                result = f"FAILED: {error}"
                failures += 1
            print(f"{name:88} {result}", flush=True)
    print(f"{len(selected) - failures} of {len(selected)} tests passed with --seed {arguments.seed}")
    sys.exit(1 if failures or not selected else 0)


if __name__ == "__main__":
    main()
