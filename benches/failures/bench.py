"""Measure Krita and etcd under lasting faults, on three nodes in network namespaces. Requires root.

Prints results to stderr as they arrive, and a Markdown table to stdout at the end. Exits with 1 if a part cannot be
measured or its balances are wrong. docs/internals/benchmarks.md describes the method.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import measure
from clusters import Cluster, Etcd, Krita, Setup
from faults import FAULTS
from hosts import BenchmarkError, disk, network, run

SYSTEMS: dict[str, type[Krita] | type[Etcd]] = {"krita": Krita, "etcd": Etcd}
PARTS = ["healthy", *FAULTS, "failover", "overload"]


def parse_arguments() -> argparse.Namespace:
    """Parses and validates the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    add = parser.add_argument
    add("programs", type=Path, help="Use kritad, kritactl, kritaclient and krita-bench from this directory")
    add("--systems", nargs="+", choices=list(SYSTEMS), default=list(SYSTEMS), help="Measure these systems")
    add("--parts", nargs="+", choices=PARTS, default=PARTS, metavar="PART", help="Run these parts")
    add("--etcd", default="etcd", help="Use this etcd program")
    add("--hold", type=int, default=60, help="Hold each fault, and run the healthy part, for this many seconds")
    add("--kills", type=int, default=20, help="Kill the leader this many times")
    add("--overload", type=int, default=600, help="Overload the cluster for this many seconds")
    add("--clients", type=int, default=18, help="Run this many clients for puts, and as many for transfers")
    add("--cores", type=int, default=2, help="Give each Krita node this many cores")
    add("--directory", type=Path, default=tempfile.gettempdir(), help="Store the nodes' data under this directory")
    add("--logs", type=Path, help="Save the nodes' logs in this directory")
    arguments = parser.parse_args()
    minimums = {"hold": measure.THROUGHPUT_FROM + 3, "kills": 1, "overload": 3, "clients": 1, "cores": 1}
    for name, minimum in minimums.items():
        if getattr(arguments, name) < minimum:
            parser.error(f"--{name} must be at least {minimum}")
    arguments.programs = arguments.programs.resolve()
    for name in "kritad", "kritactl", "kritaclient", "krita-bench":
        if not shutil.which(arguments.programs / name):
            parser.error(f"cannot find {name} in {arguments.programs}: run `cargo build --release --workspace --bins`")
    etcd = shutil.which(arguments.etcd)
    if "etcd" in arguments.systems and not etcd:
        parser.error(f"cannot find {arguments.etcd}: name the program with --etcd, or pass --systems krita")
    arguments.etcd = Path(etcd or arguments.etcd).resolve()
    return arguments


@contextmanager
def new_cluster(arguments: argparse.Namespace, setup: Setup, system: str, part: str) -> Iterator[Cluster]:
    """Runs a cluster for one part, so that no part inherits the backlog or the evictions of another."""
    with ExitStack() as stack:
        temporary = tempfile.TemporaryDirectory(prefix="krita-failures-", dir=arguments.directory.resolve())
        directory = Path(stack.enter_context(temporary))
        cluster = SYSTEMS[system](setup, directory, stack)
        # Only the slow disk needs loop devices, but all faults share one baseline.
        if part in FAULTS:
            for host in setup.hosts:
                stack.enter_context(disk(directory / f"{host.name}-disk"))
        try:
            cluster.start(*setup.hosts)
            yield cluster
        finally:
            if arguments.logs:
                arguments.logs.mkdir(parents=True, exist_ok=True)
                for log in directory.glob("*.log"):
                    shutil.copy(log, arguments.logs / f"{system}-{part}-{log.name}")


def run_part(arguments: argparse.Namespace, cluster: Cluster, part: str, baseline: dict[str, float]) -> measure.Rows:
    """Yields the rows of one part."""
    if part == "healthy":
        return measure.healthy(cluster, arguments.hold, arguments.clients)
    if part == "failover":
        return measure.failover(cluster, arguments.kills)
    if part == "overload":
        return measure.overload(cluster, arguments.overload, arguments.clients)
    return measure.fault(cluster, part, arguments.hold, arguments.clients, baseline)


def run_all(arguments: argparse.Namespace, setup: Setup) -> bool:
    """Runs the selected parts and prints the table, also after an interrupt. Returns whether all parts succeeded."""
    table: dict[tuple[str, str], dict[str, str]] = {}
    succeeded = True
    try:
        for system in arguments.systems:
            program = setup.programs / "kritad" if system == "krita" else setup.etcd
            print(run(program, "--version").splitlines()[0], file=sys.stderr)
            baseline: dict[str, float] = {}
            for part in PARTS:
                # Go moves work between threads, so etcd has no equivalent of a core.
                if part not in arguments.parts or (system, part) == ("etcd", "hung-core"):
                    continue
                print(f"{time.strftime('%X')} {system}, {part}", file=sys.stderr)
                try:
                    with new_cluster(arguments, setup, system, part) as cluster:
                        for label, value in run_part(arguments, cluster, part, baseline):
                            measure.log(f"{label}: {value}")
                            table.setdefault((part, label), {})[system] = value
                except (BenchmarkError, OSError, subprocess.TimeoutExpired) as error:
                    measure.log(f"error: {error}")
                    table.setdefault((part, "error"), {})[system] = " ".join(str(error).split())
                    succeeded = False
    finally:
        print(f"| Part | Result | {' | '.join(arguments.systems)} |\n|---|---|{'--:|' * len(arguments.systems)}")
        for (part, label), values in table.items():
            print(f"| {part} | {label} | {' | '.join(values.get(system, '-') for system in arguments.systems)} |")
    return succeeded


def main() -> None:
    """Runs the benchmark."""
    arguments = parse_arguments()
    # These variables would reconfigure the nodes, or send their traffic elsewhere.
    for name in list(os.environ):
        if name.startswith(("KRITA_", "ETCD_")) or name.lower().endswith("_proxy"):
            del os.environ[name]
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with network() as hosts:
            succeeded = run_all(arguments, Setup(hosts, arguments.programs, arguments.etcd, arguments.cores))
    except (BenchmarkError, OSError) as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit("interrupted")
    sys.exit(0 if succeeded else 1)


if __name__ == "__main__":
    main()
