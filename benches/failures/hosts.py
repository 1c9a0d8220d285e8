"""Three hosts on one machine: network namespaces on a bridge, each with an optional disk of its own.

The namespaces have no names and child processes die with their parent, so the kernel cleans up even after SIGKILL.
"""

import ctypes
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO

LIBC = ctypes.CDLL(None, use_errno=True)
CLONE_NEWNS = 0x20000
CLONE_NEWNET = 0x40000000
SUBNET = "10.0.0"


class BenchmarkError(Exception):
    """A measurement cannot be completed."""


@dataclass(frozen=True)
class Host:
    """A network namespace. `enter` is the prefix of a command that runs in it."""

    name: str
    address: str
    enter: tuple[str, ...]


def run(*command: object, cwd: Path | None = None, check: bool = True) -> str:
    """Runs a command and returns its output. Without `check`, its error messages follow the output."""
    words = [str(word) for word in command]
    done = subprocess.run(words, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120)
    if check and done.returncode != 0:
        raise BenchmarkError(f"cannot run {' '.join(words)}: {(done.stderr or done.stdout).strip()}")
    return done.stdout if check else done.stdout + done.stderr


@contextmanager
def spawn(
    *command: object, cwd: Path | None = None, output: IO[str] | int = subprocess.PIPE
) -> Iterator[subprocess.Popen[str]]:
    """Runs a process until the context exits."""
    words = ["setpriv", "--pdeathsig", "KILL", *map(str, command)]
    with subprocess.Popen(words, cwd=cwd, stdin=subprocess.DEVNULL, stdout=output, stderr=output, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_until(what: str, condition: Callable[[], object], seconds: float = 90) -> None:
    """Polls until the condition holds. An error counts as "not yet", and the last one is reported."""
    deadline, reason = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if condition():
                return
            reason = ""
        except BenchmarkError as error:
            reason = f": {error}"
        time.sleep(0.2)
    raise BenchmarkError(f"timed out waiting for {what}{reason}")


@contextmanager
def network() -> Iterator[list[Host]]:
    """Moves this process to private network and mount namespaces, and connects three hosts to it."""
    if LIBC.unshare(CLONE_NEWNET | CLONE_NEWNS) != 0:
        raise BenchmarkError(f"cannot create namespaces: {os.strerror(ctypes.get_errno())}; run as root")
    run("mount", "--make-rprivate", "/")
    run("ip", "link", "add", "switch", "up", "type", "bridge")
    run("ip", "address", "add", f"{SUBNET}.254/24", "dev", "switch")
    with ExitStack() as stack:
        yield [stack.enter_context(_host(number)) for number in (1, 2, 3)]


@contextmanager
def disk(directory: Path) -> Iterator[None]:
    """Mounts a new loop device, so that throttling it cannot stall the journal of another node's file system."""
    image = directory.with_suffix(".img")
    directory.mkdir()
    run("truncate", "--size", "16G", image)
    run("mkfs.ext4", "-q", "-E", "lazy_journal_init=1", image)
    run("mount", "-o", "loop,noinit_itable", image, directory)
    try:
        yield
    finally:
        # io_uring closes the files of a killed process asynchronously.
        run("umount", "--lazy", directory)


@contextmanager
def _host(number: int) -> Iterator[Host]:
    with spawn("unshare", "--net", "sleep", "infinity") as holder:
        namespace = Path(f"/proc/{holder.pid}/ns/net")
        wait_until("a network namespace", lambda: not namespace.samefile("/proc/self/ns/net"))
        host = Host(f"node{number}", f"{SUBNET}.{number}", ("nsenter", f"--net={namespace}"))
        run("ip", "link", "add", host.name, "type", "veth", "peer", "name", "eth0", "netns", holder.pid)
        run("ip", "link", "set", host.name, "master", "switch", "up")
        run(*host.enter, "ip", "address", "add", f"{host.address}/24", "dev", "eth0")
        for device in "lo", "eth0":
            run(*host.enter, "ip", "link", "set", device, "up")
        yield host
