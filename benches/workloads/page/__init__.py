"""Generate docs/reference/performance.md from one commit. Needs root, PostgreSQL, etcd and the kritaclient package.

Each part is saved when it ends, so the same command resumes an interrupted run. The page is written once all exist.
"""

import json
import shutil
import subprocess
import sys
import time
from argparse import ArgumentParser, Namespace
from dataclasses import asdict
from pathlib import Path
from signal import SIGTERM

from machine import BenchmarkError, expect, spawn
from options import ROOT, TARGET, krita_programs, peers_program, server_program, some_of
from results import log

from workloads.page.origin import Origin, identify, require_same
from workloads.page.parts import PARTS
from workloads.page.render import Saved, page


def add_options(parser: ArgumentParser) -> None:
    add = parser.add_argument
    add("--results", type=Path, default=TARGET / "page", metavar="DIR", help="Save the measured parts here")
    add("--parts", type=some_of(PARTS), default=",".join(PARTS), help="Measure these parts, unless they are saved")
    add("--trial", action="store_true", help="Check the setup with tiny sizes, and write the page only to DIR/trial")


def run(options: Namespace) -> None:
    if options.cores != 1 or options.set or options.encrypt_at_rest or options.jwt:
        raise BenchmarkError("cannot use --cores, --set, --encrypt-at-rest or --jwt: the page describes its settings")
    origin = identify(options)
    folder = options.results / "trial" if options.trial else options.results
    folder.mkdir(parents=True, exist_ok=True)
    saved = load(folder, origin, is_trial=options.trial)
    wanted = [name for name in options.parts if name not in saved]
    _check_requirements(wanted, origin)
    for name in wanted:
        # A part that fails must not cost the others.
        if result := _measure(name, options, folder, origin):
            save(folder, name, result)
            saved[name] = result
    if failed := [name for name in wanted if name not in saved]:
        raise BenchmarkError(f"cannot measure {','.join(failed)}: see the errors above, and repeat the command")
    if missing := [name for name in PARTS if name not in saved]:
        log(f"the page still needs {','.join(missing)}")
    else:
        publish(saved, folder if options.trial else ROOT / "docs")


def load(folder: Path, origin: Origin, *, is_trial: bool) -> dict[str, Saved]:
    """Returns the saved parts, except those whose command has changed since."""
    saved = {}
    for name, part in PARTS.items():
        if (file := folder / f"{name}.json").exists():
            result = Saved(**json.loads(file.read_text()))
            relevant = {key: value for key, value in origin.items() if key != "etcd" or part.needs_etcd}
            require_same(name, result.origin, relevant)
            if result.arguments == part.arguments(is_trial=is_trial):
                saved[name] = result
    return saved


def save(folder: Path, name: str, result: Saved) -> None:
    """Saves a part, entirely or not at all."""
    partial = folder / f"{name}.partial"
    partial.write_text(json.dumps(asdict(result), indent=2))
    partial.rename(folder / f"{name}.json")


def publish(saved: dict[str, Saved], manual: Path) -> None:
    """Writes the page and its charts."""
    files = {manual / "images" / part.chart: saved[name].chart for name, part in PARTS.items() if part.chart}
    files[manual / "reference/performance.md"] = page(saved)
    for path, text in files.items():
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        log(f"wrote {path}")


def _check_requirements(names: list[str], origin: Origin) -> None:
    """Reports now what a part would miss only after an hour."""
    if "failures" in names and not shutil.which("nft"):
        raise BenchmarkError("cannot find nft, which the part failures needs: install nftables")
    if any(PARTS[name].needs_package for name in names):
        import kritaclient

        expect("the release of the kritaclient package", kritaclient.__version__, origin["krita"].split()[0])
    if "documents" in names:
        import workloads.documents.peers  # noqa: F401


def _measure(name: str, options: Namespace, folder: Path, origin: Origin) -> Saved | None:
    """Runs a part in its own process, because some workloads leave the machine's network permanently."""
    part = PARTS[name]
    arguments = part.arguments(is_trial=options.trial)
    log(f"part {name}: {arguments}")
    began = time.monotonic()
    command = [sys.executable, ROOT / "benches/bench.py", *arguments.split(), *_server_flags(options)]
    # In its own session, the part gets only one signal after Ctrl-C. A second would interrupt its cleanup.
    with spawn(*command, stop=SIGTERM, cwd=folder, stdout=subprocess.PIPE, start_new_session=True) as process:
        try:
            output = process.communicate()[0]
        except KeyboardInterrupt:
            process.terminate()
            process.communicate()
            raise
    print(output, flush=True)
    log(f"part {name} exited with {process.returncode} after {time.monotonic() - began:.0f} s")
    if process.returncode != 0:
        return None
    # A build may have replaced the programs meanwhile.
    require_same(name, origin, identify(options))
    return Saved(origin, arguments, output, (folder / part.chart).read_text() if part.chart else "")


def _server_flags(options: Namespace) -> list[str]:
    values = {
        "programs": krita_programs(options),
        "peers": peers_program(options),
        "etcd": server_program(options, "etcd"),
        "postgresql": server_program(options, "postgresql").parent,
        "directory": options.directory.absolute(),
        "base-port": options.base_port,
        "logs": options.logs and options.logs.absolute(),
    }
    return [f"--{name}={value}" for name, value in values.items() if value]
