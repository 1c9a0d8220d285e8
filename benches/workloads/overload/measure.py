"""Measures a capacity or a spike. Each gets a new cluster, so that it inherits no backlog and no peak of memory."""

import json
import time
from argparse import Namespace
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from subprocess import PIPE, Popen

import generators
from machine import BenchmarkError, peak_memory_bytes, spawn
from results import Round, log
from systems import SYSTEMS
from systems.cluster import Setup, launch
from systems.etcd import Etcd
from systems.krita import Krita

from workloads.overload import clients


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
    **dict.fromkeys(clients.CLIENTS, ""),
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
    quiet: dict[str, Round]
    new_terms: int
    memory_bytes: int


def capacity(options: Namespace, case: Case) -> tuple[float, float | None]:
    """Returns the operations per second of a closed loop, and the share of them that remains beside a quiet token."""
    concurrency = WORKLOADS[case.workload].concurrency
    with _cluster(options, case) as cluster, ExitStack() as stack:
        driver = _driver(options, case, cluster, stack)

        def closed_loop() -> float:
            if driver:
                return driver.closed_loop(concurrency, options.seconds)
            load = f"--clients {concurrency} --threads {options.threads} --seconds {options.seconds}"
            result = generators.workload(cluster, f"{case.words()} {load}")
            log(f"{case}: {result['server_cpu_us_per_op'] or 0:,.0f} us of CPU time each, errors {result['errors']}")
            return float(result["ops_per_second"])

        if (rate := closed_loop()) < 1:
            raise BenchmarkError(f"cannot measure the capacity of {case}: almost nothing succeeded")
        shared = None
        if options.sharing and (quiet := _quiet_loads(options, cluster, 0, 10 * options.seconds)):
            with ExitStack() as beside:
                for words in quiet.values():
                    beside.enter_context(_start(cluster, words))
                shared = closed_loop()
            # A token counts as active for a while. The second run alone cancels a drift, as from growing data.
            time.sleep(BASELINE_SECONDS)
            shared /= (rate + closed_loop()) / 2
    log(f"{case}: capacity {rate:,.0f} a second")
    return rate, shared


def spike(options: Namespace, case: Case, capacity: float, factor: float) -> Spike:
    """Offers half of the capacity, then `factor` times the capacity, and then half again. krita-bench audits it."""
    shares = [(0.5, BASELINE_SECONDS), (factor, ONSET_SECONDS), (factor, options.seconds), (0.5, options.recovery)]
    steps = [(capacity * share, seconds) for share, seconds in shares]
    flags = [
        f"--schedule {','.join(f'{rate}:{seconds}' for rate, seconds in steps)}",
        f"--clients {CONNECTIONS} --threads {options.threads} --deadline-ms {options.deadline_ms}",
        *(f"--{flag}" for flag in ("cancel", "retry") if getattr(options, flag)),
        f"--timeout-ms {options.timeout_ms or options.deadline_ms}",
        f"--in-flight {_in_flight_max(options, case, capacity)}",
    ]
    with _cluster(options, case) as cluster, ExitStack() as stack:
        # They end a second early, because they take time to start.
        quiet_loads = _quiet_loads(options, cluster, BASELINE_SECONDS + ONSET_SECONDS, options.seconds - 1)

        def start_quiet() -> dict[str, Popen[str]]:
            return {name: stack.enter_context(_start(cluster, words)) for name, words in quiet_loads.items()}

        terms = cluster.terms()
        if driver := _driver(options, case, cluster, stack):
            quiet = start_quiet()
            timeline = driver.open_loop(steps, options.deadline_ms / 1000)
        else:
            flood = stack.enter_context(_start(cluster, f"{case.words()} {' '.join(flags)}"))
            assert flood.stderr
            # The first progress line ends the warm-up, however long the keys took to load.
            first_line = flood.stderr.readline()
            quiet = start_quiet()
            result = _result(cluster, flood, first_line)
            log(f"{case}, {factor:g} times: errors {result['errors']}")
            timeline = result["timeline"]
        cluster.wait("all nodes to respond", cluster.terms)
        baseline, onset, peak, after = timeline["steps"]
        return Spike(
            *(case, capacity, factor, baseline, onset, peak, after),
            intervals=timeline["intervals"],
            quiet={name: _result(cluster, it)["timeline"]["steps"][0] for name, it in quiet.items()},
            new_terms=cluster.terms() - terms,
            memory_bytes=max(map(peak_memory_bytes, cluster.pids())),
        )


def _driver(options: Namespace, case: Case, cluster: Krita | Etcd, stack: ExitStack) -> clients.Driver | None:
    """Connects and warms up the case's client, if it has one."""
    if case.protocol not in clients.CLIENTS:
        return None
    assert isinstance(cluster, Krita)
    timeout = (options.timeout_ms or options.deadline_ms) / 1000
    # The client opens its connections without the quota, which hundreds of TLS handshakes at once would exceed.
    cluster.lift_cpu_quotas()
    driver = stack.enter_context(clients.connected(cluster, case.protocol, case.workload, timeout))
    driver.closed_loop(WORKLOADS[case.workload].concurrency, WARM_UP_SECONDS)
    cluster.restore_cpu_quotas()
    driver.closed_loop(WORKLOADS[case.workload].concurrency, WARM_UP_SECONDS)
    return driver


def _start(cluster: Krita | Etcd, words: str) -> AbstractContextManager[Popen[str]]:
    return spawn(*generators.command(cluster, words), stdout=PIPE, stderr=PIPE)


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


def _quiet_loads(options: Namespace, cluster: Krita | Etcd, warm_up: int, seconds: int) -> dict[str, str]:
    """Creates a token without a rate, and returns the arguments of its gets and of its puts."""
    if not isinstance(cluster, Krita) or not options.quiet_rate:
        return {}
    token = cluster.control("token", "create", "quiet", "--read=:all:", "--write=:all:", "--monitor")[0]["secret"]
    load = (
        f"--token {token} --keys 20 --clients 1 --quiet --rate {options.quiet_rate} "
        f"--deadline-ms {options.deadline_ms} --warm-up {warm_up} --seconds {seconds}"
    )
    # The key sizes separate their keys from the flood's.
    return {"get": f"get --key-size 20 {load}", "put": f"put --key-size 21 --no-load {load}"}


def _result(cluster: Krita | Etcd, generator: Popen[str], first_line: str = "") -> Round:
    output, messages = generator.communicate()
    cluster.check_running()
    if generator.returncode != 0:
        reason = (first_line + messages).rpartition("krita-bench: ")[2].strip()
        raise BenchmarkError(f"krita-bench exited with {generator.returncode}: {reason}")
    return dict(json.loads(output)["rows"][0])
