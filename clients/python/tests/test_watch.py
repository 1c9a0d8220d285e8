"""Watches and waits, blocking and with asyncio."""

from __future__ import annotations

import asyncio
import itertools
import logging
import signal
import subprocess
import sys
import threading
from collections import deque
from datetime import timedelta
from typing import Any, cast

import pytest
from kritaclient import (
    AccessError,
    AsyncKritaClient,
    HistoryGone,
    KritaClient,
    Put,
    RequestError,
    UnavailableError,
    ValueOmitted,
    Watch,
    _native,
)


def test_watch_delivers_the_initial_state_and_then_every_kind_of_change(client: KritaClient, prefix: str) -> None:
    client.put(prefix + "a", "1")
    with client.watch(prefix, initial=True) as watch:
        first = next(watch)
        assert (first.value, first.initial, first.ends_transaction) == (b"1", True, True)
        client.delete(prefix + "a")
        version = client.put(prefix + "a", "2", ttl=0.1)
        deleted, put, expired = itertools.islice(watch, 3)
    assert [(c.kind, c.value) for c in (deleted, put, expired)] == [("delete", None), ("put", "2"), ("expire", None)]
    assert put.version == version and put.expires_at is not None and not put.initial
    assert list(watch) == []


def test_single_key_watch_resumes_from_its_cursor(client: KritaClient, prefix: str) -> None:
    with client.watch(key=prefix + "a") as watch:
        saved = watch.cursor
    client.put(prefix + "ab", "another key")
    client.put(prefix + "a", "1")
    with client.watch(key=prefix + "a", after=saved) as watch:
        change = next(watch)
        assert (change.value, watch.cursor, watch.poll(0.05)) == (b"1", change.cursor, None)


def test_watch_delivers_all_changes_of_a_transaction_together(client: KritaClient, prefix: str) -> None:
    with client.watch(prefix) as watch:
        client.batch([Put(f"{prefix}{number}", "v") for number in range(20)], atomic=True)
        changes = next(watch.transactions())
    assert len(changes) == 20 and len({change.transaction for change in changes}) == 1


def test_only_values_above_64_kib_can_be_omitted(client: KritaClient, prefix: str) -> None:
    saved = client.watch(prefix).cursor
    client.put(prefix + "a", bytes(65 * 1024))
    client.put(prefix + "a", bytes(64 * 1024))
    client.delete(prefix + "a")
    large, small, _ = itertools.islice(client.watch(prefix, after=saved), 3)
    # The node may have buffered the large value before it was overwritten.
    assert large.kind == "put" and (large.value_omitted or large.value == bytes(65 * 1024))
    assert small.value == bytes(64 * 1024)


def test_history_gone_error_suggests_restarting_with_the_initial_state(client: KritaClient, prefix: str) -> None:
    with pytest.raises(HistoryGone, match="initial=True"):
        client.watch(prefix, since=timedelta(minutes=30))


def test_watch_requires_read_permission(client: KritaClient, prefix: str) -> None:
    with KritaClient(token=client.create_token(write=[prefix])) as writer, pytest.raises(AccessError):
        writer.watch(prefix)


@pytest.mark.parametrize(
    "arguments", [{"key": "k"}, {"initial": True, "after": "x"}, {"after": "no cursor"}, {"after": ""}, {"end": "a"}]
)
def test_invalid_arguments_are_rejected(client: KritaClient, arguments: dict[str, Any]) -> None:
    with pytest.raises(RequestError):
        client.watch("p/", **arguments)


def test_watch_continues_after_ctrl_c(client: KritaClient, prefix: str) -> None:
    watch = client.watch(prefix)

    def interrupted() -> None:
        threading.Timer(0.05, signal.raise_signal, [signal.SIGINT]).start()
        next(watch)

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    client.put(prefix + "a", "1")
    assert next(watch).value == "1"


@pytest.mark.parametrize("closed", ["watch", "client"])
def test_close_from_another_thread_ends_the_loop(closed: str, prefix: str) -> None:
    with KritaClient() as client:
        watch = client.watch(prefix)
        threading.Timer(0.05, watch.close if closed == "watch" else client.close).start()
        assert list(watch) == []


def test_wait_returns_the_change_or_the_unchanged_key(client: KritaClient, prefix: str) -> None:
    key = prefix + "a"
    assert client.wait(key, timeout=0) is None
    version = client.put(key, "1")
    assert client.wait(key) == "1"
    assert client.wait(key, after_version=version, timeout=0.05) == "1"
    threading.Timer(0.05, client.delete, [key]).start()
    assert client.wait(key, after_version=version) is None


def test_closing_the_client_ends_a_wait(prefix: str) -> None:
    client = KritaClient()
    threading.Timer(0.2, client.close).start()
    with pytest.raises((UnavailableError, RuntimeError), match="closed"):
        client.wait(prefix)


def test_cancelling_an_async_watch_read_loses_no_changes(prefix: str) -> None:
    async def main() -> None:
        async with AsyncKritaClient() as client:
            watch = client.watch(prefix)
            waiting = asyncio.ensure_future(client.wait(prefix + "a"))
            await client.put(prefix + "a", "0")
            assert await waiting == "0"
            for number in range(1, 30):
                await client.put(prefix + "a", str(number))
            values: list[int] = []
            while len(values) < 30:
                task = asyncio.ensure_future(anext(watch))
                await asyncio.wait([task], timeout=0.001)
                if not task.cancel():
                    values.append(int(task.result().value or -1))
            assert values == list(range(30))
            asyncio.get_running_loop().call_later(0.01, watch.close)
            assert [page async for page in watch.pages() if page.changes] == []

    asyncio.run(main())


def test_watch_command_exits_when_the_reader_of_its_output_exits(client: KritaClient, prefix: str) -> None:
    client.put(prefix, "v")
    command = [sys.executable, "-m", "kritaclient", "watch", prefix, "--initial"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None and process.stdout.readline().startswith(b"put")
            process.stdout.close()
            assert process.wait(60) == 0
        finally:
            process.kill()


class Scripted:
    """A native watch that replays pages, and is interrupted when it has none."""

    is_closed = False

    def __init__(self, *pages: list[tuple[Any, ...]]) -> None:
        self.pages = deque(pages)

    def step(self, timeout: float | None) -> Scripted:
        return self

    def wait(self) -> None:
        if not self.pages:
            raise KeyboardInterrupt

    def take_into(self, events: deque[Any]) -> None:
        events.extend(self.pages.popleft() if self.pages else [])


def test_reading_an_omitted_value_raises(client: KritaClient) -> None:
    native = Scripted([("put", b"a", None, 7, 9, True, False, None, "a"), ("progress", "a", 7, None)])
    change = next(Watch(client, cast(_native.Watch, native), None))
    with pytest.raises(ValueOmitted, match="version 7 of a"):
        _ = change.value


def test_interrupted_transaction_is_delivered_again(client: KritaClient) -> None:
    native = Scripted([("put", b"a", b"1", 7, 9, False, False, None, "a"), ("progress", "a", 6, None)])
    watch = Watch(client, cast(_native.Watch, native), "start")
    with pytest.raises(KeyboardInterrupt):
        next(watch.transactions())
    assert watch.cursor == "start"
    native.pages.append([("put", b"b", b"2", 7, 9, True, False, None, "b"), ("progress", "end", 7, None)])
    assert [change.key for change in next(watch.transactions())] == [b"a", b"b"]


def test_idle_watch_advances_its_cursor_and_reports_a_pause(
    client: KritaClient, caplog: pytest.LogCaptureFixture
) -> None:
    paused = [("progress", "later", 7, ("shard 3 is unavailable", [3], None))]
    watch = Watch(client, cast(_native.Watch, Scripted(paused, paused)), "start")
    with pytest.raises(KeyboardInterrupt):
        next(watch)
    assert watch.cursor == "later" and watch.pause is not None and watch.pause.shards == (3,)
    assert caplog.record_tuples == [("kritaclient", logging.WARNING, "the watch is paused: shard 3 is unavailable")]


def test_filter_reports_records_that_enter_and_leave(client: KritaClient, prefix: str) -> None:
    a, b = prefix + "a", prefix + "b"
    client.put(a, '{"open":true}')
    client.put(b, '{"open":false}')
    with client.watch(prefix, where="open = true", previous=True, initial=True) as watch:
        client.patch(b, {"note": "x" * 2000})
        client.patch(a, {"open": False})
        client.delete(a)
        client.patch(b, {"open": True, "note": None}, ttl=0.2)
        changes = [next(watch) for _ in range(4)]
    assert [change.kind for change in changes] == ["put", "leave", "put", "expire"]
    assert [change.key.text for change in changes] == [a, a, b, b]
    assert [changes[0].previous, changes[1].previous, changes[3].previous] == [None, '{"open":true}', '{"open":true}']
    assert changes[2].previous == '{"open":false,"note":"' + "x" * 2000 + '"}'


def test_filter_delivers_a_change_whose_previous_value_is_too_large(client: KritaClient, prefix: str) -> None:
    client.put_json(prefix + "a", {"open": True, "note": "x" * 70_000})
    with client.watch(prefix, where="open = true", previous=True) as watch:
        client.put_json(prefix + "a", {"open": False})
        change = next(watch)
    assert (change.kind, change.previous_omitted) == ("leave", True)
