"""Increments a key by compare-and-swap from many concurrent clients until stdin closes, then prints the counts.

    increments.py KEY CLIENTS

The value is `COUNT NAME=DONE NAME=DONE ...`: the count, and for each client how many of its increments are in it. So a
client whose write had an unknown outcome learns from the next value whether it was applied, and each increment is
acknowledged exactly once. Prints `NAME ACKNOWLEDGED UNKNOWN` for each client.
"""

from __future__ import annotations

import contextlib
import sys
import threading
import time

from kritaclient import ConditionFailed, KritaClient, OutcomeUnknown, UnavailableError


class Counter:
    """One client, in a thread of its own."""

    def __init__(self, number: int, key: str, stop: threading.Event) -> None:
        self.name, self.key, self.stop = f"python-{number}", key, stop
        #: Every second client has a short timeout, which expires during leader elections.
        self.timeout = 0.5 if number % 2 else None
        self.acknowledged = self.unknown = 0
        #: An increment may have been applied, and may still be.
        self.is_pending = False
        self.error: BaseException | None = None

    def run(self) -> None:
        """Increments until it is stopped and the outcome of every increment is known."""
        try:
            with self.connect() as client:
                while self.is_pending or not self.stop.is_set():
                    # This attempt was not applied. An earlier pending write remains pending.
                    with contextlib.suppress(UnavailableError):
                        self.increment(client)
        except BaseException as error:
            self.error = error
            raise

    @staticmethod
    def connect() -> KritaClient:
        """Connects with retries, because the configured node may just have been killed."""
        deadline = time.monotonic() + 60
        while True:
            try:
                return KritaClient()
            except UnavailableError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.2)

    def increment(self, client: KritaClient) -> None:
        """Makes one attempt to increment the key."""
        found = client.get(self.key)
        words = found.text.split() if found is not None else ["0"]
        done = {name: int(count) for name, count in (word.split("=") for word in words[1:])}
        mine = done.get(self.name, 0)
        if mine != self.acknowledged:
            assert self.is_pending and mine == self.acknowledged + 1, f"{mine} of {self.acknowledged} increments"
            self.acknowledged, self.is_pending = mine, False
            return
        done[self.name] = mine + 1
        parts = (f"{name}={count}" for name, count in sorted(done.items()))
        value = " ".join([str(int(words[0]) + 1), *parts])
        try:
            version = found.version if found is not None else 0
            client.put(self.key, value, if_version=version, timeout=self.timeout)
        except ConditionFailed as failed:
            # The version has changed, so the pending write was either applied already or never will be.
            if self.is_pending and failed.current_version:
                self.resolve(client)
        except OutcomeUnknown:
            self.unknown += 1
            self.is_pending = True
        else:
            self.acknowledged, self.is_pending = mine + 1, False

    def resolve(self, client: KritaClient) -> None:
        """Determines the outcome of the pending increment, whose expected version is no longer current."""
        found = client.get(self.key)
        words = found.text.split()[1:] if found is not None else []
        mine = dict(word.split("=") for word in words).get(self.name, "0")
        assert int(mine) - self.acknowledged in (0, 1)
        self.acknowledged, self.is_pending = int(mine), False


def main(key: str, count: int) -> int:
    """Runs all clients."""
    stop = threading.Event()
    counters = [Counter(number, key, stop) for number in range(count)]
    threads = [threading.Thread(target=counter.run) for counter in counters]
    for thread in threads:
        thread.start()
    sys.stdin.read()
    stop.set()
    for thread in threads:
        thread.join()
    for counter in counters:
        print(counter.name, counter.acknowledged, counter.unknown)
    return 1 if any(counter.error for counter in counters) else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], int(sys.argv[2])))
