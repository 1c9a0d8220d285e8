"""The clients' loops. Each runs in its own process, so that no latency includes a wait for Python's GIL."""

import itertools
import time
from collections.abc import Callable
from ctypes import c_bool
from functools import partial
from threading import Barrier
from typing import NamedTuple

from machine import BenchmarkError, expect

from workloads.documents.clients import Client
from workloads.documents.orders import key, order

BATCH_DOCUMENTS = 100
BYSTANDER_INTERVAL_SECONDS = 0.1
ATTEMPTS_MAX = 10

# The numbers and revisions of orders.
Work = list[tuple[int, int]]


class Request(NamedTuple):
    """A request's start on the monotonic clock, its latency including retries, and its failed attempts."""

    start: float
    seconds: float
    failures: int


_client: Client
_is_measuring: c_bool


def connect(open_client: Callable[[], Client], is_measuring: c_bool, connected: Barrier) -> None:
    """Opens the connection of this process, and waits for the others. `is_measuring` is in shared memory."""
    global _client, _is_measuring
    _client, _is_measuring = open_client(), is_measuring
    _client.get(key(0))  # Drivers connect lazily.
    connected.wait(120)


def insert(work: Work) -> list[Request]:
    """Inserts orders in batches."""
    batches = (work[at : at + BATCH_DOCUMENTS] for at in range(0, len(work), BATCH_DOCUMENTS))
    return [_send(partial(_client.insert, {key(n): order(n, revision) for n, revision in batch})) for batch in batches]


def put(work: Work) -> list[Request]:
    """Overwrites orders one at a time."""
    return [_send(partial(_client.put, key(number), order(number, revision))) for number, revision in work]


def get(work: Work) -> list[Request]:
    """Reads and verifies orders one at a time."""
    requests = []
    for number, revision in work:
        name, start = key(number), time.monotonic()
        found = _client.get(name)
        requests.append(Request(start, time.monotonic() - start, 0))
        expect(name, None if found is None else _client.decode(found), order(number, revision))
    return requests


def bystander() -> list[Request]:
    """Puts an unrelated key at a fixed rate. Latency counts from the schedule, which avoids coordinated omission."""
    requests: list[Request] = []
    for due in itertools.count(time.monotonic(), BYSTANDER_INTERVAL_SECONDS):
        if not _is_measuring.value:
            break
        time.sleep(max(0, due - time.monotonic()))
        failures = _send(partial(_client.put_unrelated, len(requests))).failures
        requests.append(Request(due, time.monotonic() - due, failures))
    return requests


def _send(write: Callable[[], None]) -> Request:
    """Retries a failed write, so that the final value of every key is known."""
    start, errors = time.monotonic(), []
    for failures in range(ATTEMPTS_MAX):
        try:
            write()
            return Request(start, time.monotonic() - start, failures)
        except _client.error as error:
            errors.append(error)
    raise BenchmarkError(f"cannot write in {ATTEMPTS_MAX} attempts: {errors[0]}")
