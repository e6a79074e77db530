"""Installs and starts the programs that drive other projects' clients."""
import os, subprocess, sys

from .processes import Process, run
from .script import CACHE, REPOSITORY


class Drivers:
    """A directory with one subdirectory for each client. Its `run.py` describes their interface."""

    def __init__(self, sources, home):
        self.sources = REPOSITORY / "benches/system/compat" / sources
        self.home = CACHE / home
        self.names = sorted(script.parent.name for script in self.sources.glob("*/install.sh"))

    def _script(self, name, pattern, variables):
        source = self.sources / name.removesuffix("-old")
        path = min(source.glob(pattern), default=None) or sys.exit(f"{name} has no {pattern}")
        os.makedirs(self.home / name, exist_ok=True)
        return path, {"cwd": self.home / name, "env": os.environ | variables | {"SOURCE": source}}

    def install(self, name, **variables):
        """Returns the name and the version of the client."""
        path, options = self._script(name, "install.sh", variables)
        return run([path], stderr=None, timeout=None, **options).splitlines()[-1]

    def start(self, name, arguments, variables, log, **more):
        path, options = self._script(name, "start.*", variables)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        return Process([path, *arguments], log, **options, **pipes, **more)


ETCD_PROGRAMS = Drivers("etcd-programs", "programs")
KAFKA_CLIENTS = Drivers("kafka-clients", "kafka-clients")
