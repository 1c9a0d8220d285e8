"""A program can tell a read-only cluster from a missing grant. KRITAD names the server, which is beside kritactl."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from kritaclient import AccessError, KritaClient, PermissionDenied
from kritaclient.testing import temporary_node


def test_only_a_read_only_cluster_sets_read_only(monkeypatch: pytest.MonkeyPatch) -> None:
    # The shared cluster must stay writable.
    for name in [name for name in os.environ if name.startswith("KRITA_")]:
        monkeypatch.delenv(name)
    with temporary_node() as node:
        for name, value in node.environment.items():
            monkeypatch.setenv(name, value)
        with KritaClient() as admin, KritaClient(token=admin.create_token(read=["a"])) as reader:
            with pytest.raises(AccessError, match="this token may not") as denied:
                reader.put("a", "1")
            assert not denied.value.read_only

            kritactl = Path(os.environ["KRITAD"]).with_name("kritactl")
            subprocess.run([kritactl, "standby", "demote", "--yes"], check=True, timeout=60)
            with pytest.raises(PermissionDenied) as denied:
                admin.put("a", "1")
            assert denied.value.read_only
