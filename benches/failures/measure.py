"""The parts of the benchmark. Each takes a healthy cluster, and yields table rows as (label, value)."""

import math
import os
import statistics
import sys
import textwrap
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from clusters import TIMEOUT_SECONDS, Cluster, Krita
from faults import FAULTS
from hosts import BenchmarkError, Host, wait_until
from loads import WORKLOADS, Second, load, rest_puts

# The seconds after a fault from which each result is measured.
THROUGHPUT_FROM = 10
FAILURES_FROM = 5
OVERLOAD_PIPELINE = 64
# Enough clients that one blocks on each shard of a killed node.
FAILOVER_CLIENTS = 12

Rows = Iterator[tuple[str, str]]


def log(message: str) -> None:
    """Prints progress to stderr, which leaves stdout to the table."""
    print(textwrap.indent(message, "  "), file=sys.stderr, flush=True)


def healthy(cluster: Cluster, seconds: int, clients: int) -> Rows:
    """Measures idle CPU, and then each workload alone, for a third of the time each."""
    time.sleep(3)  # Exclude the work that follows a start.
    start, before = time.monotonic(), _cpu_seconds(cluster)
    time.sleep(seconds / 3)
    share = (_cpu_seconds(cluster) - before) / (time.monotonic() - start) / len(cluster.hosts)
    yield "idle CPU per node", f"{share:.1%}"
    for workload in WORKLOADS:
        with load(cluster, workload, clients) as progress:
            start = time.monotonic()
            time.sleep(seconds / 3)
        yield f"{workload} per second", f"{progress.rate(start, time.monotonic()):,.0f}"
    _verify_balances(cluster)


def fault(cluster: Cluster, name: str, seconds: int, clients: int, baseline: dict[str, float]) -> Rows:
    """Holds a fault under load. The dead node stores its throughput in `baseline`, and other faults compare with it."""
    with ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor(1))
        loads = {workload: stack.enter_context(load(cluster, workload, clients)) for workload in WORKLOADS}
        victim = cluster.leader()
        log(f"fault on {victim.name}" + (f" and {cluster.peer_of(victim).name}" if name.endswith("link") else ""))
        stack.enter_context(FAULTS[name](cluster, victim))
        start = time.monotonic()
        end = start + seconds
        time.sleep(FAILURES_FROM)
        # Contexts exit in reverse order, so the last puts end before the fault does.
        probes = [stack.enter_context(rest_puts(cluster, host, per_second=4)) for host in cluster.hosts]
        time.sleep(seconds / 2 - FAILURES_FROM)
        status = pool.submit(cluster.status) if isinstance(cluster, Krita) else None
        time.sleep(max(0, end - time.monotonic()))
        if status:
            log(f"kritactl status after {seconds / 2:.0f} s:\n{textwrap.indent(status.result(), '  ')}")
        for host in _exited(cluster):
            log(f"{host.name} has exited with status {cluster.processes[host].returncode}")

    for workload, progress in loads.items():
        log(f"{workload} in each second: {' '.join(str(it.succeeded) for it in progress.between(start - 1, end))}")
        rate = progress.rate(start + THROUGHPUT_FROM, end)
        if name == "dead-node":
            baseline[workload] = rate
        ratio = f"{rate / baseline[workload]:.2f}" if baseline.get(workload) else "no baseline"
        yield f"{workload} per second (ratio to a dead node)", f"{rate:,.0f} ({ratio})"
    late = [second for progress in loads.values() for second in progress.between(start + FAILURES_FROM, end)]
    yield "failed puts and transfers", _failures(late)
    outcomes = [[probe.succeeded for probe in node if probe.start < end] for node in probes]
    yield "failed REST puts, by node", ", ".join(f"{node.count(False)} of {len(node)}" for node in outcomes)
    # Krita's client finds the live nodes, but etcd's accounts are read through a fixed one.
    if not isinstance(cluster, Krita):
        cluster.start(*_exited(cluster))
    _verify_balances(cluster)


def failover(cluster: Cluster, kills: int) -> Rows:
    """Repeatedly kills the leader, and measures the pause in writes."""
    pauses = []
    for _ in range(kills):
        cluster.start(*_exited(cluster))
        time.sleep(2)  # Let the restarted node catch up.
        victim = cluster.leader()
        pauses.append(_native_pause(cluster, victim) if isinstance(cluster, Krita) else _rest_pause(cluster, victim))
        log(f"killed {victim.name}: {_duration(pauses[-1])}")
    label = f"pause in writes after `kill -9`: median, worst of {kills}"
    yield label, f"{_duration(statistics.median(pauses))}, {_duration(max(pauses))}"


def overload(cluster: Cluster, seconds: int, clients: int) -> Rows:
    """Saturates a healthy cluster, and counts elections and evictions."""
    if isinstance(cluster, Krita):
        cluster.stop_balancing()
    before = cluster.terms()
    with ExitStack() as stack:
        # Transfers start first, because krita-bench begins by reading all accounts.
        loads = [stack.enter_context(load(cluster, name, clients, OVERLOAD_PIPELINE)) for name in ("transfers", "puts")]
        start = time.monotonic()
        end = start + seconds
        if isinstance(cluster, Krita):
            evictions = _evictions(cluster, end)
        else:
            evictions = "-"
            time.sleep(seconds)
    yield f"evictions in {seconds} s", evictions
    wait_until("all nodes to respond", cluster.terms)
    yield f"elections in {seconds} s", str(cluster.terms() - before)
    yield "puts and transfers per second", f"{sum(progress.rate(start, end) for progress in loads):,.0f}"
    yield "failed puts and transfers", _failures([it for progress in loads for it in progress.between(start, end)])
    _verify_balances(cluster)


def _native_pause(cluster: Cluster, victim: Host) -> float:
    """Returns the longest latency of a put, or infinity if one failed despite its retries."""
    with load(cluster, "puts", FAILOVER_CLIENTS) as progress:
        first = len(progress.seconds)
        cluster.kill(victim)

        def has_resumed() -> bool:
            # All clients soon block on a shard without a leader, so two seconds with puts show that none is left.
            seconds = progress.seconds[first + 1 :]
            return len(seconds) >= 3 and all(second.succeeded for second in seconds[-2:])

        wait_until("writes to resume", has_resumed)
    return max(math.inf if second.failed else second.latency_max for second in progress.seconds[first:])


def _rest_pause(cluster: Cluster, victim: Host) -> float:
    """Returns the time until a new put succeeds. A closed loop would measure the timeout of a put that etcd dropped."""
    start = time.monotonic()
    cluster.kill(victim)
    with rest_puts(cluster, cluster.peer_of(victim), per_second=50) as probes:
        wait_until("writes to resume", lambda: any(probe.succeeded for probe in probes))
    return min(probe.end for probe in probes if probe.succeeded) - start


def _evictions(cluster: Krita, end: float) -> str:
    states: dict[Host, bool | None] = {}
    evictions = missed = 0
    while time.monotonic() < end:
        for host in cluster.hosts:
            try:
                is_evicted = cluster.is_evicted(host)
            except BenchmarkError:
                missed += 1
                continue
            if is_evicted and not states.get(host):
                evictions += 1
                log(f"{host.name} was evicted:\n{cluster.status()}")
            states[host] = is_evicted
        time.sleep(1)
    count = "not reported" if all(state is None for state in states.values()) else str(evictions)
    return f"{count} ({missed} polls failed)" if missed else count


def _verify_balances(cluster: Cluster) -> None:
    """Requires an exact total; krita-bench's own check tolerates an error for each unknown outcome."""

    def is_conserved() -> bool:
        balances = cluster.balances()
        if sum(balances) != 0 or not any(balances):
            raise BenchmarkError(f"{len(balances)} accounts have a total of {sum(balances)}")
        return True

    # A scan is not atomic, and the last transfers may still be committing.
    wait_until("the balances to sum to 0", is_conserved, seconds=30)
    log("the balances sum to 0")


def _exited(cluster: Cluster) -> list[Host]:
    return [host for host, process in cluster.processes.items() if process.poll() is not None]


def _cpu_seconds(cluster: Cluster) -> float:
    ticks = 0
    for process in cluster.processes.values():
        user, system = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        ticks += int(user) + int(system)
    return ticks / os.sysconf("SC_CLK_TCK")


def _failures(seconds: list[Second]) -> str:
    failed = sum(second.failed for second in seconds)
    return f"{failed:,} of {failed + sum(second.succeeded for second in seconds):,}"


def _duration(seconds: float) -> str:
    return f"{seconds:.2f} s" if math.isfinite(seconds) else f"a put failed within its {TIMEOUT_SECONDS} s"
