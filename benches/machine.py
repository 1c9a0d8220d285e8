"""Runs commands, limits the memory and CPU time of servers, and reads their resource usage from Linux."""

import os
import re
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from signal import SIGKILL, Signals
from typing import Any

# A node that has used its quota stops until the period ends, so the default of 100 ms would dominate its latency.
CPU_PERIOD_US = 10_000
# Linux accepts no smaller quota, so a small share has a longer period.
CPU_QUOTA_US_MIN = 1000


class BenchmarkError(Exception):
    """A measurement cannot be completed, or a result is wrong."""


def expect(what: str, actual: object, expected: object) -> None:
    """Verifies a result."""
    if actual != expected:
        raise BenchmarkError(f"{what} must be {expected}, but is {actual}")


def run(*command: object, cwd: Path | None = None, check: bool = True) -> str:
    """Runs a command and returns its output. Without `check`, its error messages follow the output."""
    words = [str(word) for word in command]
    done = subprocess.run(words, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if check and done.returncode != 0:
        raise BenchmarkError(f"cannot run {' '.join(words)}: {(done.stdout[-2000:] + done.stderr).strip()}")
    return done.stdout if check else done.stdout + done.stderr


@contextmanager
def spawn(*command: object, stop: Signals = SIGKILL, **options: Any) -> Iterator[subprocess.Popen[str]]:  # noqa: ANN401
    """Runs a process with Popen's options. It gets the signal `stop` when the context exits or this thread dies."""
    words = ["setpriv", f"--pdeathsig={stop.name}", *map(str, command)]
    with subprocess.Popen(words, text=True, **{"stdin": subprocess.DEVNULL, **options}) as process:
        try:
            yield process
        finally:
            process.send_signal(stop)


def wait_until(what: str, condition: Callable[[], object], seconds: float = 90) -> None:
    """Polls until the condition holds. An error counts as "not yet", and the last one is reported."""
    deadline, reason = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if condition():
                return
            reason = ""
        except (BenchmarkError, OSError) as error:
            reason = f": {error}"
        time.sleep(0.2)
    raise BenchmarkError(f"timed out waiting for {what}{reason}")


def cgroup_limits(membership: str, memory_bytes: int, cpu_percent: int) -> dict[Path, dict[str, object]]:
    """Returns the control files of the cgroups to create, by their parents. `membership` is /proc/self/cgroup."""
    lines = (line.split(":", 2) for line in membership.splitlines())
    own = {controller: path for _, controllers, path in lines for controller in controllers.split(",")}
    limits: dict[Path, dict[str, object]] = {}

    def add(controller: str, version_1: dict[str, object], version_2: dict[str, object]) -> None:
        if controller in own:
            limits[Path(f"/sys/fs/cgroup/{controller}{own[controller]}")] = version_1
        else:
            # In cgroup v2, a group with processes cannot limit its children, so the new group is a sibling.
            limits.setdefault(Path(f"/sys/fs/cgroup{Path(own.get('', '/')).parent}"), {}).update(version_2)

    if memory_bytes:
        add("memory", {"memory.limit_in_bytes": memory_bytes}, {"memory.max": memory_bytes})
    if cpu_percent:
        quota_us = _quota_us(cpu_percent)
        period_us = quota_us * 100 // cpu_percent
        version_1: dict[str, object] = {"cpu.cfs_period_us": period_us, "cpu.cfs_quota_us": quota_us}
        add("cpu", version_1, {"cpu.max": f"{quota_us} {period_us}"})
    return limits


@contextmanager
def cgroups(name: str, memory_bytes: int, cpu_percent: int = 0) -> Iterator[list[Path]]:
    """Creates the cgroups that limit memory, page cache included, and CPU time, in that order. 0 means no limit."""
    groups = []
    with ExitStack() as stack:
        for parent, controls in cgroup_limits(Path("/proc/self/cgroup").read_text(), memory_bytes, cpu_percent).items():
            groups.append(group := parent / f"krita-bench-{os.getpid()}-{name}")
            try:
                group.mkdir()
                stack.callback(_remove_cgroup, group)
                for control, value in controls.items():
                    with (group / control).open("r+") as file:
                        file.write(str(value))
            except OSError as error:
                advice = "run as root, or in a cgroup with delegated cpu and memory controllers"
                raise BenchmarkError(f"cannot create a cgroup: {error}; {advice}") from error
        yield groups


def set_cpu_quota(group: Path, cpu_percent: int) -> None:
    """Lifts a cgroup's CPU quota if `cpu_percent` is 0, or restores the quota that it was created with."""
    control, unlimited = ("cpu.max", "max") if (group / "cpu.max").exists() else ("cpu.cfs_quota_us", "-1")
    (group / control).write_text(str(_quota_us(cpu_percent)) if cpu_percent else unlimited)


def memory_bytes(group: Path) -> int:
    """Returns the memory that is charged to a cgroup."""
    current = group / "memory.current"
    return int((current if current.exists() else group / "memory.usage_in_bytes").read_text())


def usage(*pids: int) -> Counter[str]:
    """Returns `cpu_ms`, `read` and `written` of processes and their children. Linux adds reaped ones to the parent."""
    total: Counter[str] = Counter()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError):
            _, parent, *stat = (process / "stat").read_text().rpartition(")")[2].split()
            if int(process.name) in pids or int(parent) in pids:
                io = dict(line.split(": ") for line in (process / "io").read_text().splitlines())
                cpu_ms = sum(map(int, stat[9:13])) * 1000 // os.sysconf("SC_CLK_TCK")  # From utime to cstime.
                total.update(cpu_ms=cpu_ms, read=int(io["read_bytes"]), written=int(io["write_bytes"]))
    return total


def idle_seconds() -> list[float]:
    """Returns how long each CPU has been idle, which includes waiting for the disk."""
    ticks = re.findall(r"^cpu\d+ \d+ \d+ \d+ (\d+) (\d+)", Path("/proc/stat").read_text(), re.MULTILINE)
    return [(int(idle) + int(waiting)) / os.sysconf("SC_CLK_TCK") for idle, waiting in ticks]


def peak_memory_bytes(pid: int) -> int:
    """Returns the most memory that a child process has had resident, or 0 if it has exited."""
    found = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) * 1024 if found else 0


def disk_name(directory: Path) -> str | None:
    """Returns the disk that holds a directory, if any. Linux counts flushes only for whole disks, not partitions."""
    device = _block_device(directory)
    if (device / "partition").exists():
        device = device.parent
    return device.name if device.exists() else None


def device_written_bytes(directory: Path) -> int:
    """Returns what all processes have written to a directory's block device, or 0 if it has none.

    A process's own count overstates buffered writes: Linux charges a whole folio, up to 2 MiB, for one dirty block.
    """
    stat = _block_device(directory) / "stat"
    return 512 * int(stat.read_text().split()[6]) if stat.exists() else 0


def files(directory: Path) -> list[Path]:
    """Lists the files under a directory that a server may be changing."""
    return [Path(parent, name) for parent, _, names in os.walk(directory) for name in names]


def disk_bytes(paths: Iterable[Path]) -> int:
    """Returns the allocated size of files. Hard links count once."""
    blocks = {}
    for path in paths:
        with suppress(FileNotFoundError):
            stat = path.stat()
            blocks[stat.st_ino] = stat.st_blocks
    return 512 * sum(blocks.values())


def evict(paths: Iterable[Path]) -> None:
    """Removes the clean pages of files from the page cache."""
    for path in paths:
        with suppress(FileNotFoundError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _quota_us(cpu_percent: int) -> int:
    return max(CPU_QUOTA_US_MIN, CPU_PERIOD_US * cpu_percent // 100)


def _remove_cgroup(group: Path) -> None:
    # The children of a killed server exit after it.
    members = group / "cgroup.procs"
    wait_until(f"an empty {group}", lambda: not members.exists() or not members.read_text(), 60)
    group.rmdir()


def _block_device(directory: Path) -> Path:
    device = directory.stat().st_dev
    return Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve()
