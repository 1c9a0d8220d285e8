"""Several hosts on one machine: on loopback or in network namespaces on a bridge, each with an optional disk.

The namespaces have no names and child processes die with their parent, so the kernel cleans up even after SIGKILL.
"""

import ctypes
import itertools
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from machine import BenchmarkError, run, spawn, wait_until

LIBC = ctypes.CDLL(None, use_errno=True)
CLONE_NEWNS = 0x20000
CLONE_NEWNET = 0x40000000
SUBNET = "10.0.0"
NODES_MAX = 6

# The kernel removes a namespace's link late, so each host gets a new number.
_numbers = itertools.cycle(range(1, 254))


@dataclass(frozen=True)
class Host:
    """The place of one node. `enter` is the prefix of a command that runs in its namespace and its cgroups."""

    name: str
    address: str
    port: int
    data: Path
    enter: tuple[str, ...] = ()

    @property
    def endpoint(self) -> str:
        """The address and the port for clients."""
        return f"{self.address}:{self.port}"

    def extra_endpoint(self, number: int) -> str:
        """Returns the node's first or second extra endpoint, for its peers or for monitoring."""
        return f"{self.address}:{self.port + number * NODES_MAX}"

    def in_cgroup(self, group: Path) -> "Host":
        """Returns a host whose commands also run in a cgroup."""
        return replace(self, enter=("sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', str(group), *self.enter))


def isolate() -> None:
    """Moves this process to private network and mount namespaces, with a bridge for the hosts."""
    if LIBC.unshare(CLONE_NEWNET | CLONE_NEWNS) != 0:
        raise BenchmarkError(f"cannot create namespaces: {os.strerror(ctypes.get_errno())}; run as root")
    run("mount", "--make-rprivate", "/")
    run("ip", "link", "add", "switch", "up", "type", "bridge")
    run("ip", "address", "add", f"{SUBNET}.254/24", "dev", "switch")
    run("ip", "link", "set", "lo", "up")


@contextmanager
def disk(directory: Path) -> Iterator[None]:
    """Mounts a new loop device, so that throttling it cannot stall the journal of another node's file system."""
    image = directory.with_suffix(".img")
    run("truncate", "--size", "16G", image)
    run("mkfs.ext4", "-q", "-E", "lazy_journal_init=1", image)
    run("mount", "-o", "loop,noinit_itable", image, directory)
    try:
        yield
    finally:
        # io_uring closes the files of a killed process asynchronously.
        run("umount", "--lazy", directory)


@contextmanager
def empty_namespace(host: Host) -> Iterator[tuple[Host, int]]:
    """Moves a host to a new network namespace that has only loopback. Also yields the ID of a process in it."""
    with spawn("unshare", "--net", "sleep", "infinity") as holder:
        network = Path(f"/proc/{holder.pid}/ns/net")
        wait_until("a network namespace", lambda: not network.samefile("/proc/self/ns/net"))
        host = replace(host, enter=("nsenter", f"--net={network}", *host.enter))
        run(*host.enter, "ip", "link", "set", "lo", "up")
        yield host, holder.pid


@contextmanager
def namespace(host: Host) -> Iterator[Host]:
    """Moves a host to a new network namespace, whose device `eth0` is linked to the bridge."""
    number = next(_numbers)
    with empty_namespace(host) as (inside, pid):
        host = replace(inside, address=f"{SUBNET}.{number}")
        run("ip", "link", "add", f"link{number}", "type", "veth", "peer", "name", "eth0", "netns", pid)
        run("ip", "link", "set", f"link{number}", "master", "switch", "up")
        run(*host.enter, "ip", "address", "add", f"{host.address}/24", "dev", "eth0")
        run(*host.enter, "ip", "link", "set", "eth0", "up")
        yield host
