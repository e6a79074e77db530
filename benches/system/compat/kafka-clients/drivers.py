"""Installs and starts the programs in the subdirectories. `run.py` describes their interface."""
import os, subprocess, sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"), "sequor-peers")
HOME = Path(os.environ.get("SEQUOR_PEERS", CACHE), "kafka-clients")
LIBRARIES = [script.parent.name for script in HERE.glob("*/install.sh")]


def script(name, command, environment, **kwargs):
    source = HERE / name.removesuffix("-old")
    path = min(source.glob(command[0]), default=None) or sys.exit(f"{name} has no {command[0]}")
    os.makedirs(HOME / name, exist_ok=True)
    return subprocess.Popen([path, *command[1:]], cwd=HOME / name, text=True,
                            env=os.environ | environment | {"SOURCE": source}, stdout=subprocess.PIPE, **kwargs)


def install(name, old_release=""):
    """Returns the name and the version of the library."""
    installing = script(name, ["install.sh"], {"OLD_RELEASE": old_release})
    printed = installing.communicate()[0].splitlines()
    if installing.returncode != 0:
        sys.exit(f"{name} could not be installed")
    return printed[-1]


def start(name, role, environment, log):
    return script(name, ["start.*", role], environment, stdin=subprocess.PIPE, stderr=log)
