"""How a client without arguments finds its cluster through the directory where `init` or the demo was run."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from kritaclient import AccessError, ConfigurationError, KritaClient, RequestError, UnavailableError

#: Prints the cluster that each of the two clients connected to, or the configuration error.
PROGRAM = """
import asyncio
from kritaclient import AsyncKritaClient, ConfigurationError, KritaClient

async def main() -> None:
    async with AsyncKritaClient() as client:
        print(await client.get('absent'), client)

try:
    with KritaClient() as client:
        print(client.get('absent'), client)
    asyncio.run(main())
except ConfigurationError as error:
    print(error)
"""


def write_profile(folder: Path, name: str, node_file: str) -> None:
    """Writes the files that `init` or the demo would create for the test cluster."""
    (folder / node_file).parent.mkdir(parents=True)
    node = f"{os.environ['KRITA_HOST']}:{os.environ['KRITA_PORT']}"
    (folder / node_file).write_text(f'cluster_name: "{name}"\npeers: [{{address: "{node}"}}]\n')
    (folder / "admin.token").write_text(os.environ["KRITA_TOKEN"] + "\n")
    shutil.copytree(os.environ["KRITA_TLS_CERT_PATH"], folder / "certs")


def run_in(folder: Path, **variables: str) -> list[str]:
    """Runs PROGRAM in a directory with only the given KRITA_* variables, and returns its output lines."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("KRITA_")}
    command = [sys.executable, "-c", PROGRAM]
    ended = subprocess.run(
        command, cwd=folder, env={**environment, **variables}, capture_output=True, text=True, timeout=30
    )
    assert ended.returncode == 0, ended.stderr
    return ended.stdout.splitlines()


def test_client_finds_connection_settings_in_the_current_directory(tmp_path: Path) -> None:
    name = os.environ["KRITA_CLUSTER_NAME"]
    node = f"{os.environ['KRITA_HOST']}:{os.environ['KRITA_PORT']}"
    found = [f"None <KritaClient {name} at {node}>", f"None <AsyncKritaClient {name} at {node}>"]
    write_profile(tmp_path / "init", name, "krita.yaml")
    write_profile(tmp_path / "demo" / ".krita-demo", name, "node1/krita.yaml")
    assert run_in(tmp_path / "init") == found
    assert run_in(tmp_path / "demo") == found
    # The files of `init` take precedence over those in the demo's subdirectory.
    both = tmp_path / "both"
    write_profile(both, name, "krita.yaml")
    write_profile(both / ".krita-demo", "another", "node1/krita.yaml")
    assert run_in(both) == found
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    assert run_in(elsewhere, KRITA_PROFILE="../demo") == found
    output = run_in(elsewhere)
    assert len(output) == 1 and f"no certificates found in {elsewhere}: run this in the directory" in output[0]
    output = run_in(elsewhere, KRITA_PROFILE="dmeo")
    assert len(output) == 1 and 'cannot find profile "dmeo"' in output[0]


def test_profile_can_be_selected_by_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_profile(tmp_path / "here", os.environ["KRITA_CLUSTER_NAME"], "krita.yaml")
    for name in [name for name in os.environ if name.startswith("KRITA_")]:
        monkeypatch.delenv(name)
    with KritaClient(profile=tmp_path / "here") as client:
        assert client.get("absent") is None


def test_each_connection_mistake_has_its_own_error() -> None:
    host, port = os.environ["KRITA_HOST"], int(os.environ["KRITA_PORT"])
    for node in (f"{host}:{port}", [f"{host}:{port}"]):
        KritaClient(nodes=node).close()
    KritaClient(host=f"{host}:{port}").close()
    with pytest.raises(ConfigurationError, match='not "another"'):
        KritaClient(cluster_name="another")
    with pytest.raises(AccessError, match=r"no token given .*admin\.token"):
        KritaClient(token="")
    with pytest.raises(TypeError, match="must not be None"):
        KritaClient(token=None)
    with pytest.raises(TypeError, match="must not be None"):
        KritaClient(token_file=None)
    with pytest.raises(ConfigurationError, match="must not be empty"):
        KritaClient(profile="")
    with pytest.raises(ConfigurationError, match="contains no certificate"):
        KritaClient(ca=__file__)
    with socket.socket() as unlistening:
        unlistening.bind(("127.0.0.1", 0))
        with pytest.raises(UnavailableError, match="check that a node is running"):
            KritaClient(host="127.0.0.1", port=unlistening.getsockname()[1])
    for wrong in ("https://localhost:8080", "local host"):
        with pytest.raises(RequestError, match="must be host:port"):
            KritaClient(host=wrong)
    for number in (0, 65536):
        with pytest.raises(RequestError, match="1 to 65535"):
            KritaClient(port=number)
    with pytest.raises(TypeError, match="port must be an integer"):
        KritaClient(port="8080")  # type: ignore[arg-type]
