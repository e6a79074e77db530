"""The build backend of `pip install ./client/python`: maturin, plus the `sequor` command in the same wheel.

`--config-settings build-args="--profile dev"` selects the profile of both. `maturin build` does not use this file, and
builds only the module.
"""

import argparse
import json
import shutil
import subprocess
from contextlib import contextmanager
from pathlib import Path

import maturin
from maturin import (  # noqa: F401 (pip looks these hooks up in this module)
    get_requires_for_build_editable,
    get_requires_for_build_wheel,
    prepare_metadata_for_build_editable,
    prepare_metadata_for_build_wheel,
)

PACKAGE = Path(__file__).resolve().parents[1]


@contextmanager
def _with_command(config_settings):
    """Builds the command, and puts it into the directory whose files maturin installs as scripts."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--profile", default="release")
    profile = parser.parse_known_args(maturin.get_maturin_pep517_args(config_settings))[0].profile
    build = ["cargo", "build", "--locked", "-p", "sequor", "-F", "full", "--message-format=json-render-diagnostics"]
    if shutil.which("cargo") is None:
        raise SystemExit("building pysequor needs Rust, but `cargo` is not in PATH: see https://rustup.rs")
    output = subprocess.check_output([*build, "--profile", profile], cwd=PACKAGE.parents[1], text=True)
    [program] = filter(None, (json.loads(line).get("executable") for line in output.splitlines()))
    data = PACKAGE / "pysequor._native.data"
    try:
        (data / "scripts").mkdir(parents=True, exist_ok=True)
        shutil.copy(program, data / "scripts")
        yield
    finally:
        shutil.rmtree(data)


def build_wheel(wheel_directory, config_settings=None, metadata_directory=None):
    with _with_command(config_settings):
        return maturin.build_wheel(wheel_directory, config_settings, metadata_directory)


def build_editable(wheel_directory, config_settings=None, metadata_directory=None):
    with _with_command(config_settings):
        return maturin.build_editable(wheel_directory, config_settings, metadata_directory)
