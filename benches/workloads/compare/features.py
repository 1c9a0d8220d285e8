"""`--features`: runs the scenarios of krita-bench, on new clusters for each feature."""

import json
import statistics
from argparse import Namespace
from contextlib import ExitStack
from itertools import product

import generators
from results import Round, cell, log, print_table
from systems.cluster import Cluster

from workloads.compare.cases import PROTOCOLS, Case, run_case, start_targets

# The cases that run in every round on every target, with their arguments for krita-bench.
COMPARED = {
    "checkout": {"checkout": "checkout --seconds 3"},
    "expiry": {"puts": "put", "puts with a TTL": "put --ttl 3600", "lock": "lock-handover --seconds 2"},
    "watch": {
        "unwatched": "watch --watchers 0 --seconds 2",
        "watched": "watch --seconds 2",
        "1,000 puts/s": "watch --rate 1000 --seconds 3",
        "1,000 watchers": "watch --watchers 1000 --rate 1000 --seconds 2",
    },
    "queues": {
        "1 worker": "queue --workers 1 --seconds 2",
        "16 workers": "queue --workers 16 --seconds 2",
        "64 workers": "queue --workers 64 --seconds 2",
        "64 workers, batches of 10": "queue --workers 64 --batch 10 --seconds 2",
    },
    "sharding": {"puts": "put", "first ten keys": "scans"},
}
# The cases that run once after all rounds, on one target, because they are slow or change their cluster.
ONCE = [
    ("mass-expiry", "krita", "mass expiry", "mass-expiry"),
    ("idle-watches", "krita", "no watch", "watch --watchers 0 --writers 0 --seconds 10"),
    (
        "idle-watches",
        "krita",
        "10,000 idle watches",
        "watch --watchers 0 --writers 0 --idle-watchers 10000 --seconds 65",
    ),
    ("queries", "krita", "queries", "queries"),
    ("large-index", "krita", "ten million", "queries --documents 10000000 --lookups-only"),
    ("queues", "krita-auto", "one receive", "queue --receive-cost 1000000"),
    ("sharding", "krita-auto", "split", "split"),
]
FEATURES = sorted({*COMPARED, *(feature for feature, *_ in ONCE)})


def default_targets(features: list[str]) -> list[str]:
    if "checkout" in features:
        return ["krita"]
    if "queues" in features:
        return ["krita-auto", "nats"]
    return ["krita", "krita-auto" if "sharding" in features else "etcd"]


def run(options: Namespace) -> None:
    values: dict[tuple[str, str, str], list[float]] = {}
    for feature in options.features:
        turns = product(range(options.rounds), COMPARED.get(feature, {}).items(), options.targets)
        runs = [(target, case, words) for _, (case, words), target in turns]
        runs += [it[1:] for it in ONCE if it[0] == feature and it[1] in options.targets]
        with ExitStack() as stack:
            clusters = start_targets(options, stack)
            for target, case, words in runs:
                log(f"{target}: {case}")
                for name, value in _measure(options, clusters[target], target, words).items():
                    if value is not None:
                        values.setdefault((case, name, target), []).append(value)
    header = ["case", "result", "target", "median", "rounds"]
    rows = [(*key, statistics.median(rounds), rounds) for key, rounds in values.items()]
    if options.output == "json":
        print(json.dumps([dict(zip(header, row, strict=True)) for row in rows]))
    else:
        print_table(header, ([*row[:-1], " ".join(map(cell, row[-1]))] for row in rows))


def _measure(options: Namespace, cluster: Cluster, target: str, words: str) -> Round:
    command, _, arguments = words.partition(" ")
    if command != "put":
        return generators.scenario(cluster, f"{words} {PROTOCOLS.get(target, '')}")
    result = run_case(options, cluster, Case(target, "put"), f"--no-load {arguments}")
    return {name: result[name] for name in ("ops_per_second", "p99_us", "server_cpu_us_per_op")}
