"""Runs the `sequor` command, for `python -m pysequor` and `uvx pysequor`."""

import os
import shutil
import signal
import sys
from importlib.metadata import distribution


def program() -> str:
    """Returns the path of the `sequor` executable: the one bundled with this package, or else the one in PATH."""
    package = distribution("pysequor")
    recorded = [file.locate() for file in package.files or [] if file.name == "sequor"]
    # `pip install --target` puts executables into `bin`, but records paths outside the target directory.
    for candidate in package.locate_file("bin/sequor"), *recorded, "sequor":
        if found := shutil.which(str(candidate)):
            return os.path.abspath(found)
    raise FileNotFoundError("this installation of pysequor does not include `sequor`, and it is not in PATH")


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
