"""Offers load through Krita's clients, by sending commands to the drivers of their conformance suite.

`tests/tests/processes/conformance/driver.rs` describes the commands. Rust's driver is in krita-peers.
"""

import bisect
import functools
import itertools
import json
import random
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from subprocess import PIPE, Popen

import machine
from machine import BenchmarkError
from options import ROOT, TARGET, peers_program
from results import Round
from systems.krita import Krita

CLIENTS = ["rust", "python", "typescript", "go", "java"]
JACKSON = ":".join(f"/usr/share/java/jackson-{name}.jar" for name in ("core", "databind", "annotations"))
KEYS = 10_000
INTERVAL_SECONDS = 0.25
TICK_SECONDS = 0.002
# An operation that is due for longer than this part of its deadline is not sent.
LAG_SHARE = 0.1
DRAIN_SECONDS = 60


def _put(_: int) -> str:
    return f'"op":"put","key":"k{random.randrange(KEYS)}","value":"{"v" * 100}"'


def _payment() -> str:
    payer, payee = random.sample(range(2 * KEYS), 2)
    return f'{{"op":"add","key":"a{payer}","delta":-1}},{{"op":"add","key":"a{payee}","delta":1}}'


def _checkout(number: int) -> str:
    order = f'{{"op":"put","key":"order/{number}","value":"{"v" * 600}","if_version":0}}'
    return f'"op":"transact","steps":[{order},{_payment()},{{"op":"send","queue":"mail","body":"{number}"}}]'


# Each returns the fields of the command with this number.
COMMANDS: dict[str, Callable[[int], str]] = {
    "puts": _put,
    "transfers": lambda _: f'"op":"transact","steps":[{_payment()}]',
    "checkouts": _checkout,
}


class Driver:
    """One client, and when and how each of its calls has ended."""

    def __init__(self, process: Popen[str], command: Callable[[int], str]) -> None:
        self._process = process
        self._command = command
        self._sent = 0
        self._ended: dict[int, tuple[float, str | None]] = {}
        threading.Thread(target=self._read, daemon=True).start()

    def connect(self, timeout: float) -> None:
        """Creates the client, which finds the cluster in its directory."""
        self._send(1, lambda _: f'"op":"connect","timeout":{timeout}')
        self._drain()
        if error := self._ended[0][1]:
            raise BenchmarkError(f"cannot connect the client: {error}")

    def closed_loop(self, concurrency: int, seconds: float) -> float:
        """Returns the successes per second."""
        first, end = self._sent, time.monotonic() + seconds
        while time.monotonic() < end:
            self._send(concurrency - self._sent + len(self._ended), self._command)
            time.sleep(TICK_SECONDS)
        self._drain()
        ends = (self._ended[number] for number in range(first, self._sent))
        return sum(at <= end and not error for at, error in ends) / seconds

    def open_loop(self, steps: list[tuple[float, int]], deadline: float) -> Round:
        """Offers each rate for its seconds, and returns a timeline like that of krita-bench."""
        starts = [0, *itertools.accumulate(seconds for _, seconds in steps)]
        schedule = [
            start + number / rate
            for start, (rate, seconds) in zip(starts, steps, strict=False)
            for number in range(int(rate * seconds))
        ]
        numbers: list[int | None] = []
        began = time.monotonic()
        while len(numbers) < len(schedule):
            now = time.monotonic() - began
            numbers += [None] * (bisect.bisect(schedule, now - LAG_SHARE * deadline) - len(numbers))
            count = bisect.bisect(schedule, now) - len(numbers)
            numbers += range(self._sent, self._sent + count)
            self._send(count, self._command)
            time.sleep(TICK_SECONDS)
        self._drain()
        ends = (None if number is None else self._ended[number] for number in numbers)
        calls = [(due, end and (end[0] - began, end[1])) for due, end in zip(schedule, ends, strict=True)]
        ticks = [number * INTERVAL_SECONDS for number in range(int(starts[-1] / INTERVAL_SECONDS) + 1)]
        return {"steps": periods(calls, starts, deadline), "intervals": periods(calls, ticks, deadline)}

    def _send(self, count: int, command: Callable[[int], str]) -> None:
        assert self._process.stdin
        numbers = range(self._sent, self._sent + count)
        self._sent += count
        self._process.stdin.write("".join(f'{{"id":{it},"session":"s",{command(it)}}}\n' for it in numbers))
        self._process.stdin.flush()

    def _read(self) -> None:
        assert self._process.stdout
        for reply in map(json.loads, self._process.stdout):
            self._ended[reply["id"]] = (time.monotonic(), reply.get("error", {}).get("class"))

    def _drain(self) -> None:
        machine.wait_until("the client's replies", lambda: len(self._ended) == self._sent, DRAIN_SECONDS)


# When a call was due, and, if it was sent, when it ended and with which class of error.
Call = tuple[float, tuple[float, str | None] | None]


def periods(calls: list[Call], bounds: list[float] | list[int], deadline: float) -> list[Round]:
    """Counts each call in the period in which it was due, and a success also in the one in which it has ended."""
    completed = sorted(end[0] for _, end in calls if end and not end[1])
    dues = [due for due, _ in calls]
    result = []
    for start, stop in itertools.pairwise(bounds):
        endings = Counter[str]()
        successes, rejections = list[float](), list[float]()
        for due, end in calls[bisect.bisect_left(dues, start) : bisect.bisect_left(dues, stop)]:
            if end is None:
                endings["not_sent"] += 1
            elif end[1] is None:
                successes.append(end[0] - due)
                endings["timely" if successes[-1] <= deadline else "late"] += 1
            elif end[1] == "OutcomeUnknown":
                endings["unknown"] += 1
            else:
                rejections.append(end[0] - due)
                endings["rejected"] += 1
        result.append(
            {
                **{name: endings[name] for name in ("timely", "late", "rejected", "unknown", "canceled", "not_sent")},
                "start_seconds": start,
                "seconds": stop - start,
                "offered": endings.total(),
                "completed": bisect.bisect_left(completed, stop) - bisect.bisect_left(completed, start),
                "p99_us": _p99_us(successes),
                "rejection_p99_us": _p99_us(rejections),
            }
        )
    return result


def _p99_us(latencies: list[float]) -> int | None:
    return int(1e6 * sorted(latencies)[len(latencies) * 99 // 100]) if latencies else None


@contextmanager
def connected(cluster: Krita, client: str, workload: str, timeout: float) -> Iterator[Driver]:
    """Starts a client whose calls have this timeout in seconds."""
    command = [peers_program(cluster.options), "driver"] if client == "rust" else build(client)
    with machine.spawn(*command, cwd=cluster.directory, stdin=PIPE, stdout=PIPE) as process:
        driver = Driver(process, COMMANDS[workload])
        driver.connect(timeout)
        yield driver


@functools.cache
def build(client: str) -> list[object]:
    """Compiles a client's driver, and returns its command. Python uses the installed package."""
    source, output = ROOT / "clients" / client, TARGET / "conformance" / client
    if client == "python":
        return [sys.executable, source / "tests/conformance_driver.py", "asyncio"]
    if client == "typescript":
        if not (source / "node_modules").is_dir():
            machine.run("npm", "ci", cwd=source)
        program = machine.run("node", source / "scripts/stage.js", source / "tests/conformance-driver.ts")
        return ["node", program.strip()]
    if client == "go":
        machine.run("env", "CGO_ENABLED=0", "go", "build", "-o", output, "./internal/conformance", cwd=source)
        return [output]
    paths = ["-sourcepath", "src/main/java", "-cp", JACKSON, "-d", output]
    machine.run("javac", *paths, "tools/ConformanceDriver.java", cwd=source)
    return ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{output}:{JACKSON}", "ConformanceDriver"]
