"""The faults. Each is a context manager that impairs one node, and leaves it healthy or dead on exit."""

import ctypes
import os
import re
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path

from hosts import LIBC, Host
from machine import BenchmarkError, run
from systems.cluster import Cluster

LOSS_PERCENT = 20
STOPPED_SECONDS = 0.3
RUNNING_SECONDS = 0.02
DISK_WRITES_PER_SECOND = 10

PTRACE_SEIZE = 0x4206
PTRACE_INTERRUPT = 0x4207
WAIT_ALL = 0x40000000


def peer_of(cluster: Cluster, host: Host) -> Host:
    """Returns another node."""
    return cluster.hosts[cluster.hosts.index(host) - 1]


@contextmanager
def dead_node(cluster: Cluster, victim: Host) -> Iterator[None]:
    """Kills the process."""
    cluster.kill(victim)
    yield


@contextmanager
def drop_packets(match: str, cluster: Cluster, victim: Host) -> Iterator[None]:
    """Drops the packets between the victim and one peer that match an nftables expression."""
    peer = peer_of(cluster, victim)
    with ExitStack() as stack:
        # Drop at the receiver: the sender's TCP would notice a local drop.
        for receiver, sender in (victim, peer), (peer, victim):
            chain = f"type filter hook input priority 0; ip saddr {sender.address} {match} drop;"
            run(*receiver.enter, "nft", f"table inet fault {{ chain input {{ {chain} }}; }}")
            stack.callback(run, *receiver.enter, "nft", "delete table inet fault")
        yield


@contextmanager
def slow_node(cluster: Cluster, victim: Host) -> Iterator[None]:
    """Pauses the process most of the time, but never for an election timeout."""
    process, healed = cluster.processes[victim], threading.Event()

    def throttle() -> None:
        while not healed.is_set():
            process.send_signal(signal.SIGSTOP)
            healed.wait(STOPPED_SECONDS)
            process.send_signal(signal.SIGCONT)
            time.sleep(RUNNING_SECONDS)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(throttle)
        try:
            yield
        finally:
            healed.set()


@contextmanager
def hung_core(cluster: Cluster, victim: Host) -> Iterator[None]:
    """Stops the thread of Krita's last core with ptrace."""
    tasks = Path(f"/proc/{cluster.processes[victim].pid}/task")
    name = f"krita-{cluster.options.cores - 1}\n"
    # The threads that a core starts inherit its name, and are listed after it.
    core = next(int(task.name) for task in tasks.iterdir() if (task / "comm").read_text() == name)
    for request in PTRACE_SEIZE, PTRACE_INTERRUPT:
        if LIBC.ptrace(request, core, None, None) != 0:
            raise BenchmarkError(f"cannot stop a thread with ptrace: {os.strerror(ctypes.get_errno())}")

    def reap() -> None:
        # The node cannot finish exiting until the tracer has reaped this thread.
        while os.WIFSTOPPED(os.waitpid(core, WAIT_ALL)[1]):
            pass

    threading.Thread(target=reap, daemon=True).start()
    try:
        yield
    finally:
        cluster.kill(victim)


@contextmanager
def slow_disk(cluster: Cluster, victim: Host) -> Iterator[None]:
    """Limits the write requests to the victim's loop device, with a cgroup of version 1 or 2."""
    number = victim.data.stat().st_dev
    device = f"{os.major(number)}:{os.minor(number)}"
    if blkio := re.search(r":blkio:(.*)", Path("/proc/self/cgroup").read_text()):
        parent, control, unit = f"/sys/fs/cgroup/blkio{blkio[1]}", "blkio.throttle.write_iops_device", ""
    else:
        parent, control, unit = "/sys/fs/cgroup", "io.max", "wiops="
    group = Path(parent) / f"krita-failures-{os.getpid()}"
    with ExitStack() as stack:
        group.mkdir()
        stack.callback(group.rmdir)
        stack.callback(cluster.kill, victim)
        (group / control).write_text(f"{device} {unit}{DISK_WRITES_PER_SECOND}")
        stack.callback((group / control).write_text, f"{device} {unit}{0 if blkio else 'max'}")
        (group / "cgroup.procs").write_text(str(cluster.processes[victim].pid))
        yield


# The baseline comes first, because the results of the others refer to it.
FAULTS: dict[str, Callable[[Cluster, Host], AbstractContextManager[None]]] = {
    "dead-node": dead_node,
    "no-fault": lambda _cluster, _victim: nullcontext(),
    "broken-link": partial(drop_packets, ""),
    "lossy-link": partial(drop_packets, f"numgen random mod 100 < {LOSS_PERCENT}"),
    "slow-node": slow_node,
    "hung-core": hung_core,
    "slow-disk": slow_disk,
}
