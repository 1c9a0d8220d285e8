"""Measure Krita and etcd under lasting faults, on three nodes in network namespaces. Requires root."""

from argparse import ArgumentParser, Namespace

import hosts
from machine import BenchmarkError
from options import at_least, krita_programs, log_versions, some_of
from results import log, print_table
from systems import SYSTEMS
from systems.cluster import Setup, launch

from workloads.failures import measure
from workloads.failures.faults import FAULTS
from workloads.failures.loads import RaftCluster

PARTS = [*FAULTS, "failover"]
# Preallocating segments of the default size would dominate the setup time.
SETTINGS = {"krita": {"pin_cpus": "off", "shards": measure.SHARDS, "segment_bytes": "16MiB"}, "etcd": {}}


def add_options(parser: ArgumentParser) -> None:
    parser.set_defaults(cores=2)
    add = parser.add_argument
    add("--targets", type=some_of(SETTINGS), default=list(SETTINGS), help="Measure these systems")
    add("--parts", type=some_of(PARTS), default=PARTS, help="Run these parts")
    add("--hold", type=at_least(measure.THROUGHPUT_FROM + 3), default=60, help="Hold each fault for this many seconds")
    add("--kills", type=at_least(1), default=20, help="Kill the leader this many times")
    add("--clients", type=at_least(1), default=18, help="Run this many clients for puts, and as many for transfers")


def run(options: Namespace) -> None:
    """Runs the selected parts and prints the table, also after an interrupt."""
    krita_programs(options)  # A build may need the network.
    log_versions(options)
    hosts.isolate()
    table: dict[tuple[str, str], dict[str, str]] = {}
    try:
        for system in options.targets:
            baseline: dict[str, float] = {}
            # Go moves work between threads, so etcd has no equivalent of a core.
            for part in (it for it in PARTS if it in options.parts and (system, it) != ("etcd", "hung-core")):
                for label, value in _run_part(options, system, part, baseline):
                    log(f"{system}, {part}, {label}: {value}")
                    table.setdefault((part, label), {})[system] = value
    finally:
        rows = ([*key, *map(values.get, options.targets)] for key, values in table.items())
        print_table(["Part", "Result", *options.targets], rows)
    if failed := [part for part, label in table if label == "error"]:
        raise BenchmarkError(f"cannot measure {', '.join(failed)}: see the table")


def _run_part(options: Namespace, system: str, part: str, baseline: dict[str, float]) -> measure.Rows:
    """Uses a new cluster, so that no part inherits the backlog or the evictions of another."""
    # Only the slow disk needs loop devices, but all faults share one baseline.
    setup = Setup(tls=system == "krita", settings=SETTINGS[system], own_networks=True, own_disks=part in FAULTS)
    try:
        with launch(SYSTEMS[system], options, setup) as cluster:
            assert isinstance(cluster, RaftCluster)
            measure.heal(cluster)
            if part == "failover":
                yield from measure.failover(cluster, options.kills)
            else:
                yield from measure.fault(cluster, part, options.hold, options.clients, baseline)
    except (BenchmarkError, OSError) as error:
        yield "error", " ".join(str(error).split())
