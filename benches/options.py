"""The options that all workloads share, and the programs that they name."""

import os
import shutil
import subprocess
from argparse import SUPPRESS, ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Callable, Collection
from functools import cache
from pathlib import Path
from typing import NoReturn

from machine import BenchmarkError, run
from results import log

ROOT = Path(__file__).resolve().parent.parent
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
# Cargo may need the proxy variables that the driver hides from the servers.
BUILD_ENVIRONMENT = dict(os.environ)


def add_server_options(parser: ArgumentParser) -> None:
    """Adds the options that the launchers read."""
    add = parser.add_argument_group("servers").add_argument
    add("--programs", type=Path, metavar="DIR", help="Take Krita's programs from here instead of building them")
    add("--peers", metavar="PATH", help="Use this build of benches/peers instead of building it")
    for option, name in {"etcd": "etcd", "nats": "nats-server", "redis": "redis-server"}.items():
        add(f"--{option}", default=name, metavar="PATH", help=f"Run this program as {name}")
    add("--postgresql", type=Path, metavar="DIR", help="Take PostgreSQL's programs from here instead of PATH")
    add("--mongod", type=_reject_mongodb, help=SUPPRESS)
    add("--cores", type=at_least(1), default=1, help="Give each Krita node this many cores")
    add("--set", action="append", default=[], metavar="NAME=VALUE", help="Set an option on all Krita nodes")
    add("--encrypt-at-rest", action="store_true", help="Encrypt the files of all Krita nodes, with a fixed key")
    add("--jwt", action="store_true", help="Authenticate Krita's clients with a JWT; requires TLS and openssl")
    add("--directory", type=Path, default="/var/tmp", help="Store the data in temporary directories here; not on tmpfs")
    add("--base-port", type=at_least(1), default=20_380, help="Use 20 ports for each cluster, from this one upward")
    add("--logs", type=Path, metavar="DIR", help="Save the servers' logs here")


def add_round_options(parser: ArgumentParser, targets: Collection[str], *, rounds: int, seconds: int) -> None:
    """Adds the options of a comparison in rounds, with these defaults."""
    add = parser.add_argument
    add("--targets", type=some_of(targets), default=",".join(targets), help="Compare these systems")
    add("--rounds", type=at_least(1), default=rounds, help="Report the median of this many rounds")
    add("--seconds", type=at_least(1), default=seconds, help="Start operations for this long in each round")


def at_least(minimum: int) -> Callable[[str], int]:
    """Returns the type of an integer option."""

    def integer(text: str) -> int:
        if int(text) < minimum:
            raise ArgumentTypeError(f"must be at least {minimum}")
        return int(text)

    return integer


def counts(text: str) -> list[int]:
    """Parses comma-separated positive integers."""
    return list(map(at_least(1), text.split(",")))


def some_of(choices: Collection[str]) -> Callable[[str], list[str]]:
    """Returns the type of an option with comma-separated choices."""

    def names(text: str) -> list[str]:
        if "mongodb" in text.split(","):
            _reject_mongodb(text)
        if not set(text.split(",")) <= set(choices):
            raise ArgumentTypeError(f"must be some of {','.join(choices)}")
        return text.split(",")

    return names


def find(program: str | Path, option: str) -> Path:
    """Returns the absolute path of a program, because it will run in another directory."""
    if not (found := shutil.which(program)):
        raise BenchmarkError(f"cannot find {program}: install it, name it with {option}, or leave its system out")
    return Path(found).absolute()


def server_program(options: Namespace, system: str) -> Path:
    """Returns the server of a system."""
    if system == "krita":
        return find(krita_programs(options) / "kritad", "--programs")
    if system == "postgresql":
        # Its other programs are next to the real file, not next to a link.
        return find(Path(options.postgresql or "", "postgres"), "--postgresql").resolve()
    return find(getattr(options, system), f"--{system}")


def log_versions(options: Namespace) -> None:
    """Prints the versions of the targets. A long workload thus notices a missing server before it starts."""
    for system in options.targets:
        log(run(server_program(options, system), "--version").splitlines()[0])


def krita_programs(options: Namespace) -> Path:
    """Returns the directory of Krita's programs. By default, builds them as `cargo install` does."""
    if options.programs:
        return Path(options.programs).absolute()
    # In a single build, Cargo would also enable the load generator's features in the server's dependencies.
    _build(TARGET, "--locked", "-p", "krita-bench")
    return _build(TARGET, "--locked", "-p", "krita").absolute()


def peers_program(options: Namespace) -> Path:
    """Returns krita-peers, the load generator with PostgreSQL's driver."""
    manifest = "--manifest-path=benches/peers/Cargo.toml"
    return find(options.peers or _build(TARGET / "peers", manifest) / "krita-peers", "--peers")


def _reject_mongodb(_: str) -> NoReturn:
    raise ArgumentTypeError("cannot measure MongoDB: use the benchmarks of Krita 0.3.0, the last with its driver")


@cache
def _build(target: Path, *selection: str) -> Path:
    command = [os.environ.get("CARGO", "cargo"), "build", "--release", f"--target-dir={target}", *selection]
    if subprocess.run(command, cwd=ROOT, env=BUILD_ENVIRONMENT).returncode != 0:
        raise BenchmarkError("cannot build the programs: see cargo's errors above")
    return target / "release"
