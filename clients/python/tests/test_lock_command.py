"""``kritaclient lock``: exit codes, signals, and that the command never outlives the lock."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from kritaclient import KritaClient

pytestmark = pytest.mark.skipif(os.name != "posix", reason="the command requires a Unix system")

#: Starts a child that ignores SIGTERM and keeps stdout open, so that stdout ends only when the whole group has.
STUBBORN = "(trap '' TERM; echo ready; exec sleep 600) & trap 'echo term' TERM; while :; do wait; done"


def lock(key: str, *words: str) -> list[str]:
    return [sys.executable, "-m", "kritaclient", "lock", key, *words]


@contextmanager
def running(key: str, script: str, *flags: str) -> Iterator[subprocess.Popen[bytes]]:
    command = lock(key, *flags, "--", "sh", "-c", script)
    with subprocess.Popen(command, bufsize=0, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None and process.stdout.readline() == b"ready\n"
            yield process
        finally:
            process.kill()


def version_of(client: KritaClient, key: str) -> int:
    value = client.get(key)
    assert value is not None
    return value.version


def test_lock_command_exits_with_the_exit_code_of_its_child(client: KritaClient, prefix: str) -> None:
    script = 'sleep 600 & echo "$KRITA_FENCING_NUMBER"; exit 7'
    ended = subprocess.run(lock(prefix, "--", "sh", "-c", script), capture_output=True, timeout=60)
    assert (ended.returncode, ended.stderr, client.get(prefix)) == (7, b"", None)
    with client.lock(prefix, ttl=600) as held:
        assert 0 < int(ended.stdout) < held.fencing_number
        assert subprocess.run(lock(prefix, "--wait", "0", "--", "true"), timeout=60).returncode == 75
    assert subprocess.run(lock(prefix, "--", "./no-such-command"), timeout=60).returncode == 127
    assert client.get(prefix) is None


def test_signal_is_forwarded(client: KritaClient, prefix: str) -> None:
    with running(prefix, "trap 'exit 9' TERM; echo ready; sleep 600 & wait") as process:
        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == 9
    assert client.get(prefix) is None


def test_deleting_the_lock_kills_the_process_group(client: KritaClient, prefix: str) -> None:
    with running(prefix, STUBBORN, "--ttl", "4s") as process:
        client.delete(prefix, if_version=version_of(client, prefix))
        output, message = process.communicate(timeout=30)
        assert (process.returncode, output) == (76, b"") and b"deleted or overwritten" in message


def test_lost_lock_is_reported_even_if_the_command_has_succeeded(prefix: str) -> None:
    script = '"$0" -m kritaclient delete "$1" --if-version "$KRITA_FENCING_NUMBER"'
    delete = ["sh", "-c", script, sys.executable, prefix]
    ended = subprocess.run(lock(prefix, "--ttl", "10m", "--", *delete), capture_output=True, timeout=60)
    assert ended.returncode == 76 and b"exited with 0, but may have run without the lock" in ended.stderr


def test_process_group_is_terminated_before_the_lock_expires(client: KritaClient, prefix: str) -> None:
    token = client.create_token(read=[prefix], write=[prefix])
    with running(prefix, STUBBORN, "--ttl", "3s", "--token", token) as process:
        client.revoke_token(token.name)
        with client.lock(prefix, ttl=600, timeout=60):
            # The output must already have ended.
            assert process.stdout is not None
            os.set_blocking(process.stdout.fileno(), False)
            assert (process.stdout.read(), process.stdout.read()) == (b"term\n", b"")
        assert process.wait(30) == 76


def test_command_that_creates_its_own_process_group_is_stopped(client: KritaClient, prefix: str) -> None:
    program = 'import os, signal; os.setsid(); print("ready", flush=True); signal.pause()'
    with running(prefix, f"exec '{sys.executable}' -c '{program}'", "--ttl", "4s") as process:
        client.delete(prefix, if_version=version_of(client, prefix))
        assert (process.communicate(timeout=30)[0], process.returncode) == (b"", 76)


def test_process_group_exits_when_the_client_is_killed(client: KritaClient, prefix: str) -> None:
    with running(prefix, STUBBORN, "--ttl", "2s") as process:
        process.kill()
        assert process.communicate(timeout=30) == (b"", b"")
    with client.lock(prefix, ttl=600, timeout=30):
        pass
