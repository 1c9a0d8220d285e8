"""The data and the clients of a soak test: old orders and their listings, and the open loops of krita-bench."""

import hashlib
import json
import math
import re
import signal
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from subprocess import PIPE
from threading import Thread
from typing import Any

import generators
from hosts import Host
from machine import BenchmarkError, expect, run, spawn
from results import Round

from workloads.soak.plan import Step
from workloads.soak.site import Site
from workloads.soak.verdict import MIB, Books

DATA_PER_CACHE = 10
OLD_ORDERS = "old_order/"
ORDER_BYTES_MIN = 600
ORDERS_PER_USER = 20
# After whole rates, this step starts one operation at its beginning, and no other.
IDLE_STEP = (0.1, 9)
PAUSE_AFTER_SECONDS = 6
# The timeout outlasts an election, so that few outcomes are unknown.
LIMITS = "--deadline-ms 5000 --retry"


class OpenLoop:
    """One krita-bench process for the whole run.

    When its schedule ends, krita-bench audits its data and then deletes it. So this class pauses the process in a last,
    idle step, which leaves time to examine the final state.
    """

    def __init__(self, site: Site, stack: ExitStack, words: str, steps: list[Step]) -> None:
        # The successes in each second so far.
        self.per_second: list[int] = []
        self.is_paused = False
        self._pause_second = sum(seconds for _, seconds in steps) + PAUSE_AFTER_SECONDS
        self._log = site.directory / f"{words.split()[0]}.log"
        self._output = self._log.with_suffix(".json")
        schedule = ",".join(f"{rate}:{seconds}" for rate, seconds in [*steps, IDLE_STEP])
        command = generators.command(site, f"{words} --clients 12 --warm-up 0 {LIMITS} --schedule {schedule}")
        with self._output.open("w") as output:
            self._process = stack.enter_context(spawn(*command, stdout=output, stderr=PIPE))
        self._reader = Thread(target=self._read_progress)
        self._reader.start()
        stack.callback(self._reader.join)
        stack.callback(self._process.kill)
        site.wait("krita-bench to start", lambda: self.per_second or self._process.poll(), 600)
        self.check()

    def check(self) -> None:
        """Fails if krita-bench has failed."""
        if status := self._process.poll():
            self._reader.join()
            raise BenchmarkError(f"krita-bench exited with {status}: {self._log.read_text()[-500:]}")

    def finish(self) -> Round:
        """Lets krita-bench compare the data with the outcomes of its operations, and returns its results."""
        self._process.send_signal(signal.SIGCONT)
        self._process.wait()
        self.check()
        return dict(json.loads(self._output.read_text())["rows"][0])

    def _read_progress(self) -> None:
        assert self._process.stderr
        with self._log.open("w", buffering=1) as log:
            for line in self._process.stderr:
                log.write(line)
                if found := re.search(r"clients +\d+ s +(\d+) ops", line):
                    self.per_second.append(int(found[1]))
                    if len(self.per_second) == self._pause_second:
                        self._process.send_signal(signal.SIGSTOP)
                        self.is_paused = True


def users(cache_mib: int) -> int:
    """Returns the number of users whose old orders are ten times the size of a node's caches."""
    return math.ceil(DATA_PER_CACHE * cache_mib * MIB / (ORDERS_PER_USER * ORDER_BYTES_MIN))


def old_orders(user: int) -> dict[str, dict[str, object]]:
    """Returns a user's old orders by their keys, newest first."""
    orders: dict[str, dict[str, object]] = {}
    for created in reversed(range(ORDERS_PER_USER)):
        key = f"{OLD_ORDERS}{{{user}}}/{created:02}"
        details = hashlib.shake_128(key.encode()).hexdigest(ORDER_BYTES_MIN // 2)
        orders[key] = {"user": user, "created": created, "details": details}
    return orders


def load(site: Site) -> None:
    """Stores and indexes the old orders."""
    site.control("index", "create", "old_orders", f"--prefix={OLD_ORDERS}", "--fields=user,created")
    path = site.directory / "orders.jsonl"
    with path.open("w") as file:
        for user in range(users(site.options.cache_mib)):
            for key, order in old_orders(user).items():
                print(json.dumps({"key": key, "value": json.dumps(order)}), file=file)
    run(*site.kritaclient("import", path))
    path.unlink()


def start_checkouts(site: Site, stack: ExitStack, steps: list[Step]) -> OpenLoop:
    """Opens an account for each user, and starts the checkouts."""
    checkouts = OpenLoop(site, stack, f"order --keys {users(site.options.cache_mib)}", steps)
    # The audit needs every job, and a fast machine exceeds the default limit.
    run(*site.kritaclient("queue", "configure", _order_queue(site), "--max-depth=0"))
    return checkouts


def list_orders(site: Site, host: Host, user: int) -> bool:
    """Lists a user's old orders, and returns whether the node has served them. Fails if they are wrong."""
    query = {"prefix": f"{OLD_ORDERS}{{{user}}}/", "where": f"user = {user}", "order_by": "created", "reverse": True}
    try:
        pages = [site.query(host, **query)]
        while pages[-1]["cursor"] and len(pages) <= ORDERS_PER_USER:
            pages.append(site.query(host, **query, cursor=pages[-1]["cursor"]))
    except BenchmarkError:
        return False
    listed = [(item["key"], item["json"]) for page in pages for item in page["items"]]
    expect(f"the listing of user {user} on {host.name}", listed, list(old_orders(user).items()))
    return True


def read_books(site: Site) -> Books:
    """Reads all orders and balances of an idle cluster, and checks that they agree."""
    queue = _order_queue(site)
    digest = hashlib.sha256()
    counts: Counter[str] = Counter()
    net_sales: Counter[int] = Counter()
    new_orders = f"{queue}_order/"
    for prefix in OLD_ORDERS, new_orders:
        for item in _stream(site, "scan", prefix):
            digest.update(f"{item['key']} {item['value']}\n".encode())
            counts[prefix] += 1
            if prefix == new_orders:
                order = json.loads(item["value"])
                net_sales[order["merchant"]] += 1
                net_sales[order["user"]] -= 1
    accounts = users(site.options.cache_mib)
    expect("the number of old orders", counts[OLD_ORDERS], accounts * ORDERS_PER_USER)
    jobs = sum(it["depth"] for it in _stream(site, "queue", "list") if it["name"] == queue)
    books = Books(site.integers("balance/"), net_sales, counts[new_orders], jobs, digest.hexdigest())
    expect("the number of accounts", len(books.balances), accounts)
    books.check()
    return books


def _order_queue(site: Site) -> str:
    # krita-bench names its queue at random, and its indexes and orders after the queue.
    names = [index["name"] for index in site.control("index", "list")]
    expect("the number of indexes", len(names), 3)
    (queue,) = (name.removesuffix("_created") for name in names if name.endswith("_created"))
    return str(queue)


def _stream(site: Site, *arguments: str) -> Iterator[dict[str, Any]]:
    with spawn(*site.kritaclient(*arguments), stdout=PIPE) as process:
        assert process.stdout
        yield from map(json.loads, process.stdout)
        expect(f"the exit status of kritaclient {' '.join(arguments)}", process.wait(), 0)
