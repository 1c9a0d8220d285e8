"""Measures a capacity or a spike. Each gets a new cluster, so that it inherits no backlog and no peak of memory."""

import json
from argparse import Namespace
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from subprocess import PIPE, Popen

import generators
from machine import BenchmarkError, peak_memory_bytes, spawn
from results import Round, log
from systems import SYSTEMS
from systems.cluster import Setup, launch
from systems.etcd import Etcd
from systems.krita import Krita


@dataclass(frozen=True)
class Workload:
    """A workload of krita-bench. A closed loop with `concurrency` operations in flight saturates the nodes."""

    words: str
    concurrency: int
    runs_on_etcd: bool = False


WORKLOADS = {
    "puts": Workload("put --keys 10000 --no-load", 384, runs_on_etcd=True),
    "gets": Workload("get --keys 10000", 384, runs_on_etcd=True),
    "transfers": Workload("pay --keys 20000 --no-load", 384, runs_on_etcd=True),
    "checkouts": Workload("order --keys 20000 --no-load", 192),
    "busy-key": Workload("add --method read-modify-write --for-update", 6),
    "queries": Workload("query --keys 1000", 12),
    "queues": Workload("jobs --keys 3000", 192),
}
PROTOCOLS = {
    "native": "",
    "grpc": "--target krita-grpc",
    "rest": "--target krita-rest --http2",
    # Each operation in flight opens a connection, so a spike is also a storm of TLS handshakes.
    "rest-http1": "--target krita-rest",
}
CONNECTIONS = 48
IN_FLIGHT_MAX = 20_000
HTTP1_CONNECTIONS_MAX = 4000

WARM_UP_SECONDS = 1
BASELINE_SECONDS = 2
# The start of a spike finds the queues empty, which would flatter the throughput.
ONSET_SECONDS = 2


@dataclass(frozen=True)
class Case:
    """One line of the chart."""

    workload: str
    system: str
    protocol: str

    def __str__(self) -> str:
        return f"{self.workload}, {self.system}, {self.protocol}"

    def words(self) -> str:
        """Returns the arguments of krita-bench."""
        protocol = PROTOCOLS[self.protocol] if self.system == "krita" else ""
        return f"{WORKLOADS[self.workload].words} {protocol} --connections {CONNECTIONS} --warm-up {WARM_UP_SECONDS}"


@dataclass(frozen=True)
class Spike:
    """The results at one factor. The periods are those of krita-bench's timeline."""

    case: Case
    capacity: float
    factor: float
    baseline: Round
    onset: Round
    peak: Round
    after: Round
    intervals: list[Round]
    quiet: Round | None
    new_terms: int
    memory_bytes: int


def capacity(options: Namespace, case: Case) -> float:
    """Returns the operations per second of a closed loop."""
    load = f"--clients {WORKLOADS[case.workload].concurrency} --threads {options.threads} --seconds {options.seconds}"
    with _cluster(options, case) as cluster:
        result = generators.workload(cluster, f"{case.words()} {load}")
    if (rate := float(result["ops_per_second"])) < 1:
        raise BenchmarkError(f"cannot measure the capacity of {case}: almost nothing succeeded: {result['errors']}")
    cpu_us = result["server_cpu_us_per_op"]
    log(f"{case}: capacity {rate:,.0f} a second, {cpu_us:,.0f} us of CPU time each, errors {result['errors']}")
    return rate


def spike(options: Namespace, case: Case, capacity: float, factor: float) -> Spike:
    """Offers half of the capacity, then `factor` times the capacity, and then half again. krita-bench audits it."""
    steps = [(0.5, BASELINE_SECONDS), (factor, ONSET_SECONDS), (factor, options.seconds), (0.5, options.recovery)]
    flags = [
        f"--schedule {','.join(f'{capacity * share}:{seconds}' for share, seconds in steps)}",
        f"--clients {CONNECTIONS} --threads {options.threads} --deadline-ms {options.deadline_ms}",
        *(f"--{flag}" for flag in ("cancel", "retry") if getattr(options, flag)),
        f"--timeout-ms {options.timeout_ms or options.deadline_ms}",
        f"--in-flight {_in_flight_max(options, case, capacity)}",
    ]
    with _cluster(options, case) as cluster, ExitStack() as stack:

        def start(words: str) -> Popen[str]:
            return stack.enter_context(spawn(*generators.command(cluster, words), stdout=PIPE, stderr=PIPE))

        quiet_words = _quiet_load(options, cluster) if isinstance(cluster, Krita) and options.quiet_rate else None
        terms = cluster.terms()
        flood = start(f"{case.words()} {' '.join(flags)}")
        assert flood.stderr
        # The first progress line ends the warm-up, however long the keys took to load.
        first_line = flood.stderr.readline()
        quiet = start(quiet_words) if quiet_words else None
        result = _result(cluster, flood, first_line)
        log(f"{case}, {factor:g} times: errors {result['errors']}")
        cluster.wait("all nodes to respond", cluster.terms)
        baseline, onset, peak, after = result["timeline"]["steps"]
        return Spike(
            *(case, capacity, factor, baseline, onset, peak, after),
            intervals=result["timeline"]["intervals"],
            quiet=_result(cluster, quiet)["timeline"]["steps"][0] if quiet else None,
            new_terms=cluster.terms() - terms,
            memory_bytes=max(map(peak_memory_bytes, cluster.pids())),
        )


def _in_flight_max(options: Namespace, case: Case, capacity: float) -> int:
    limit = HTTP1_CONNECTIONS_MAX if case.protocol == "rest-http1" else IN_FLIGHT_MAX
    if options.backlog_ms:
        return min(limit, max(CONNECTIONS, int(capacity * options.backlog_ms / 1000)))
    return limit


@contextmanager
def _cluster(options: Namespace, case: Case) -> Iterator[Krita | Etcd]:
    is_krita = case.system == "krita"
    # Preallocating segments of the default size would dominate the setup time.
    settings = {"pin_cpus": "off", "shards": 3 * options.cores, "segment_bytes": "16MiB"} if is_krita else {}
    setup = Setup(tls=is_krita, settings=settings, cpu_percent=options.cpu, memory_bytes=options.memory << 20)
    with launch(SYSTEMS[case.system], options, setup) as cluster:
        assert isinstance(cluster, Krita | Etcd)
        if isinstance(cluster, Krita):
            cluster.wait_for_leaders(options.cores)
            # The planner would transfer leaderships by load, which also raises the terms.
            cluster.control("cluster", "set", "balance", 0)
        yield cluster


def _quiet_load(options: Namespace, cluster: Krita) -> str:
    """Creates a token without a rate, and returns the arguments of its load, which is measured during the peak."""
    token = cluster.control("token", "create", "quiet", "--read=", "--write=", "--monitor")[0]["secret"]
    # The key size separates its keys from the flood's. It ends a second early, because it takes time to start.
    return (
        f"mixed --token {token} --keys 100 --key-size 20 --no-load --clients 1 --quiet --rate {options.quiet_rate} "
        f"--deadline-ms {options.deadline_ms} --warm-up {BASELINE_SECONDS + ONSET_SECONDS} "
        f"--seconds {options.seconds - 1}"
    )


def _result(cluster: Krita | Etcd, generator: Popen[str], first_line: str = "") -> Round:
    output, messages = generator.communicate()
    cluster.check_running()
    if generator.returncode != 0:
        reason = (first_line + messages).rpartition("krita-bench: ")[2].strip()
        raise BenchmarkError(f"krita-bench exited with {generator.returncode}: {reason}")
    return dict(json.loads(output)["rows"][0])
