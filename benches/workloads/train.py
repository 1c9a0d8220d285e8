"""Train an instrumented kritad for profile-guided optimization. `cargo xtask production` runs this."""

from argparse import ArgumentParser, Namespace

import generators
from machine import expect
from results import log
from systems.cluster import Setup, launch
from systems.krita import SMALL_CACHES, Krita

# The compiler optimizes code that no training run reaches for size instead of speed. The first run loads the keys.
EACH_PROTOCOL = ["put --clients 64", "get --clients 64", "pay --clients 64 --keys 10000"]
WORKLOADS = [
    "put --clients 64",
    "get --clients 256",
    "put --clients 1",
    "mixed --clients 16",
    "transfer --clients 64",
    "batch --clients 16",
    "scan --clients 16",
    "pay --clients 64 --keys 10000 --method read-modify-write",
    "pay --clients 64 --keys 10000",
    "pay-merchant-fee --clients 64 --keys 10000",
    *(f"{words} --target {target}" for target in ("krita-grpc", "krita-rest") for words in EACH_PROTOCOL),
    *(f"put --clients 64 --target krita-rest --idempotency-keys --idempotency-scope {it}" for it in ("token", "key")),
]
# Never add `tpcc`: it shows how the build performs on a workload that it was not trained on.
SCENARIOS = ["queries --documents 20000", "queue --workers 16 --seconds 2", "watch --seconds 2", "checkout --seconds 3"]


def add_options(parser: ArgumentParser) -> None:
    parser.add_argument("--tls", action="store_true", help="Run Krita with TLS")


def run(options: Namespace) -> None:
    with launch(Krita, options, Setup(tls=options.tls, settings=SMALL_CACHES)) as cluster:
        for position, words in enumerate(WORKLOADS):
            log(f"profiling {words}")
            generators.workload(cluster, f"{words} --warm-up 0 --seconds 3 {'--no-load' if position else ''}")
        for words in SCENARIOS:
            log(f"profiling {words}")
            generators.scenario(cluster, words)
        # A node writes its profile only if it exits cleanly.
        cluster.check_running()
        for host in cluster.hosts:
            expect(f"the exit status of {host.name}", cluster.stop(host), 0)
