"""Measure Krita, MongoDB and PostgreSQL with indexed JSON documents that exceed their caches.

Prints results to stderr as they arrive, and a Markdown table to stdout at the end. Exits with 1 if a phase cannot be
measured or returns wrong data. docs/internals/benchmarks.md describes the method.
"""

import argparse
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import report
from krita import Krita
from machine import BenchmarkError, memory_cgroup, run
from orders import ORDER_BYTES
from phases import Phases, Workload
from system import MONGODB_CACHE_MIB_MIN, Cluster, Setup

SERVERS = {"krita": "kritad", "mongodb": "mongod", "postgresql": "postgres"}
PHASES = ["load", "upgrade", "idle", "get", "overwrite", "scan", "aggregate"]
PHASES += ["churn", "outage", "rebuild", "split", "delete"]
CACHE_MIB_MIN = 16


class Target(NamedTuple):
    """A system to measure."""

    label: str
    cluster: type[Cluster]
    server: Path


def parse_arguments() -> argparse.Namespace:
    """Parses and validates the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    add = parser.add_argument
    add("programs", type=Path, nargs="+", help="Use kritad and kritactl from each of these directories in turn")
    add("--systems", nargs="+", choices=list(SERVERS), default=list(SERVERS), help="Measure these systems")
    add("--phases", nargs="+", choices=PHASES, default=PHASES, metavar="PHASE", help="Run these phases, and the load")
    add("--documents", type=int, default=500_000, help="Load this many documents; the caches get a tenth of their size")
    add("--nodes", type=int, choices=[1, 3], default=3, help="Run this many nodes; outage and rebuild need 3")
    add("--upgrade-from", type=Path, metavar="DIR", help="Load with this release of Krita, and then upgrade")
    add("--peers", metavar="DIR", help="Find mongod and postgres in this directory instead of on PATH")
    add("--clients", type=int, default=8, help="Run this many client processes")
    add("--headroom", type=int, default=384, help="Limit a node's memory to its caches plus this many MiB; 0: no limit")
    add("--quiet", type=int, default=12, help="End a phase after this many seconds without background work")
    add("--settle", type=int, default=300, help="Wait at most this many seconds for a phase's background work")
    add("--verify-every", type=int, default=1, metavar="N", help="Verify all keys, but only every Nth document")
    add("--set", action="append", default=[], metavar="NAME=VALUE", help="Set an option on all Krita nodes")
    add("--port", type=int, default=26000, help="Listen on loopback, from this port upward")
    add("--directory", type=Path, default=tempfile.gettempdir(), help="Store the nodes' data here; not on tmpfs")
    add("--chart", type=Path, default="bystander.svg", help="Write the chart to this file")
    add("--logs", type=Path, help="Save the nodes' logs in this directory")
    arguments = parser.parse_args()
    minimums = {"documents": 100, "clients": 1, "headroom": 0, "quiet": 1, "settle": 0, "verify_every": 1}
    for name, minimum in minimums.items():
        if getattr(arguments, name) < minimum:
            parser.error(f"--{name.replace('_', '-')} must be at least {minimum}")
    if arguments.upgrade_from and (arguments.nodes != 3 or "upgrade" not in arguments.phases):
        parser.error("--upgrade-from needs three nodes and the upgrade phase")
    if not arguments.upgrade_from and arguments.phases is not PHASES and "upgrade" in arguments.phases:
        parser.error("the upgrade phase needs --upgrade-from")
    if not arguments.chart.parent.is_dir():
        parser.error("--chart must be in an existing directory")
    arguments.cache_mib = max(CACHE_MIB_MIN, arguments.documents * ORDER_BYTES // 10 >> 20)
    return arguments


def find_targets(arguments: argparse.Namespace) -> Iterator[Target]:
    """Locates the servers and drivers of the selected systems."""
    for system in arguments.systems:
        for directory in arguments.programs if system == "krita" else [arguments.peers]:
            server = shutil.which(SERVERS[system], path=directory)
            if not server:
                raise BenchmarkError(
                    f"cannot find {SERVERS[system]} in {directory or 'PATH: pass --peers or --systems'}"
                )
            if system == "krita":
                yield Target(f"Krita ({directory})", Krita, Path(server).absolute())
                continue
            try:
                from peers import MongoDB, PostgreSQL
            except ImportError as error:
                raise BenchmarkError(f"cannot import {error.name}: install requirements.txt") from error
            cluster = MongoDB if system == "mongodb" else PostgreSQL
            yield Target(cluster.__name__, cluster, Path(server).resolve())


def describe(arguments: argparse.Namespace) -> str:
    """Returns the conditions that a reader of the table must know."""
    size = arguments.documents * ORDER_BYTES
    ratio = size / (arguments.cache_mib << 20)
    text = (
        f"{arguments.documents:,} documents, about {size / 1e6:,.0f} MB: {ratio:.1f} times a node's caches of "
        f"{arguments.cache_mib} MiB{'' if ratio >= 10 else ' (**less than ten times**)'}. "
        f"Nodes: {arguments.nodes}; clients: {arguments.clients}. CPU time and sizes are sums over the nodes.\n"
        '"Written" can overstate the buffered writes of the peers; "Device writes" includes all other processes.\n'
    )
    if "mongodb" in arguments.systems and arguments.cache_mib < MONGODB_CACHE_MIB_MIN:
        text += f"**Caches are not equal**: MongoDB has {MONGODB_CACHE_MIB_MIN} MiB.\n"
    if arguments.set:
        text += f"Krita's options: {', '.join(arguments.set)}.\n"
    if arguments.upgrade_from:
        text += f"Krita's load ran on {arguments.upgrade_from}.\n"
    if not arguments.headroom:
        return text + "**Memory is not equal**: the peers have an unlimited page cache, and Krita uses direct I/O."
    return text + (
        f"Every node has the same memory limit, {arguments.cache_mib + arguments.headroom} MiB. **Memory use is not "
        "equal**: the peers fill the spare part with page cache, and Krita, which uses direct I/O, leaves it unused."
    )


@contextmanager
def new_cluster(arguments: argparse.Namespace, target: Target) -> Iterator[Phases]:
    """Runs a cluster and its clients, and then removes its processes, cgroups and files."""
    with ExitStack() as stack:
        temporary = tempfile.TemporaryDirectory(prefix="krita-documents-", dir=arguments.directory.resolve())
        directory = Path(stack.enter_context(temporary))
        limit = (arguments.cache_mib + arguments.headroom) << 20
        cgroups = [
            stack.enter_context(memory_cgroup(str(n), limit)) for n in range(arguments.nodes) if arguments.headroom
        ]
        programs = arguments.upgrade_from.resolve() if applies(arguments, target, "upgrade") else target.server.parent
        setup = Setup(programs, directory, arguments.nodes, arguments.port, arguments.cache_mib, cgroups, arguments.set)
        cluster = target.cluster(setup)
        stack.callback(cluster.close)
        try:
            cluster.create()
            workload = Workload(
                arguments.documents, arguments.clients, arguments.quiet, arguments.settle, arguments.verify_every
            )
            yield Phases(cluster, workload, stack)
        except Exception:
            cluster.check_running()  # A dead node explains more than the request that failed.
            raise
        finally:
            if arguments.logs:
                arguments.logs.mkdir(parents=True, exist_ok=True)
                for log in directory.glob("*.log"):
                    shutil.copy(log, arguments.logs / f"{target.label.replace('/', '_')}-{log.name}")


def applies(arguments: argparse.Namespace, target: Target, phase: str) -> bool:
    """Returns whether a phase runs on a system."""
    is_krita, is_replicated = target.cluster is Krita, arguments.nodes > 1
    needs = {
        "upgrade": is_krita and bool(arguments.upgrade_from),
        "churn": is_krita,
        "split": is_krita,
        "outage": is_replicated,
        "rebuild": is_replicated,
    }
    return phase == "load" or (phase in arguments.phases and needs.get(phase, True))


def run_all(arguments: argparse.Namespace, targets: list[Target]) -> bool:
    """Runs the phases and prints the table, also after an interrupt. Returns whether all phases succeeded."""
    results: report.Results = {phase: {} for phase in PHASES}
    versions = [f"- {target.label}: {run(target.server, '--version').splitlines()[0]}" for target in targets]
    errors = []
    print(report.HEADER, file=sys.stderr)
    try:
        for target in targets:
            phase = "setup"
            try:
                with new_cluster(arguments, target) as phases:
                    for phase in (name for name in PHASES if applies(arguments, target, name)):
                        result = (
                            phases.upgrade(target.server.parent) if phase == "upgrade" else getattr(phases, phase)()
                        )
                        results[phase][target.label] = result
                        print(report.row(phase, target.label, result), file=sys.stderr)
            except (BenchmarkError, OSError, target.cluster.client.error) as error:
                errors.append(f"- **{target.label} failed** in {phase}: {error}")
                print(errors[-1], file=sys.stderr)
    finally:
        results = {phase: rows for phase, rows in results.items() if rows}
        table = [report.row(phase, label, result) for phase, rows in results.items() for label, result in rows.items()]
        print(describe(arguments), "", report.HEADER, *table, "", *versions, *errors, sep="\n")
        if results:
            arguments.chart.write_text(report.chart(results))
    return not errors


def main() -> None:
    """Runs the benchmark."""
    arguments = parse_arguments()
    # These variables would reconfigure the nodes, or send their traffic elsewhere.
    for name in list(os.environ):
        if name.startswith(("KRITA_", "PG")) or name.lower().endswith("_proxy"):
            del os.environ[name]
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        if arguments.headroom:
            with memory_cgroup("probe", arguments.headroom << 20):
                pass
    except OSError as error:
        print(f"cannot create a memory cgroup, so memory is not equal: {error}", file=sys.stderr)
        arguments.headroom = 0
    try:
        sys.exit(0 if run_all(arguments, list(find_targets(arguments))) else 1)
    except (BenchmarkError, OSError) as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit("interrupted")


if __name__ == "__main__":
    main()
