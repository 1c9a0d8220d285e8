"""A throw-away Krita node for tests. It requires the ``kritad`` program, which the wheel ``kritad`` has.

    with temporary_node() as node, node.client() as client:
        client.put('key', 'value')

With pytest, the fixtures of :mod:`kritaclient.pytest_plugin` are available without an import.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sysconfig
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import EllipsisType
from typing import Any

from ._asyncio import AsyncKritaClient
from ._client import KritaClient

__all__ = ["TemporaryNode", "temporary_node"]

_VARIABLES = ("KRITA_HOST", "KRITA_PORT", "KRITA_CLUSTER_NAME", "KRITA_TOKEN", "KRITA_TLS_CERT_PATH", "KRITA_PROFILE")

#: The command that kritad runs. It prints the variables, and exits when its standard input closes. That also happens if
#: this process is killed.
_SCRIPT = f"printenv {' '.join(_VARIABLES)}; exec cat >/dev/null"


@dataclass(frozen=True)
class TemporaryNode:
    """How to reach a node that :func:`temporary_node` has started."""

    #: The ``KRITA_*`` variables that connect clients and commands to the node.
    environment: Mapping[str, str] = field(repr=False)

    @property
    def address(self) -> str:
        """The node's ``host:port``."""
        return f"{self.environment['KRITA_HOST']}:{self.environment['KRITA_PORT']}"

    def client(
        self, *, token: str | EllipsisType = ..., timeout: float | None = None, strict: bool = True
    ) -> KritaClient:
        """Returns a new client, by default with the admin token."""
        return KritaClient(**self._settings(token, timeout), strict=strict)

    def async_client(
        self, *, token: str | EllipsisType = ..., timeout: float | None = None, strict: bool = True
    ) -> AsyncKritaClient:
        """Returns a new asyncio client, by default with the admin token."""
        return AsyncKritaClient(**self._settings(token, timeout), strict=strict)

    def _settings(self, token: str | EllipsisType, timeout: float | None) -> dict[str, Any]:
        return {
            "nodes": self.address,
            "cluster_name": self.environment["KRITA_CLUSTER_NAME"],
            "token": self.environment["KRITA_TOKEN"] if token is ... else token,
            "ca": self.environment["KRITA_TLS_CERT_PATH"],
            "profile": self.environment["KRITA_PROFILE"],
            "timeout": timeout,
        }


@contextmanager
def temporary_node(*, kritad: str | os.PathLike[str] | None = None) -> Iterator[TemporaryNode]:
    """Runs an empty single-node cluster on a free port for the duration of a ``with`` block, then deletes it.

    The node also stops, and its data is deleted, if this process is killed.

    :param kritad: the server program. Default: the ``KRITAD`` environment variable, or ``kritad`` on the ``PATH``.
    :raises FileNotFoundError: the program was not found.
    :raises RuntimeError: the node did not start.
    """
    command = [_find_kritad(kritad), "demo", "--temporary", "--port", "0", "--", "sh", "-c", _SCRIPT]
    # In its own session, kritad survives a signal to this process group and can clean up.
    with (
        tempfile.TemporaryFile("w+") as errors,
        subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True, start_new_session=True
        ) as process,
    ):
        try:
            assert process.stdout is not None
            lines = {name: process.stdout.readline() for name in _VARIABLES}
            if not all(lines.values()):
                process.wait()
                errors.seek(0)
                raise RuntimeError(f"cannot start a temporary node with {command[0]}: {errors.read().strip()}")
            yield TemporaryNode({name: line.removesuffix("\n") for name, line in lines.items()})
        finally:
            # Closing the pipe is not enough: a forked child may hold it open.
            process.terminate()


def _find_kritad(kritad: str | os.PathLike[str] | None) -> str:
    name = os.fspath(kritad or os.environ.get("KRITAD") or "kritad")
    # pip installs the server's wheel into the environment, which is on the PATH only while it is activated.
    found = shutil.which(name) or shutil.which(name, path=sysconfig.get_path("scripts"))
    if found is None:
        raise FileNotFoundError(
            f"cannot start a temporary node: {name} was not found. The Python package does not include the server: "
            "install the wheel kritad from a release of Krita, or add kritad to the PATH or set KRITAD to its path"
        )
    return found
