"""Compares systems at their best: a sweep finds each one's fastest load, and then they take turns."""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TypeVar

from machine import usage
from results import Round, log, median, spread
from systems.cluster import Cluster

Name = TypeVar("Name")
# The results that every comparison reports, with their column headers.
COLUMNS = {"load": "Clients", "per_second": "Per second", "spread": "Range", "p99_ms": "p99, ms", "cpu_us": "CPU, µs"}


@dataclass(frozen=True)
class Load:
    """What a sweep varies. Only PostgreSQL has a commit delay."""

    clients: int
    commit_delay_us: int = 0

    def __str__(self) -> str:
        return f"{self.clients}, with commit_delay" if self.commit_delay_us else str(self.clients)


@dataclass(frozen=True)
class Contender:
    """A variant of a system. `run` runs one round, given its load and its seconds."""

    run: Callable[[Load, int], Round]
    loads: list[Load]

    def best_load(self, seconds: int) -> Load:
        """Runs one round with each load, and returns the fastest."""
        if len(self.loads) == 1:
            return self.loads[0]
        self.run(self.loads[-1], seconds)  # The warm-up.
        return max(self.loads, key=lambda load: self.run(load, seconds)["per_second"])


def compare(contenders: Mapping[Name, Contender], rounds: int, seconds: int) -> dict[Name, Round]:
    """Returns each contender's best `load`, its medians with that load, and the `spread` of its rates."""
    best = {name: it.best_load(seconds) for name, it in contenders.items()}
    # The sweep's maximum is biased upward by noise, so it does not count. Nor does the first turn, a warm-up.
    turns = [{name: it.run(best[name], seconds) for name, it in contenders.items()} for _ in range(rounds + 1)][1:]
    return {name: {**_summary([turn[name] for turn in turns]), "load": best[name]} for name in contenders}


def with_cpu_time(cluster: Cluster, run_round: Callable[[], Round], counter: str) -> Round:
    """Runs a round under the CPU quotas. Adds the servers' CPU time, divided by the round's result `counter`."""
    cluster.restore_cpu_quotas()
    began = time.monotonic()
    before = {pid: usage(pid)["cpu_ms"] for pid in cluster.pids()}
    result = run_round()
    busiest_ms = max(usage(pid)["cpu_ms"] - used for pid, used in before.items())
    result["busiest_percent"] = busiest_ms / 10 / (time.monotonic() - began)
    cluster.lift_cpu_quotas()
    # Work that is left, such as that of a lagging replica, must count here, not slow the next system.
    result["cpu_us"] = (wait_until_idle(cluster) - sum(before.values())) * 1000 / result[counter]
    return result


def wait_until_idle(cluster: Cluster) -> int:
    """Waits up to two minutes until the servers use at most 10% of a CPU per three. Returns their CPU time in ms."""
    for _ in range(240):
        used = cluster.usage()["cpu_ms"]
        time.sleep(0.5)
        if cluster.usage()["cpu_ms"] <= used + 50 * len(cluster.hosts) / 3:
            return used
    log(f"warning: {cluster.name} is still busy, which slows the next round")
    return used


def _summary(rounds: list[Round]) -> Round:
    medians = {name: median(rounds, name) for name, value in rounds[0].items() if isinstance(value, int | float)}
    return {**medians, "spread": spread(rounds, "per_second")}
