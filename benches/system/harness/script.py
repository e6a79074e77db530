"""The command line and the directories of a script."""
import argparse, contextlib, os, re, shutil, signal, sys, tempfile
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[3]
# Other systems and their clients are installed here.
CACHE = Path(os.getenv("SEQUOR_PEERS") or Path(os.getenv("XDG_CACHE_HOME", Path.home() / ".cache"), "sequor-peers"))


def argument_parser(description, **options):
    return argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter,
                                   **options)


def code_block(page, language):
    """Returns the first code block of a language in a file of the repository."""
    return re.search(f"```{language}\n(.*?)```", (REPOSITORY / page).read_text(), re.DOTALL)[1]


@contextlib.contextmanager
def scratch_directory(name, keep=False):
    """Yields a temporary directory, which is kept after an exception. Makes SIGTERM raise one, as Ctrl-C does."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = Path(tempfile.mkdtemp(prefix=f"{name}-"))
    try:
        yield directory
        if not keep:
            shutil.rmtree(directory)
    finally:
        if directory.exists():
            print(f"the logs are in {directory}", file=sys.stderr)
