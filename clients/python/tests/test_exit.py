"""Asyncio calls made while the interpreter exits succeed, and print no traceback."""

from __future__ import annotations

import subprocess
import sys


def _run(program: str) -> tuple[int, str, str]:
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120)
    return ended.returncode, ended.stdout, ended.stderr


def test_loop_in_a_daemon_thread_keeps_working_during_exit(prefix: str) -> None:
    # Registered before the import, the handler runs after the package's own exit handlers.
    program = f"""
import asyncio, atexit, threading
atexit.register(lambda: print(asyncio.run_coroutine_threadsafe(client.get({prefix!r}), loop).result()))
from kritaclient import AsyncKritaClient

client, loop = AsyncKritaClient(), asyncio.new_event_loop()
threading.Thread(target=loop.run_forever, daemon=True).start()
asyncio.run_coroutine_threadsafe(client.put({prefix!r}, "v"), loop).result()
"""
    assert _run(program) == (0, "v\n", "")


def test_exit_handler_can_run_its_own_loop(prefix: str) -> None:
    program = f"""
import asyncio, atexit
atexit.register(lambda: print(asyncio.run(client.get({prefix!r}))))
from kritaclient import AsyncKritaClient

client = AsyncKritaClient()
asyncio.run(client.put({prefix!r}, "v"))
"""
    assert _run(program) == (0, "v\n", "")
