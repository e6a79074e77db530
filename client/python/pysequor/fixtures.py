"""The pytest plugin. pytest loads it automatically through an entry point."""

from collections.abc import Iterator

import pytest

from .testing import Cluster


@pytest.fixture
def sequor_cluster(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A cluster of three brokers for one test. `pysequor.connect()` and the `sequor` command use it by default."""
    with Cluster(tmp_path_factory.mktemp("sequor")) as cluster:
        monkeypatch.setenv("SEQUOR_CONTEXT", str(cluster.context))
        yield cluster
