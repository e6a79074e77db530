"""Reads the help of the commands from its golden files, which tools/tests/help.rs compares with the program."""
import re
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
GOLDEN = ROOT / "tools/tests/golden"


class Command(NamedTuple):
    """A command, such as `topic create`."""

    name: str

    @property
    def file(self):
        return GOLDEN / f"help-{self.name.replace(' ', '-')}.txt"

    @property
    def summary(self):
        return " ".join(self.file.read_text().partition("\n\n")[0].split()).rstrip(".")

    @property
    def details(self):
        """The help without its summary, and without the options that every command has."""
        text = self.file.read_text().partition("\n\n")[2]
        text = re.sub(r"^Global options:.*\n( .*\n|\n)*|^  -h, --help\n.*\n\n?", "", text, flags=re.M)
        return re.sub(r"^Options:\n(?! )", "", text, flags=re.M).strip()

    def lists(self):
        """Returns the names of the subcommands, by the heading under which the help lists them."""
        text = self.file.read_text().partition("\nOptions:")[0]
        return {heading: re.findall(r"^  (?!help )([a-z-]+) ", body, re.M)
                for heading, body in re.findall(r"^(\w[\w ]*):\n((?:  .*\n)+)", text, re.M)}

    def with_subcommands(self):
        return [self, *(Command(f"{self.name} {name}") for name in self.lists().get("Commands", []))]

    def options(self):
        """Yields the flag, the environment variable, the default and the description of each long option."""
        for flag, body in re.findall(r"^ {6}(--.*)\n((?: {10}.*\n)+)", self.file.read_text(), re.M):
            attribute = r"\[(env|default): (.*?)=?\]"
            found = dict(re.findall(attribute, body))
            yield flag, found.get("env"), found.get("default"), " ".join(re.sub(attribute, "", body).split())


def command_groups():
    """Returns the top-level commands, by their heading in `sequor --help`."""
    groups = {heading: [*map(Command, names)] for heading, names in Command("sequor").lists().items()}
    listed = {each.file for group in groups.values() for command in group for each in command.with_subcommands()}
    if unlisted := {*GOLDEN.iterdir()} - listed - {Command("sequor").file}:
        raise SystemExit(f"no help lists the commands of {sorted(file.name for file in unlisted)}")
    return groups
