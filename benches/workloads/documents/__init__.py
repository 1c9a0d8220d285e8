"""Measure Krita and PostgreSQL with indexed JSON documents that exceed their caches."""

from argparse import ArgumentParser, Namespace
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from machine import BenchmarkError, cgroups
from options import at_least, log_versions, some_of
from results import log
from systems import SYSTEMS
from systems.cluster import Setup, launch

from workloads.documents import report
from workloads.documents.clients import Client, NativeClient
from workloads.documents.orders import ORDER_BYTES
from workloads.documents.phases import Phases

TARGETS = ["krita", "postgresql"]
KRITA_PHASES = ["churn", "outage", "rebuild", "split"]
PHASES = ["load", "idle", "get", "overwrite", "scan", "aggregate", *KRITA_PHASES, "delete"]
CACHE_MIB_MIN = 16


def add_options(parser: ArgumentParser) -> None:
    add = parser.add_argument
    add("--targets", type=some_of(TARGETS), default=TARGETS, help="Measure these systems")
    add("--phases", type=some_of(PHASES), default=PHASES, help="Run these phases, and the load")
    add("--documents", type=at_least(100), default=500_000, help="Load this many; the caches get a tenth of their size")
    add("--nodes", type=int, choices=[1, 3], default=3, help="Run this many nodes; outage and rebuild need 3")
    add("--clients", type=at_least(1), default=8, help="Run this many client processes")
    add("--headroom", type=at_least(0), default=384, help="Limit a node to its caches plus this many MiB; 0: no limit")
    add("--quiet", type=at_least(1), default=12, help="End a phase after this many seconds without background work")
    add("--settle", type=at_least(0), default=300, help="Wait at most this many seconds for a phase's background work")
    add("--verify-every", type=at_least(1), default=1, metavar="N", help="Verify all keys, but only every Nth document")
    add("--chart", type=Path, default="bystander.svg", help="Write the chart to this file")


def run(options: Namespace) -> None:
    """Runs the phases and prints the table, also after a failure or an interrupt."""
    if not options.chart.parent.is_dir():
        raise BenchmarkError("--chart must be in an existing directory")
    log_versions(options)
    clients = {system: _client(system) for system in options.targets}
    cache_mib = max(CACHE_MIB_MIN, options.documents * ORDER_BYTES // 10 >> 20)
    limit_mib = cache_mib + options.headroom if options.headroom and _can_limit_memory() else 0
    results: report.Results = {}
    print(_describe(options, cache_mib, limit_mib))
    log(report.HEADER)
    try:
        for system, client in clients.items():
            setup = Setup(options.nodes, system == "krita", _settings(system, cache_mib), memory_bytes=limit_mib << 20)
            for phase, result in _measure(options, system, setup, client):
                results.setdefault(phase, {})[system] = result
                log(report.row(phase, system, result))
    finally:
        if results:
            table = [report.row(phase, *row) for phase, rows in results.items() for row in rows.items()]
            print(report.HEADER, *table, sep="\n")
            options.chart.write_text(report.chart(results))


def _measure(
    options: Namespace, system: str, setup: Setup, client: type[Client]
) -> Iterator[tuple[str, report.Result]]:
    selected = {"load", *options.phases}
    if system != "krita":
        selected -= set(KRITA_PHASES)
    if setup.nodes == 1:
        selected -= {"outage", "rebuild"}
    with launch(SYSTEMS[system], options, setup) as cluster, ExitStack() as stack:
        try:
            phases = Phases(cluster, client, options, stack)
            yield from ((phase, getattr(phases, phase)()) for phase in PHASES if phase in selected)
        except (BenchmarkError, client.error) as error:
            cluster.check_running()  # A dead node explains more than the request that failed.
            raise BenchmarkError(f"cannot measure {system}: {error}") from error


def _client(system: str) -> type[Client]:
    if system == "krita":
        return NativeClient
    from workloads.documents.peers import PostgresClient

    return PostgresClient


def _settings(system: str, cache_mib: int) -> dict[str, object]:
    if system == "krita":
        caches = {f"{name}_bytes": f"{cache_mib * 1024 // 3}KiB" for name in ("memtable", "block_cache", "value_cache")}
        # Scrubbing is off, because its work belongs to no phase.
        return {**caches, "shards": 1, "pin_cpus": "off", "scrub_bytes_per_second": 0}
    # A vacuum must start within the phase that causes it, and the scan's cursor reads all rows.
    return {"shared_buffers": f"{cache_mib}MB", "autovacuum_naptime": "5s", "cursor_tuple_fraction": 1}


def _can_limit_memory() -> bool:
    try:
        with cgroups("probe", 1 << 30):
            return True
    except BenchmarkError as error:
        log(str(error))
        return False


def _describe(options: Namespace, cache_mib: int, limit_mib: int) -> str:
    """Returns the conditions that a reader of the table must know."""
    size = options.documents * ORDER_BYTES
    return (
        f"{options.documents:,} documents, about {size / 1e6:,.0f} MB: {size / (cache_mib << 20):.1f} times a node's "
        f"caches of {cache_mib} MiB.\n"
        f"Nodes: {options.nodes}; clients: {options.clients}. CPU time and sizes are sums over the nodes.\n"
        '"Written" can overstate the buffered writes of PostgreSQL; "Device writes" includes all other processes.\n'
        f"Each node's memory limit: {f'{limit_mib} MiB' if limit_mib else 'none'}. **Memory use is not equal**: "
        "PostgreSQL fills the spare part with page cache, and Krita, which uses direct I/O, leaves it unused.\n"
    )
