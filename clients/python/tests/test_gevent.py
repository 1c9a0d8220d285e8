"""Under gevent a call blocks only its own greenlet. Each scenario runs in its own process, which it may patch."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.parametrize(
    "patch", ["from gevent import monkey; monkey.patch_all()", ""], ids=["patched", "plain"]
)


def _run(patch: str, program: str, *arguments: str) -> None:
    text = f"{patch}\nimport sys, gevent, kritaclient\n{program}"
    ended = subprocess.run([sys.executable, "-c", text, *arguments], capture_output=True, text=True, timeout=120)
    assert (ended.returncode, ended.stderr) == (0, "")


def test_other_greenlets_run_during_a_call(patch: str, prefix: str) -> None:
    program = """
client = kritaclient.KritaClient()
key = sys.argv[1]
calls = [
    lambda: client.put(key, "v"),
    lambda: client.get(key),
    lambda: list(client.scan(key)),
    lambda: client.snapshot().close(),
    lambda: client.transact(lambda t: t.put(key, "w")),
]
def check(call):
    other = gevent.spawn(lambda: None)
    call()
    assert other.ready(), calls.index(call)
for call in calls:
    check(call)
    gevent.spawn(check, call).get()
"""
    _run(patch, program, prefix)


def test_timeout_interrupts_a_call(patch: str, silent_port: int) -> None:
    program = """
with gevent.Timeout(0.05, False):
    kritaclient.KritaClient(host="127.0.0.1", port=int(sys.argv[1]), timeout=60)
    sys.exit("connected")
"""
    _run(patch, program, str(silent_port))


def test_greenlets_share_a_client_and_receive_errors(patch: str, prefix: str) -> None:
    program = """
client = kritaclient.KritaClient(timeout=60)
def create():
    try:
        return bool(client.put(sys.argv[1], "v", if_version=0))
    except kritaclient.ConditionFailed:
        return False
assert sum(greenlet.get() for greenlet in [gevent.spawn(create) for _ in range(100)]) == 1
"""
    _run(patch, program, prefix)


def test_interrupted_scan_loses_no_items(patch: str, prefix: str) -> None:
    program = """
client = kritaclient.KritaClient(timeout=60)
keys = [f"{sys.argv[1]}{number:04}" for number in range(1000)]
client.put_many(dict.fromkeys(keys, "v"))
scan, found = client.scan(sys.argv[1]), []
def read():
    for item in scan:
        found.append(item.key)
for _ in range(20):
    reader = gevent.spawn(read)
    gevent.sleep(0.001)
    reader.kill()
gevent.joinall([gevent.spawn(read) for _ in range(3)], raise_error=True)
assert found == keys
"""
    _run(patch, program, prefix)


def test_client_works_in_an_exit_handler(patch: str, prefix: str) -> None:
    program = "client = kritaclient.KritaClient(); gevent.sleep(0)"
    _run(f"{patch}\nimport atexit; atexit.register(lambda: client.get(sys.argv[1]))", program, prefix)
