"""A real tool applies a random prefix of a directory. `adopt` and `up` must then equal the tool's own full run.

If the directory contradicts the history, `adopt` must refuse and change nothing. The test then resolves the problem
with the flags that the error offers, and compares the result. A script that is repeated, skipped or run out of order
raises no SQL error, but changes the rows.
"""
import dataclasses, functools, pathlib, re

from databases import PostgreSQL, SQLite
from harness import require
from migrator import INVALID_INPUT, Migrator, require_equal
from real_tools import write_directory

CREATE_ACCOUNT = "CREATE TABLE IF NOT EXISTS account (id integer, balance bigint);\n"
APPLICATION_ROW = "INSERT INTO account VALUES (0, 5);"
FAILING_STATEMENT = "DELETE FROM missing;\n"
PLACEHOLDERS = {"FLYWAY_PLACEHOLDERS_FEE": "7"}
# Digits at the start of a description are not part of the version.
DESCRIPTIONS = ["fees", "add_interest", "2fa", "3_tiers", "backfill-v2"]


@dataclasses.dataclass
class Script:
    number: int
    version: str
    description: str
    up: str
    down: str


class Project:
    """The scripts of one tool, and a database that is reset for each test."""

    def __init__(self, tool, database_type, version_format, random):
        self.tool = tool
        self.database_type = database_type
        self.version_format = version_format
        # The even numbers stay free for inserted scripts, but tern allows no gaps. The numbers reach two digits.
        numbers = range(1, 12) if tool.name == "tern" else range(3, 17, 2)
        self.scripts = [self.script(number, random.choice(DESCRIPTIONS)) for number in numbers]
        count = random.randint(3, len(numbers) - 2)
        self.applied = self.scripts[:count]
        self.pending = self.scripts[count:]
        # An applied script other than the last one.
        self.earlier = random.choice(self.applied[:-1])

    def script(self, number, description):
        up = (f"{CREATE_ACCOUNT}UPDATE account SET balance = balance * 3 + {number};\n"
              f"INSERT INTO account VALUES ({number}, 1);\n")
        down = f"DELETE FROM account WHERE id = {number};\nUPDATE account SET balance = (balance - {number}) / 3;\n"
        return Script(number, self.version_format.format(number), description, up, down)

    def name(self, script):
        return self.tool.script_name.format(**vars(script))

    def write(self, scripts, other_files=None):
        files = {path.format(script=self.name(script)): text.format(**vars(script))
                 for script in scripts for path, text in self.tool.files.items()}
        write_directory(files | (other_files or {}))

    def write_changed(self, changed, **fields):
        """Writes all scripts, with other `fields` in one of them. Returns the new name of that script."""
        replacement = dataclasses.replace(changed, **fields)
        self.write(replacement if script is changed else script for script in self.scripts)
        return self.name(replacement)

    def run_tool(self, command=None, check=True):
        command = (command or self.tool.up).format(version=self.applied[-1].version)
        return self.tool.run(command, self.database, check, **PLACEHOLDERS)

    def reset(self, dump=""):
        self.database = self.database_type("ours")
        self.database.sql(dump)
        self.sequor = Migrator(self.database, **PLACEHOLDERS)

    def full_run(self):
        """Returns the dump of a copy of the database, after the tool has applied the rest of the directory there."""
        copy = self.database_type("theirs")
        copy.sql(self.database.dump(history=True))
        self.tool.run(self.tool.up, copy, **PLACEHOLDERS)
        return copy.dump()

    @functools.cached_property
    def dumps(self):
        """The database after the prefix, with the history, and after the tool's full run, without it."""
        self.reset()
        self.write(self.applied)
        self.run_tool()
        self.database.sql(APPLICATION_ROW)
        self.write(self.scripts)
        full_run = self.full_run()
        require(full_run != self.database.dump(), "the tool has not run the pending scripts")
        return self.database.dump(history=True), full_run

    def run_test(self, test):
        """Runs a test, which starts with the prefix in the database and all scripts in the directory."""
        prefix, self.expected = self.dumps
        self.reset(prefix)
        self.write(self.scripts)
        result = test(self)
        require_equal("the result differs from the tool's full run", self.database.dump(), self.expected)
        return result or "equal"

    def resolve(self, problem, also_applied=None):
        """Requires that `adopt` refuses because of `problem`. Then adopts with the true answers, and runs `up`."""
        error = self.sequor.require_refusal("adopt", problem)
        self.sequor.require_refusal("up", f"history from {self.tool.name}")
        applied = [*map(self.name, self.applied), also_applied]
        flags = re.findall(r"--ignore-row \S+", error)
        flags += [f"--applied {name}" if name in applied else f"--pending {name}"
                  for name in re.findall(r"--applied (\S+) or --pending", error)]
        self.sequor.adopt_and_up(" ".join(flags))
        return "refused; equal with the offered flags"


def unmodified_directory(project):
    project.sequor.require_refusal("up", f"history from {project.tool.name}")
    project.sequor.adopt_and_up()


def contradicting_up_to(project):
    project.sequor.require_refusal("adopt", "", f"--up-to {project.name(project.earlier)}")
    project.sequor.require_refusal("adopt", "", f"--up-to {project.name(project.pending[0])}")
    project.sequor.adopt_and_up(f"--up-to {project.name(project.applied[-1])}")


def renamed_script(project):
    name = project.write_changed(project.applied[-1], description="renamed")
    # These tools record the whole name, Atlas in its checksum. The others identify a script by its version.
    if project.tool.name in ("Atlas", "node-pg-migrate", "Prisma", "sql-migrate", "yoyo"):
        return project.resolve(f"--applied {name}", also_applied=name)
    return project.sequor.adopt_and_up()


def renumbered_script(project):
    name = project.write_changed(project.applied[-1], version=project.version_format.format(50))
    return project.resolve(f"--applied {name}", also_applied=name)


def directory_corrected_after_a_refusal(project):
    project.write_changed(project.applied[-1], version=project.version_format.format(50))
    project.sequor.require_refusal("adopt", "--ignore-row")
    # The refusal must not have published the wrong name.
    project.write(project.scripts)
    project.sequor.adopt_and_up()
    return "refused; equal with the old number"


def removed_script(project):
    project.write(script for script in project.scripts if script is not project.earlier)
    return project.sequor.adopt_and_up() if project.tool.has_high_water_mark else project.resolve("--ignore-row")


def inserted_script(project):
    inserted = project.script(project.earlier.number + 1, "merged_late")
    if project.tool.has_high_water_mark:
        project.write([*project.scripts, inserted])
        project.expected = project.full_run()
        return project.sequor.adopt_and_up()

    # Several tools refuse to run a script out of order, so the tool gets it under the next free version.
    next_version = project.version_format.format(project.applied[-1].number + 1)
    project.write([*project.scripts, dataclasses.replace(inserted, version=next_version)])
    project.expected = project.full_run()
    project.write([*project.scripts, inserted])
    return project.resolve(f"--pending {project.name(inserted)}")


def inserted_script_with_a_used_version(project):
    project.write([*project.scripts, project.script(project.earlier.number, "merged_late")])
    require(project.sequor.attempt("adopt").returncode, "`adopt` has accepted two scripts with one version")
    project.write(project.scripts)
    project.sequor.adopt_and_up()
    return "refused; equal without the script"


def edited_script(project):
    name = project.write_changed(project.earlier, up=project.earlier.up.replace("* 3", "* 4"))
    return project.resolve(f"--applied {name}") if project.tool.has_checksums else project.sequor.adopt_and_up()


def crlf_and_non_ascii_text(project):
    scripts = [dataclasses.replace(script, up=f"-- Gebühr in €  \n\n{script.up}".replace("\n", "\r\n").rstrip())
               for script in project.scripts]
    start_again(project, scripts[:len(project.applied)], scripts)
    project.sequor.adopt_and_up()


def reverted_script(project):
    project.write([*project.applied, project.pending[0]])
    project.run_tool()
    project.run_tool(project.tool.down)
    project.write(project.scripts)
    project.sequor.adopt_and_up()


def fail_next_script(project):
    """Lets the tool fail in the first pending script. Returns whether the history has a record of that."""
    before = history_rows(project)
    # Atlas records a failure only outside a transaction.
    header = "-- atlas:txmode none\n\n" if project.tool.name == "Atlas" else ""
    project.write_changed(project.pending[0], up=f"{header}{FAILING_STATEMENT}")
    require(project.run_tool(check=False).returncode, "the tool has not failed")
    project.write(project.scripts)
    return history_rows(project) != before


def failed_script(project):
    if fail_next_script(project):
        return project.resolve(f"--pending {project.name(project.pending[0])}")
    return project.sequor.adopt_and_up()


def failed_and_repaired_script(project):
    fail_next_script(project)
    project.run_tool(project.tool.repair)
    project.sequor.adopt_and_up()


def failed_and_retried_script(project):
    if fail_next_script(project) and project.tool.name != "Atlas":
        project.run_tool(project.tool.repair)
    project.write([*project.applied, project.pending[0]])
    project.run_tool()
    project.write(project.scripts)
    # Atlas keeps the checksum of the first attempt.
    if project.tool.name == "Atlas":
        name = project.name(project.pending[0])
        return project.resolve(f"--applied {name}", also_applied=name)
    return project.sequor.adopt_and_up()


def failed_script_completed_by_hand(project):
    fail_next_script(project)
    project.database.sql(project.pending[0].up)
    # Prisma marks the failed row as rolled back, and adds a second row for the script.
    project.run_tool(f"prisma migrate resolve --applied {project.name(project.pending[0])}")
    project.sequor.adopt_and_up()


def failed_down_script(project):
    before = history_rows(project)
    name = project.write_changed(project.applied[-1], down=FAILING_STATEMENT)
    project.run_tool(project.tool.down, check=False)
    project.write(project.scripts)
    # golang-migrate marks the previous version as dirty, although this script is the one in doubt.
    return project.sequor.adopt_and_up() if history_rows(project) == before else project.resolve(f"--applied {name}")


def baseline_without_scripts(project):
    project.reset(project.database.dump())
    project.run_tool(project.tool.baselines[0])
    project.write(project.pending)
    project.sequor.adopt_and_up()


def removed_and_repaired_script(project):
    project.write(script for script in project.scripts if script is not project.earlier)
    project.run_tool(project.tool.repair)
    project.sequor.adopt_and_up()


def baseline(project, command):
    project.reset(project.database.dump())
    project.write(project.applied)
    project.run_tool(command)
    project.write([*project.applied, project.pending[0]])
    project.run_tool()
    project.write(project.scripts)
    project.sequor.adopt_and_up()


def tool_runs_after_the_adoption(project):
    project.sequor.run("adopt")
    project.write([*project.applied, project.pending[0]])
    project.run_tool()
    project.write(project.scripts)
    project.sequor.require_refusal("up", "has changed since")
    project.sequor.adopt_and_up()
    return "refused; equal after another adoption"


def tool_has_nothing_to_do_after_the_adoption(project):
    project.sequor.run("adopt")
    project.write(project.applied)
    project.run_tool()
    project.write(project.scripts)
    project.sequor.run("up")


def history_dropped_after_the_adoption(project):
    project.sequor.run("adopt")
    project.database.sql(f"DROP TABLE {history_table(project)}")
    project.sequor.run("up")


def history_table(project):
    has_schema = project.tool.name == "Atlas" and project.database_type is PostgreSQL
    return f"{project.tool.table}.{project.tool.table}" if has_schema else project.tool.table


def history_rows(project):
    return project.database.sql(f"SELECT * FROM {history_table(project)} ORDER BY 1")


def start_again(project, applied, scripts, other_files=None):
    """Lets the tool apply other scripts to an empty database, and expects its full run of `scripts`."""
    project.reset()
    project.write(applied, other_files)
    project.run_tool()
    project.database.sql(APPLICATION_ROW)
    project.write(scripts, other_files)
    project.expected = project.full_run()


def checkpoint(project):
    """Returns the name and the text of a file that replaces the applied scripts in a new database."""
    last = project.applied[-1]
    if project.tool.name == "Flyway":
        return f"B{last.version}__baseline.sql", CREATE_ACCOUNT
    version = project.version_format.format(last.number + 1)
    return f"{version}_checkpoint.sql", f"-- atlas:checkpoint\n\n{CREATE_ACCOUNT}"


def ignore_checkpoint(project, name):
    project.sequor.require_refusal("adopt", "sequor.ignore", code=INVALID_INPUT)
    pathlib.Path("migrations/sequor.ignore").write_text(f"{name}\n")
    project.sequor.adopt_and_up()
    return "refused; equal with sequor.ignore"


def database_older_than_a_checkpoint(project):
    name, text = checkpoint(project)
    project.write([*project.applied, project.pending[0]], {name: text})
    project.run_tool()
    project.write(project.scripts, {name: text})
    return ignore_checkpoint(project, name)


def database_started_at_a_checkpoint(project):
    name, text = checkpoint(project)
    start_again(project, [*project.applied, project.pending[0]], project.scripts, {name: text})
    return ignore_checkpoint(project, name)


def removed_checkpoint(project):
    name, text = checkpoint(project)
    start_again(project, [*project.applied, project.pending[0]], project.scripts, {name: text})
    project.write(project.scripts)
    # Flyway's history marks the row as a baseline. In that of Atlas, a checkpoint looks like any other script.
    if project.tool.name == "Flyway":
        return project.sequor.adopt_and_up()
    return project.resolve(f"--applied {project.name(project.earlier)}", also_applied=project.name(project.pending[0]))


def repeatable_scripts(project):
    files = {"R__same_fee.sql": project.script(70, "").up, "R__changed_fee.sql": project.script(71, "").up}
    # Flyway computes the checksum of a repeatable script after it has substituted the placeholders.
    files["R__placeholder.sql"] = "UPDATE account SET balance = balance + ${fee};"
    start_again(project, project.applied, project.scripts, files)
    project.write(project.scripts, files | {"R__changed_fee.sql": project.script(72, "").up})
    project.expected = project.full_run()
    project.sequor.adopt_and_up()


def underscore_between_date_and_time(project):
    # Diesel's version ends at the first underscore, so it records the second script as 20240313.
    versions = ["2024-03-06-170000", "2024-03-13_170000", "2024-06-05-131359", "2025-01-09-172300"]
    adopt_irregular_versions(project, versions, 3)


def dates_with_and_without_a_counter(project):
    adopt_irregular_versions(project, ["2024-10-31.0", "2024-11-01.0", "2024-11-05", "2024-12-10.0", "2025-01-15.0"], 1)


def adopt_irregular_versions(project, versions, applied_count):
    """sequor must either find the tool's order, or ask for it."""
    scripts = [project.script(number, "fees") for number in range(1, len(versions) + 1)]
    scripts = [dataclasses.replace(script, version=version) for script, version in zip(scripts, versions)]
    start_again(project, scripts[:applied_count], scripts)
    if "sequor.order" in project.sequor.attempt("adopt").stderr:
        pathlib.Path("migrations/sequor.order").write_text("".join(f"{project.name(script)}\n" for script in scripts))
    project.sequor.adopt_and_up()


def tests(tool, database_type, random):
    version_formats = random.sample(tool.versions, len(tool.versions))
    projects = [Project(tool, database_type, version_format, random) for version_format in version_formats]
    for project in projects:
        name = f"unmodified directory, applied up to {project.name(project.applied[-1])}"
        yield name, functools.partial(project.run_test, unmodified_directory)

    has_checkpoints = tool.name in ("Atlas", "Flyway")
    is_applicable = {
        edited_script: True,
        reverted_script: tool.down,
        failed_script: True,
        failed_and_repaired_script: tool.repair,
        failed_script_completed_by_hand: tool.name == "Prisma",
        failed_down_script: tool.down,
        tool_runs_after_the_adoption: True,
        history_dropped_after_the_adoption: True,
        repeatable_scripts: tool.name == "Flyway",
        underscore_between_date_and_time: tool.name == "Diesel",
    }
    # These tests depend little on the database.
    if database_type is PostgreSQL:
        is_applicable |= {
            contradicting_up_to: True,
            renamed_script: True,
            renumbered_script: True,
            directory_corrected_after_a_refusal: True,
            removed_script: True,
            inserted_script: tool.name != "tern",
            inserted_script_with_a_used_version: True,
            crlf_and_non_ascii_text: tool.has_checksums,
            failed_and_retried_script: tool.repair,
            baseline_without_scripts: tool.name == "Flyway",
            removed_and_repaired_script: tool.name == "Flyway",
            tool_has_nothing_to_do_after_the_adoption: True,
            database_older_than_a_checkpoint: has_checkpoints,
            database_started_at_a_checkpoint: has_checkpoints,
            removed_checkpoint: has_checkpoints,
            dates_with_and_without_a_counter: tool.name in ("sql-migrate", "yoyo"),
        }
    run_test = projects[0].run_test
    for test in filter(is_applicable.get, is_applicable):
        yield test.__name__.replace("_", " "), functools.partial(run_test, test)
    # On SQLite, Prisma's WebAssembly engine does not create the history table for a baseline.
    if tool.name == "Prisma" and database_type is SQLite:
        return
    for number, command in enumerate(tool.baselines, 1):
        yield f"baseline {number}", functools.partial(run_test, functools.partial(baseline, command=command))
