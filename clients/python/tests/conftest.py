"""Shared fixtures. The tests find their cluster through KRITA_HOST, KRITA_PORT, KRITA_CLUSTER_NAME, KRITA_TOKEN and
KRITA_TLS_CERT_PATH. `cargo test -p krita-tests --test database python::` starts a three-node cluster
with TLS, and runs these tests on the wheel.
"""

from __future__ import annotations

import itertools
import os
import socket
from collections.abc import Iterator

import pytest
from kritaclient import KritaClient


@pytest.fixture(scope="session", autouse=True)
def cluster() -> None:
    """Stops the run if no cluster is configured."""
    if "KRITA_PORT" not in os.environ:
        pytest.exit("KRITA_PORT is not set, so there is no cluster to test: see tests/conftest.py", returncode=4)


@pytest.fixture(scope="session")
def shared() -> Iterator[KritaClient]:
    """A client for all tests."""
    with KritaClient() as client:
        yield client


@pytest.fixture
def client(shared: KritaClient) -> KritaClient:
    """The shared client, for tests that do not close it."""
    return shared


_numbers = itertools.count()


@pytest.fixture
def prefix(request: pytest.FixtureRequest) -> str:
    """A key prefix that is unique to this test."""
    return f"py/{request.node.name}/{os.getpid()}-{next(_numbers)}/"


@pytest.fixture
def silent_port() -> Iterator[int]:
    """A port that accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0), backlog=64) as server:
        yield server.getsockname()[1]
