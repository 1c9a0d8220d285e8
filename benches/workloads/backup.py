"""Measure the lag and the cost of a continuous backup, the time of a restore, and the peak memory of kritactl."""

import tempfile
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import generators
from machine import BenchmarkError, peak_memory_bytes
from options import at_least
from results import print_table
from systems.cluster import Setup, launch
from systems.krita import SMALL_CACHES, Krita

# The writes per second at which the age of the recovery point is measured.
RATE = 5_000


def add_options(parser: ArgumentParser) -> None:
    add = parser.add_argument
    add("--keys", type=at_least(2), default=1_000_000, help="Load this many values of 100 bytes")
    add("--factor", type=at_least(1), default=10, help="Measure again with this many times the keys; 1 skips that")
    add("--seconds", type=at_least(1), default=5, help="Run each write load for this long")
    add("--older", type=Path, metavar="FILE", help="Also time the restore with this kritactl of an earlier release")
    add("--older-nodes", action="store_true", help="Let that kritactl restore into the kritad in its directory")
    add("--tls", action="store_true", help="Run Krita with TLS")


def run(options: Namespace) -> None:
    for keys in sorted({options.keys, options.keys * options.factor}):
        with tempfile.TemporaryDirectory(prefix="bench-backups-", dir=options.directory.resolve()) as backups:
            print_table([f"{keys:,} keys", "Seconds", "Peak MiB"], _measure(options, keys, Path(backups)))


def _measure(options: Namespace, keys: int, backups: Path) -> Iterator[tuple[str, float, int]]:
    setup = Setup(tls=options.tls, settings=SMALL_CACHES)
    archive = backups / "archive"
    with launch(Krita, options, setup) as source, ThreadPoolExecutor(1) as thread:

        def write(words: str) -> float:
            words += f" --keys {keys} --no-load --warm-up 1 --seconds {options.seconds}"
            return float(generators.workload(source, words)["ops_per_second"])

        kritactl = source.programs / "kritactl"
        generators.workload(source, f"get --keys {keys} --clients 4 --warm-up 0 --seconds 1")
        yield "create", *_time(source, kritactl, "create", backups / "plain")
        backup = backups / "plain" / source.control("backup", "list", backups / "plain")[-1]["backup"]
        # This comes first, because the cluster keeps recording changes after a continuous backup has stopped.
        alone = write("put --clients 64")

        start = time.monotonic()
        archiver = source.start_archiver(archive)
        writing = thread.submit(write, f"put --clients 64 --rate {RATE}")
        age = 0.0
        while not writing.done():
            age = max(age, time.time() - source.recovery_point(archive))
            time.sleep(0.1)
        print(f"recovery point at {writing.result():,.0f} writes/s: at most {age:.1f} s old")
        print(f"puts/s: {alone:,.0f} alone, {write('put --clients 64'):,.0f} while archiving\n")
        write("batch --clients 4")  # Batches make a long archive quickly.
        source.wait_for_archiver(archiver, archive)
        yield "continuous", time.monotonic() - start, peak_memory_bytes(archiver.pid) >> 20

    for name, location in ("restore", backup), ("restore with changes", archive):
        with launch(Krita, options, setup) as target:
            yield name, *_time(target, kritactl, "restore", location)
    if options.older:
        programs = options.older.parent if options.older_nodes else options.programs
        with launch(Krita, Namespace(**{**vars(options), "programs": programs}), setup) as target:
            yield "restore, older release", *_time(target, options.older.absolute(), "restore", backup)


def _time(cluster: Krita, kritactl: Path, command: str, location: Path) -> tuple[float, int]:
    """Returns the seconds that a backup command takes, and its peak memory in MiB."""
    start = time.monotonic()
    process = cluster.spawn(command, kritactl, *cluster.connection(), "backup", command, location)
    peak = 0
    while process.poll() is None:
        peak = max(peak, peak_memory_bytes(process.pid))
        time.sleep(0.02)
    if process.returncode != 0:
        raise BenchmarkError(f"cannot {command} a backup: {(cluster.directory / f'{command}.log').read_text()}")
    return time.monotonic() - start, peak >> 20
