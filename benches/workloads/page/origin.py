"""Identifies the programs and the machine of a measurement, so that a page never mixes two of them."""

import hashlib
import os
import platform
import re
from argparse import Namespace
from collections.abc import Mapping
from pathlib import Path

from machine import BenchmarkError, run
from options import ROOT, krita_programs, peers_program, server_program

Origin = dict[str, str]


def identify(options: Namespace) -> Origin:
    """Builds the programs unless the options name them, and returns what all parts must have in common."""
    peers = {name: _version(server_program(options, name)) for name in ("postgresql", "etcd")}
    changes = ["git", "status", "--porcelain", "--untracked-files=no", ":!docs", ":!*.md"]
    if not (options.programs and options.peers) and run(*changes, cwd=ROOT):
        raise BenchmarkError("cannot build the programs of one commit: commit or stash your changes")
    programs = [krita_programs(options) / name for name in ("kritad", "kritactl", "kritaclient", "krita-bench")]
    return {
        "krita": common_version({it.name: _version(it) for it in [*programs, peers_program(options)]}),
        # The optimized build of a commit has the same version as the default one.
        "kritad_sha256": hashlib.sha256(programs[0].read_bytes()).hexdigest(),
        **{name: version.split()[0] for name, version in peers.items()},
        "machine": _machine(options.directory),
    }


def common_version(versions: Mapping[str, str]) -> str:
    """Returns the version of all programs, which must name a commit."""
    version, *others = set(versions.values())
    if others or not re.search(r"\([0-9a-f]{10,} ", version):
        found = ", ".join(f"{name} is {it}" for name, it in versions.items())
        raise BenchmarkError(f"the programs must be built from one git commit, but {found}")
    return version


def require_same(part: str, saved: Origin, current: Origin) -> None:
    """Fails if a part was measured with other programs, or on another kind of machine."""
    for name, value in current.items():
        if saved.get(name) != value:
            reason = f"its {name} was {saved.get(name)}, not {value}"
            raise BenchmarkError(f"cannot reuse the part {part}: {reason}; delete its file, or change --results")


def _version(program: Path) -> str:
    return re.sub(r"^\D*", "", run(program, "--version").splitlines()[0])


def _machine(directory: Path) -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    cpus = f"{len(os.sched_getaffinity(0))} CPUs ({model[1] if model else platform.machine()})"
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / (1 << 30)
    file_system = run("df", "--output=fstype", directory).split()[-1]
    return f"{cpus}, {memory_gib:.0f} GiB of memory, {file_system} and Linux {platform.release().partition('-')[0]}"
