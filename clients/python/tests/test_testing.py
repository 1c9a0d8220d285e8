"""The temporary node and its fixtures. KRITAD names the server program."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from kritaclient import KritaClient
from kritaclient.testing import TemporaryNode, temporary_node


def test_fixtures_give_an_empty_node(krita_node: TemporaryNode, krita_client: KritaClient) -> None:
    assert list(krita_client.list_keys()) == []
    with KritaClient() as from_environment:
        from_environment.put("k", "v")
    assert krita_client.get("k") == "v"
    assert krita_node.environment["KRITA_TOKEN"] not in repr(krita_node)


def test_missing_server_is_explained(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError, match="set KRITAD"), temporary_node(kritad=tmp_path / "kritad"):
        pass


def test_server_is_found_in_an_inactive_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "kritad").write_text("#!/bin/sh\necho from the wheel >&2\nexit 1\n")
    (tmp_path / "kritad").chmod(0o755)
    monkeypatch.delenv("KRITAD", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path / "missing"))
    monkeypatch.setattr("sysconfig.get_path", {"scripts": str(tmp_path)}.get)
    with pytest.raises(RuntimeError, match="from the wheel"), temporary_node():
        pass


def test_server_startup_error_includes_the_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    with pytest.raises(RuntimeError, match="cannot create a directory"), temporary_node():
        pass


def test_killed_process_leaves_nothing_behind(tmp_path: Path) -> None:
    program = """
import os, sys
from kritaclient.testing import temporary_node
with temporary_node() as node:
    assert 'pytest' not in sys.modules
    print(node.environment['KRITA_PROFILE'], flush=True)
    os.kill(os.getpid(), 9)
"""
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    killed = subprocess.run([sys.executable, "-c", program], env=environment, stdout=subprocess.PIPE, text=True)
    assert killed.returncode == -9 and killed.stdout.startswith(str(tmp_path))
    # kritad holds a lock on the directory until it has deleted it. Opening fails if that has already happened.
    subprocess.run(["sh", "-c", 'flock -w 30 0 <"$0"', killed.stdout.strip()], stderr=subprocess.DEVNULL)
    assert list(tmp_path.iterdir()) == []
