"""The package finds the `sequor` executable, wherever the installer has put it."""

import pytest

from pysequor.__main__ import program


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Installs the package's metadata in `lib/python`. Returns a function that creates `sequor` in a directory."""
    metadata = tmp_path / "lib/python/pysequor-0.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text("Name: pysequor\n")
    # pip records this path even with `--target`.
    (metadata / "RECORD").write_text("../../bin/sequor,,\n")
    monkeypatch.syspath_prepend(metadata.parent)
    monkeypatch.setenv("PATH", str(tmp_path / "path"))

    def install(directory):
        executable = tmp_path / directory / "sequor"
        executable.parent.mkdir()
        executable.touch(0o755)
        return str(executable)

    return install


@pytest.mark.parametrize("directory", ["bin", "lib/python/bin"], ids=["environment", "target"])
def test_bundled_executable_is_preferred_to_path(install, directory):
    install("path")
    bundled = install(directory)
    assert program() == bundled


def test_path_is_searched_if_the_bundled_executable_was_removed(install):
    with pytest.raises(FileNotFoundError, match="not in PATH"):
        program()
    in_path = install("path")
    assert program() == in_path
