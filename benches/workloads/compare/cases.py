"""Starts the targets of a comparison, which all run at the same time, and measures a list of cases in rounds."""

import json
import math
import time
from argparse import Namespace
from collections.abc import Iterable
from contextlib import ExitStack
from typing import NamedTuple

import generators
from machine import run
from options import peers_program
from results import Round, log, median
from systems import SYSTEMS, TUNING
from systems.cluster import Cluster, Setup, launch
from systems.krita import SMALL_CACHES

# The targets that share the cluster of `krita`, with their options for krita-bench.
PROTOCOLS = {
    "krita-grpc": "--target krita-grpc",
    "krita-grpc-hints": "--target krita-grpc --follow-hints",
    "krita-rest": "--target krita-rest",
    "krita-rest-hints": "--target krita-rest --follow-hints",
}
# `krita-auto` is a second cluster, which ignores --shards.
TARGETS = [*SYSTEMS, *PROTOCOLS, "krita-auto"]
# The target of krita-peers, and its workloads.
PEER = "postgresql"
PEER_WORKLOADS = ["transfer", "pay", "pay-merchant", "pay-merchant-fee"]
# The number of accounts in a case with a method.
ACCOUNTS = 10_000
# The results of each run, with their column headers.
METRICS = {
    "ops_per_second": "ops/s",
    "p50_us": "p50 us",
    "p99_us": "p99 us",
    "p999_us": "p99.9 us",
    "server_cpu_us_per_op": "CPU us/op",
    "flushes_per_second": "flushes/s",
    "disk_bytes_per_user_byte": "disk/user B",
    "server_memory_bytes": "memory B",
}


class Case(NamedTuple):
    """One run of a workload. `method` is how a payment changes balances."""

    target: str
    operation: str
    clients: int = 64
    method: str | None = None
    shared_connections: int | None = None
    idempotency_scope: str | None = None


Results = dict[Case, list[Round]]


def start_targets(options: Namespace, stack: ExitStack) -> dict[str, Cluster]:
    """Returns the cluster of each selected target. They run until `stack` closes."""
    names = {target: "krita" if target in PROTOCOLS else target for target in options.targets}
    clusters = {}
    for name in dict.fromkeys(names.values()):
        if name.startswith("krita"):
            shards = None if name == "krita-auto" else options.shards
            setup = Setup(tls=options.tls, settings={**SMALL_CACHES, "shards": shards})
        else:
            setup = Setup(nodes=1 if name == "redis" else 3, settings=TUNING.get(name, {}))
        clusters[name] = stack.enter_context(launch(SYSTEMS[name.removesuffix("-auto")], options, setup))
    return {target: clusters[name] for target, name in names.items()}


def run_case(options: Namespace, cluster: Cluster, case: Case, extra: str) -> Round:
    """Runs a case once. Fails if a read is wrong, or if the balances do not match the acknowledged payments."""
    words = f"{case.operation} --clients {case.clients} --warm-up 1 --seconds {options.seconds}"
    words += f" --method {case.method} --keys {ACCOUNTS}" if case.method else f" --keys {options.keys}"
    if case.target == PEER:
        return dict(json.loads(run(peers_program(options), *cluster.connection(), "payments", *words.split())))
    words += f" {PROTOCOLS.get(case.target, '')} --value-size {options.value_size} --pipeline {options.pipeline or 1}"
    if connections := case.shared_connections or options.connections:
        words += f" --connections {connections}"
    if case.idempotency_scope:
        words += f" --idempotency-keys --idempotency-scope {case.idempotency_scope}"
    return generators.workload(cluster, f"{words} {extra}")


def measure(options: Namespace, cases: Iterable[Case], seconds_max: float = math.inf) -> Results:
    """Runs the cases of the selected targets in rounds. Omits the rounds that would end after `seconds_max`."""
    results: Results = {case: [] for case in cases if case.target in options.targets}
    loaded = set()
    with ExitStack() as stack:
        clusters = start_targets(options, stack)
        start = time.monotonic()
        for number in range(1, options.rounds + 1):
            for case, rounds in results.items():
                log(f"round {number}: {case.target} {case.operation}, {case.clients} clients")
                # The first case that needs a cluster's keys or accounts loads them.
                data = (clusters[case.target], _data_set(case.operation))
                rounds.append(run_case(options, clusters[case.target], case, "--no-load" if data in loaded else ""))
                loaded.add(data)
            if (time.monotonic() - start) / number * (number + 1) > seconds_max:
                break
    return results


def summary(case: Case, rounds: list[Round]) -> Round:
    """Returns a case with its medians, and the number of operations that failed."""
    return {
        **case._asdict(),
        **{name: median(rounds, name) for name in METRICS},
        "idempotency_keys": case.idempotency_scope is not None,
        "errors": sum(sum(result.get("errors", {}).values()) for result in rounds),
        "rounds": len(rounds),
    }


def _data_set(operation: str) -> str:
    if operation in ("add", "put-one-key", "order", "query", "jobs"):
        return operation
    return "accounts" if operation.startswith("pay") else "keys"
