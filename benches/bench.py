"""Start databases on this machine, run a workload on them, and print the results as Markdown.

`systems` has one launcher for each database, and `workloads` has one module for each command. Progress goes to stderr.
Exits with 1 if a measurement fails or a result is wrong. docs/internals/benchmarks.md describes the methods.
"""

import argparse
import importlib
import os
import signal
import sys

from machine import BenchmarkError
from options import add_server_options

WORKLOADS = [
    "compare",
    "checkout",
    "scaling",
    "matrix",
    "queries",
    "clients",
    "languages",
    "documents",
    "distance",
    "tpcc",
    "failures",
    "overload",
    "backup",
    "standby",
    "soak",
    "train",
    "page",
]


def main() -> None:
    """Runs the workload that the command line names."""
    parser = argparse.ArgumentParser("cargo xtask bench", description=__doc__)
    parser.add_argument("workload", choices=WORKLOADS, help="Run this workload, which has its own --help")
    name = parser.parse_args(sys.argv[1:2]).workload
    # Import only this workload, because some need packages that the others do not.
    workload = importlib.import_module(f"workloads.{name}")
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser(f"{parser.prog} {name}", description=workload.__doc__, formatter_class=formatter)
    add_server_options(parser)
    workload.add_options(parser)
    # These variables would reconfigure the nodes, or send their traffic elsewhere.
    for variable in list(os.environ):
        if variable.startswith(("KRITA_", "ETCD_", "PG")) or variable.lower().endswith("_proxy"):
            del os.environ[variable]
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    options = parser.parse_args(sys.argv[2:])
    options.directory.mkdir(parents=True, exist_ok=True)
    workload.run(options)


if __name__ == "__main__":
    try:
        main()
    except ModuleNotFoundError as error:
        sys.exit(f"cannot import {error.name}: see benches/requirements.txt")
    except (BenchmarkError, OSError) as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit("interrupted")
