"""Runs `sequor migrate` on the directory `migrations`."""
import difflib, itertools

from harness import require
from real_tools import describe, shell

INVALID_INPUT = 2
PRECONDITION = 3

SET_NUMBERS = itertools.count()


class Migrator:
    """One database, with a migration set of its own."""

    def __init__(self, database, **variables):
        self.database = database
        self.has_succeeded = False
        self.variables = variables | {"DATABASE_URL": database.url, "SEQUOR_MIGRATIONS": f"set-{next(SET_NUMBERS)}"}

    def run(self, subcommand, flags="", check=True):
        directory = "" if subcommand == "down" else "migrations"
        done = shell(f"sequor migrate {subcommand} {directory} {flags}", check, **self.variables)
        self.has_succeeded |= done.returncode == 0
        return done

    def attempt(self, subcommand, flags=""):
        """Requires that a command succeeds, or refuses and changes nothing in the database."""
        # Once a database has sequor's table, each run stores its fencing token there.
        history = not self.has_succeeded
        before = self.database.dump(history)
        done = self.run(subcommand, flags, check=False)
        if done.returncode:
            require(done.returncode in (INVALID_INPUT, PRECONDITION), describe(done))
            require_equal(f"{describe(done)}The database has changed", self.database.dump(history), before)
        return done

    def require_refusal(self, subcommand, reason, flags="", code=PRECONDITION):
        """Returns the error message, which must contain `reason`."""
        done = self.attempt(subcommand, flags)
        require(done.returncode == code and reason in done.stderr, f"expected {reason!r}, but {describe(done)}")
        return done.stderr

    def adopt_and_up(self, flags=""):
        """Requires that `up` runs exactly the scripts that `adopt` has announced."""
        announced = scripts_in(self.run("adopt", flags).stdout, "would be run")
        applied = scripts_in(self.run("up").stdout, "  done")
        require(applied == announced, f"`adopt` announced {announced}, but `up` ran {applied}")


def scripts_in(output, state):
    return [line.split("  ")[0] for line in output.splitlines() if state in line]


def require_equal(violation, dump, expected):
    lines = difflib.unified_diff(expected.splitlines(), dump.splitlines(), "expected", "actual", n=0, lineterm="")
    require(dump == expected, "\n".join([f"{violation}:", *itertools.islice(lines, 20)]))
