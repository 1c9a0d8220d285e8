"""Compare Krita with etcd, NATS, Redis and PostgreSQL under the workloads of krita-bench.

The databases take turns in each round, so that a drift in the machine's speed does not look like a difference between
them. Each result is the median of the rounds.
"""

import json
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator
from itertools import product

from machine import BenchmarkError
from options import at_least, counts, some_of
from results import print_table

from workloads.compare import features, reports
from workloads.compare.cases import METRICS, PEER, PEER_WORKLOADS, TARGETS, Case, measure, summary

DEFAULTS = {"rounds": 3, "seconds": 5, "clients": [1, 64, 256], "operations": ["put", "get"], "keys": 100_000}
# The options that each mode sets itself.
CONFLICTS = {
    "report": ["clients", "operations", "pipeline", "connections", "also_shared"],
    "hot_keys": ["clients", "operations", "seconds", "keys", "also_shared", "rounds"],
    "features": ["clients", "operations", "seconds", "keys", "also_shared", "auto_shard"],
    "also_shared": ["connections"],
    "auto_shard": ["shards"],
}


def add_options(parser: ArgumentParser) -> None:
    add = parser.add_mutually_exclusive_group().add_argument
    add("--report", action="store_true", help="Measure the main tables of the performance page, in five rounds of 1 s")
    add("--hot-keys", action="store_true", help="Measure contended payments for up to five minutes")
    add("--features", type=some_of(features.FEATURES), action="extend", help=f"Measure {', '.join(features.FEATURES)}")
    add = parser.add_argument
    add("--targets", type=some_of(TARGETS), action="extend", help=f"Compare some of {', '.join(TARGETS)}")
    add("--operations", type=lambda it: it.split(","), action="extend", help="Run these workloads instead of put,get")
    add("--clients", type=counts, action="extend", help="Run these numbers of clients instead of 1,64,256")
    add("--rounds", type=at_least(1), help="Run each case this many times instead of 3")
    add("--seconds", type=at_least(1), help="Measure each run for this long instead of 5 s")
    add("--keys", type=at_least(2), help="Use this many keys instead of 100,000")
    add("--value-size", type=at_least(16), default=100, help="Write values of this many bytes")
    add("--pipeline", type=at_least(1), help="Keep this many operations in flight per client")
    add("--connections", type=at_least(1), help="Share this many connections among the clients")
    add("--also-shared", type=at_least(1), help="Repeat each run that has more clients over this many connections")
    add("--shards", type=at_least(1), help="Give Krita this many shards; beside krita-auto, it otherwise gets 64")
    add("--auto-shard", action="store_true", help="Let Krita shard automatically, even beside krita-auto")
    add("--tls", action="store_true", help="Run Krita with TLS, unlike the other databases")
    add("-o", "--output", choices=["table", "json"], default="table", help="Choose the output format")


def complete(options: Namespace) -> None:
    """Checks the options, and fills in the defaults of their mode."""
    for mode, names in CONFLICTS.items():
        for name in names:
            if getattr(options, mode) and getattr(options, name):
                raise BenchmarkError(f"cannot use --{name} with --{mode}".replace("_", "-"))
    defaults = {**DEFAULTS, "targets": ["krita", "etcd", "redis"]}
    if options.report:
        defaults.update(
            rounds=5, seconds=1, targets=[it for it in TARGETS if it not in ("krita-auto", "nats", "redis")]
        )
    elif options.hot_keys:
        defaults.update(seconds=2, targets=["krita", "krita-grpc", "krita-rest", "etcd"])
    elif options.features:
        defaults.update(seconds=2, targets=features.default_targets(options.features))
    vars(options).update({name: value for name, value in defaults.items() if getattr(options, name) is None})
    if "krita-auto" in options.targets and not options.auto_shard:
        options.shards = options.shards or 64
    if PEER in options.targets:
        if not options.report and not set(options.operations) <= set(PEER_WORKLOADS):
            raise BenchmarkError(
                f"the target {PEER} requires --report, or --operations from {','.join(PEER_WORKLOADS)}"
            )
        if options.pipeline not in (None, 1) or options.connections:
            raise BenchmarkError(f"cannot use --pipeline or --connections with the target {PEER}")


def selected_cases(options: Namespace) -> Iterator[Case]:
    """Yields a case for each combination of the options."""
    for operation, clients in product(options.operations, options.clients):
        for target in options.targets:
            yield Case(target, operation, clients, shared_connections=options.connections)
        for target in options.targets:
            # REST and PostgreSQL need a connection for each request in flight.
            if options.also_shared and options.also_shared < clients and not target.startswith(("krita-rest", PEER)):
                yield Case(target, operation, clients, shared_connections=options.also_shared)


def run(options: Namespace) -> None:
    complete(options)
    if options.features:
        features.run(options)
        return
    if options.report:
        results = measure(options, reports.report_cases())
    elif options.hot_keys:
        results = measure(options, reports.hot_key_cases(), seconds_max=270)
    else:
        results = measure(options, selected_cases(options))
    rows = [{**summary(case, rounds), "value_size": options.value_size} for case, rounds in results.items()]
    has_ratios = options.report or options.hot_keys
    ratios = reports.evaluate(reports.report_ratios() if options.report else reports.hot_key_ratios(), results)
    if options.output == "json":
        named = [{"name": name, "ratio": ratio} for name, ratio in ratios]
        print(json.dumps({"rows": rows, "ratios": named} if has_ratios else rows))
        return
    if has_ratios:
        print_table(["Comparison", "Ratio"], ratios)
    if options.report:
        reports.print_tables(results)
        print(f"{sum(row['errors'] for row in rows)} operations failed.")
    else:
        columns = ["target", "operation", "method", "clients", "shared_connections", *METRICS, "errors"]
        print_table([METRICS.get(name, name) for name in columns], ([row[name] for name in columns] for row in rows))
