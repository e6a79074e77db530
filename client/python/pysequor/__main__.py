"""Runs the `sequor` command, for `python -m pysequor` and `uvx pysequor`."""

import os
import shutil
import signal
import sys
from importlib.metadata import files


def program() -> str:
    """Returns the path of the `sequor` executable: the one bundled with this package, or else the one in PATH."""
    bundled = [file.locate() for file in files("pysequor") or [] if file.name == "sequor"]
    found = os.path.abspath(str(bundled[0])) if bundled else shutil.which("sequor")
    if found is None:
        raise FileNotFoundError("this build of pysequor does not include `sequor`, and it is not in PATH")
    return found


def main() -> None:
    # Python ignores these signals, and the executable would inherit that.
    for ignored in signal.SIGPIPE, signal.SIGXFSZ:
        signal.signal(ignored, signal.SIG_DFL)
    try:
        path = program()
        os.execv(path, [path, *sys.argv[1:]])
    except OSError as error:
        sys.exit(f"pysequor: {error}")


if __name__ == "__main__":
    main()
