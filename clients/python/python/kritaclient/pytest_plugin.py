"""Fixtures that give tests a temporary node. pytest loads this module by its entry point; nothing else imports it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from ._client import KritaClient
from .testing import TemporaryNode, temporary_node


@pytest.fixture
def krita_node(monkeypatch: pytest.MonkeyPatch) -> Iterator[TemporaryNode]:
    """An empty node for one test. The KRITA_* variables are set, so ``KritaClient()`` and subprocesses reach it."""
    with temporary_node() as node:
        for name, value in node.environment.items():
            monkeypatch.setenv(name, value)
        yield node


@pytest.fixture
def krita_client(krita_node: TemporaryNode) -> Iterator[KritaClient]:
    """A client of ``krita_node``, with the admin token."""
    with krita_node.client() as client:
        yield client
