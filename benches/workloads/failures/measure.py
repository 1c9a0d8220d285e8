"""The parts of the benchmark. Each takes a healthy cluster, and yields table rows as (label, value)."""

import math
import statistics
import textwrap
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from hosts import Host
from machine import BenchmarkError, run, wait_until
from results import log
from systems.cluster import TIMEOUT_SECONDS
from systems.krita import Krita

from workloads.failures.faults import FAULTS, peer_of
from workloads.failures.loads import WORKLOADS, RaftCluster, Second, load, rest_puts

SHARDS = 6
# The seconds after a fault from which each result is measured.
THROUGHPUT_FROM = 10
FAILURES_FROM = 5
# Enough clients that one blocks on each shard of a killed node.
FAILOVER_CLIENTS = 12

Rows = Iterator[tuple[str, str]]


def heal(cluster: RaftCluster) -> None:
    """Restarts the nodes that have exited, and waits until each of Krita's leads its share of the shards."""
    cluster.start(*cluster.exited())
    if isinstance(cluster, Krita):
        cluster.wait_for_leaders(SHARDS // len(cluster.hosts))


def fault(cluster: RaftCluster, name: str, seconds: int, clients: int, baseline: dict[str, float]) -> Rows:
    """Holds a fault under load. The dead node stores its throughput in `baseline`, and other faults compare with it."""
    with ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor(1))
        loads = {workload: stack.enter_context(load(cluster, workload, clients)) for workload in WORKLOADS}
        victim = _leader(cluster)
        log(f"fault on {victim.name}" + (f" and {peer_of(cluster, victim).name}" if name.endswith("link") else ""))
        stack.enter_context(FAULTS[name](cluster, victim))
        start = time.monotonic()
        end = start + seconds
        time.sleep(FAILURES_FROM)
        # Contexts exit in reverse order, so the last puts end before the fault does.
        probes = [stack.enter_context(rest_puts(cluster, host, per_second=4)) for host in cluster.hosts]
        time.sleep(seconds / 2 - FAILURES_FROM)
        status = pool.submit(_status, cluster) if isinstance(cluster, Krita) else None
        time.sleep(max(0, end - time.monotonic()))
        if status:
            log(f"kritactl status after {seconds / 2:.0f} s:\n{textwrap.indent(status.result(), '  ')}")
        for host in cluster.exited():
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
        heal(cluster)
    _verify_balances(cluster)


def failover(cluster: RaftCluster, kills: int) -> Rows:
    """Repeatedly kills the leader, and measures the pause in writes."""
    pauses = []
    for _ in range(kills):
        heal(cluster)
        time.sleep(2)  # Let the restarted node catch up.
        victim = _leader(cluster)
        pauses.append(_native_pause(cluster, victim) if isinstance(cluster, Krita) else _rest_pause(cluster, victim))
        log(f"killed {victim.name}: {_duration(pauses[-1])}")
    label = f"pause in writes after `kill -9`: median, worst of {kills}"
    yield label, f"{_duration(statistics.median(pauses))}, {_duration(max(pauses))}"


def _native_pause(cluster: RaftCluster, victim: Host) -> float:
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


def _rest_pause(cluster: RaftCluster, victim: Host) -> float:
    """Returns the time until a new put succeeds. A closed loop would measure the timeout of a put that etcd dropped."""
    start = time.monotonic()
    cluster.kill(victim)
    with rest_puts(cluster, peer_of(cluster, victim), per_second=50) as probes:
        wait_until("writes to resume", lambda: any(probe.succeeded for probe in probes))
    return min(probe.end for probe in probes if probe.succeeded) - start


def _verify_balances(cluster: RaftCluster) -> None:
    """Requires an exact total. krita-bench is killed before its own audit."""

    def is_conserved() -> bool:
        balances = cluster.integers("balance/")
        if sum(balances) != 0 or not any(balances):
            raise BenchmarkError(f"{len(balances)} accounts have a total of {sum(balances)}")
        return True

    # A scan is not atomic, and the last transfers may still be committing.
    wait_until("the balances to sum to 0", is_conserved, seconds=30)
    log("the balances sum to 0")


def _leader(cluster: RaftCluster) -> Host:
    """Returns the leader of etcd, or of Krita's shard 0."""
    for host in filter(cluster.is_leader, cluster.hosts):
        return host
    raise BenchmarkError("cannot find the leader")


def _status(cluster: Krita) -> str:
    return run(*cluster.kritactl("status"), check=False).strip()


def _failures(seconds: list[Second]) -> str:
    failed = sum(second.failed for second in seconds)
    return f"{failed:,} of {failed + sum(second.succeeded for second in seconds):,}"


def _duration(seconds: float) -> str:
    return f"{seconds:.2f} s" if math.isfinite(seconds) else f"a put failed within its {TIMEOUT_SECONDS} s"
