"""The conformance suite's driver of the blocking client (argument ``python``) or the asyncio client (``asyncio``).

``tests/tests/processes/conformance/driver.rs`` describes the commands. Both clients share the coroutines below. With
the blocking client they never suspend, and each command has a thread. A cancelable command runs in the main thread,
and is canceled as by Ctrl-C.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
import queue
import signal
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Coroutine
from typing import Any

from kritaclient import (
    AlreadyApplied,
    AsyncKritaClient,
    KritaClient,
    KritaError,
    LockTimeout,
    ManyFailed,
    NotApplied,
    OutcomeUnknown,
    Put,
)

Command = dict[str, Any]

IS_ASYNC = sys.argv[1:] == ["asyncio"]

#: The error classes that all clients have. An error is reported as the most specific of them.
CLASSES = {
    *("AccessError", "ConditionFailed", "IntegerOverflow", "JobLost", "LockLost", "NotAnInteger", "OutOfBounds"),
    *("IndexBuildFailed", "KeyReused"),
    *("OutcomeUnknown", "QueueFull", "RequestError", "UnavailableError", "UniqueViolation", "WriteConditionFailed"),
}

printing = threading.Lock()


async def done(result: object) -> Any:  # noqa: ANN401
    """Returns the result of a call of either client."""
    return await result if inspect.isawaitable(result) else result


def run_blocking(coroutine: Coroutine[Any, Any, object]) -> object:
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("the blocking client has suspended")


def callback(function: Callable[[Any], Coroutine[Any, Any, object]]) -> Callable[[Any], object]:
    return function if IS_ASYNC else lambda argument: run_blocking(function(argument))


async def all_of(items: Any) -> list[Any]:  # noqa: ANN401
    return [item async for item in items] if IS_ASYNC else list(items)


async def next_of(items: Any) -> Any:  # noqa: ANN401
    return await anext(items, None) if IS_ASYNC else next(items, None)


def pick(command: Command, *names: str) -> Command:
    return {name: command[name] for name in names if name in command}


def text(data: object) -> str | None:
    return data.decode() if isinstance(data, bytes) else None if data is None else str(data)


def decoded(command: Command) -> Command:
    """Converts the strings that stand for integers and bytes."""
    integers = {name: int(value) for name, value in pick(command, "delta", "at_least").items()}
    encoded = pick(command, "key", "value", "prefix") if command.get("hex") else {}
    return {**command, **integers, **{name: bytes.fromhex(value) for name, value in encoded.items()}}


def shown(command: Command, data: bytes | None) -> str | None:
    return data.hex() if data is not None and command.get("hex") else text(data)


def pairs(command: Command, items: list[Any]) -> object:
    return [[shown(command, key), shown(command, value)] for key, value in items]


def describe(error: Exception) -> Command:
    if isinstance(error, AlreadyApplied):
        return {"class": "AlreadyApplied"}
    names = [kind.__name__ for kind in type(error).__mro__ if kind.__name__ in CLASSES]
    return {
        "class": names[0] if isinstance(error, NotApplied | OutcomeUnknown) and names else "unexpected",
        "message": repr(error),
        "key": text(getattr(error, "key", None)),
        "index": getattr(error, "index", None),
        "current_version": getattr(error, "current_version", None),
        "lock_held": getattr(error, "lock_held", None),
    }


class Session:
    """A client and its latest resources."""

    client: Any
    lock: Any
    watch: Any
    snapshot: Any
    job: Any
    unknown: KritaError
    cancel: Callable[[], object]

    def __init__(self) -> None:
        event = asyncio.Event if IS_ASYNC else threading.Event
        self.paused, self.resumed, self.cancelable, self.stop = event(), event(), event(), event()
        mailbox: Any = asyncio.Queue if IS_ASYNC else queue.Queue
        self.started_jobs, self.job_endings = mailbox(), mailbox()

    async def reply(self, command: Command) -> None:
        try:
            if command.get("cancelable"):
                self.allow_cancel()
            reply: Command = {"result": await self.execute(decoded(command))}
        except (asyncio.CancelledError, KeyboardInterrupt):
            reply = {"error": {"class": "Canceled"}}
        except Exception as error:
            if isinstance(error, OutcomeUnknown):
                self.unknown = error
            reply = {"error": describe(error)}
        with printing:
            print(json.dumps({"id": command["id"], **reply}), flush=True)

    def allow_cancel(self) -> None:
        task, thread = asyncio.current_task() if IS_ASYNC else None, threading.get_ident()
        self.cancel = task.cancel if task else lambda: signal.pthread_kill(thread, signal.SIGINT)
        self.cancelable.set()

    async def execute(self, command: Command) -> object:
        key, timeout = command.get("key"), pick(command, "timeout")
        writing = pick(command, "if_version", "at_least", "timeout", "idempotency_key")
        match command["op"]:
            case "connect":
                options = pick(command, "timeout", "token", "token_file", "profile")
                if "only_token" in command:
                    tokens: queue.SimpleQueue[str] = queue.SimpleQueue()
                    tokens.put(command["only_token"])
                    options["token"] = tokens.get
                self.client = await AsyncKritaClient(**options).__aenter__() if IS_ASYNC else KritaClient(**options)
            case "close":
                await done(self.client.close())
            case "get":
                return shown(command, await done(self.client.get(key, **timeout)))
            case "wait":
                return text(await done(self.client.wait(key, **timeout)))
            case "put":
                await done(self.client.put(key, command["value"], **writing))
            case "add":
                return str(await done(self.client.add(key, command["delta"], **writing)))
            case "batch":
                return await self.batch([Put(**step) for step in command["steps"]])
            case "add_spread":
                await done(self.client.add_spread(key, command["delta"], **writing))
            case "get_total":
                return str(await done(self.client.get_total(key, **timeout)))
            case "move_total":
                return str(await done(self.client.move_total(key, command["to"], **timeout)))
            case "delete":
                await done(self.client.delete(key))
            case "scan":
                return pairs(command, await all_of(self.client.scan(command["prefix"])))
            case "query":
                items = await all_of(self.client.query(command["prefix"], where=command["where"]))
                return [text(item.key) for item in items]
            case "was_applied":
                return await done(self.client.was_applied(command["idempotency_key"]))
            case "resolve":
                return await done(self.client.resolve(self.unknown))
            case "transact":
                return await self.transact(command)
            case "await_pause":
                await done(self.paused.wait())
            case "resume":
                self.resumed.set()
            case "lock":
                lock = self.client.lock(key, command["ttl"], **timeout)
                with contextlib.suppress(LockTimeout):
                    self.lock = await lock.__aenter__() if IS_ASYNC else lock.__enter__()
                    return lock.fencing_number
            case "held":
                return bool(self.lock)
            case "await_loss":
                await done(self.lock.wait_lost())
            case "release":
                end = getattr(self.lock, "__exit__", None) or self.lock.__aexit__
                await done(end(None, None, None))
                return True
            case "watch":
                self.watch = self.client.watch(command["prefix"], **pick(command, "after"))
                await done(self.client.put(command["put"], "") if "put" in command else self.watch)
            case "next_change":
                if (change := await next_of(self.watch)) is not None:
                    key, value = text(change.key), text(change.value)
                    return {"kind": change.kind, "key": key, "value": value, "cursor": change.cursor}
            case "receive":
                jobs = self.client.queue(command["queue"]).receive(visibility=command["visibility"])
                try:
                    job = await next_of(jobs)
                finally:
                    jobs.close()
                if job is not None:
                    self.job = job
                    return {"body": job.text, "attempts": job.attempts}
            case "ack":
                await done(self.job.ack())
            case "send":
                await done(self.client.queue(command["queue"]).send(command["body"]))
            case "work":
                handlers = {command["queue"]: callback(self.settle if command.get("settle") else self.handle)}
                await done(self.client.work(handlers, stop=self.stop, **pick(command, "visibility", "concurrency")))
            case "next_job":
                return await done(self.started_jobs.get())
            case "finish_job":
                self.job_endings.put_nowait(command)
            case "stop_work":
                self.stop.set()
            case "cancel":
                await done(self.cancelable.wait())
                self.cancelable.clear()
                self.cancel()
            case _:
                return await self.report(command)
        return None

    async def batch(self, puts: list[Put]) -> object:
        try:
            return [None for _ in await done(self.client.batch(puts))]
        except ManyFailed as failure:
            return [describe(it)["class"] if isinstance(it, KritaError) else None for it in failure.results]

    async def report(self, command: Command) -> object:
        prefix, name, field = command.get("prefix"), command.get("name"), command.get("field")
        match command["op"]:
            case "snapshot":
                snapshot = self.client.snapshot(prefix)
                self.snapshot = await snapshot.__aenter__() if IS_ASYNC else snapshot.__enter__()
            case "close_snapshot":
                await done((self.snapshot.__aexit__ if IS_ASYNC else self.snapshot.__exit__)(None, None, None))
            case "loop":
                consistency = "per_key" if command["per_key"] else "linearizable"
                scan = self.client.scan(prefix, page_items=20, consistency=consistency)
                items = [await next_of(scan)]
                await done(self.client.put(command["key"], command["value"]))
                return text((items if command["stop"] else await all_of(scan))[-1].value)
            case "snapshot_get":
                return text(await done(self.snapshot.get(command["key"])))
            case "snapshot_sum":
                return str(sum(int(item.value) for item in await all_of(self.snapshot.scan(prefix))))
            case "page":
                query = self.client.query(
                    prefix, order_by=field, **pick(command, "where", "reverse", "limit", "cursor")
                )
                return {"keys": [text(item.key) for item in await all_of(query)], "cursor": query.cursor or ""}
            case "delete_range":
                return await done(self.client.delete_range(command["key"], command["to"]))
            case "delete_prefix":
                return await done(self.client.delete_prefix(prefix, delete_queues=command["queues"]))
            case "aggregate":
                groups = await done(self.client.aggregate(prefix, where=command["where"], group_by=name, sum=field))
                return [[group.key[name], group.count, str(group.sum[field])] for group in groups]
            case "create_index":
                await done(self.client.create_index(name, **pick(command, "prefix", "field", "unique")))
                if not command.get("unique"):
                    await done(self.client.wait_for_index(name))
            case "catch_up":
                now, pages, sizes = await done(self.watch.current_version()), self.watch.pages(), []
                while True:
                    page = await next_of(pages)
                    sizes += [len(page.changes)] if page.consistent else []
                    if page.resolved_version >= now:
                        return sizes
            case "idle_cursor":
                pages = self.watch.pages()
                while (cursor := (await next_of(pages)).cursor) == command["after"]:
                    pass
                return cursor
            case _:
                raise ValueError(f"unknown command: {command}")
        return None

    async def settle(self, job: Any) -> None:  # noqa: ANN401
        async def body(t: Any) -> None:  # noqa: ANN401
            t.add(job.text, 1)
            job.within(t).ack()

        await done(self.client.transact(callback(body)))

    async def handle(self, job: Any) -> None:  # noqa: ANN401
        self.started_jobs.put_nowait({"body": job.text, "attempts": job.attempts})
        ending = await done(self.job_endings.get())
        if ending.get("fail"):
            raise RuntimeError("the handler has failed")
        if "steps" in ending:
            try:
                await self.transact(ending)
            except KritaError as error:
                # The worker must find a limit among the causes of an error too.
                raise RuntimeError("cannot continue") from error

    async def transact(self, command: Command) -> object:
        async def body(t: Any) -> object:  # noqa: ANN401
            reads: list[object] = []
            for step in map(decoded, command["steps"]):
                match step["op"]:
                    case "get":
                        reads.append(shown(step, await done(t.get(step["key"]))))
                    case "scan":
                        reads.append(pairs(step, await done(t.scan(step["prefix"]))))
                    case "delete":
                        t.delete(step["key"])
                    case "put":
                        t.put(step["key"], step["value"], **pick(step, "if_version"))
                    case "add":
                        t.add(step["key"], step["delta"], **pick(step, "at_least"))
                    case "add_spread":
                        t.add_spread(step["key"], step["delta"])
                    case "get_total":
                        reads.append(str(await done(t.get_total(step["key"]))))
                    case "patch":
                        await done(t.patch(step["key"], {"n": 1}))
                    case "patch_or_create":
                        await done(t.patch(step["key"], {"n": 1}, create=True))
                    case "increment":
                        t.put(step["key"], str(int(await done(t.get(step["key"])) or 0) + step["delta"]))
                    case "send":
                        self.client.queue(step["queue"]).within(t).send(step["body"])
                    case "ack":
                        self.job.within(t).ack()
                    case "pause":
                        self.paused.set()
                        await done(self.resumed.wait())
                    case _:
                        raise ValueError(f"unknown step: {step}")
            return reads

        options = pick(command, "timeout", "idempotency_key", "request")
        fence = {"fence": self.lock} if command.get("fenced") else {}
        return await done(self.client.transact(callback(body), **fence, **options))


sessions: defaultdict[str, Session] = defaultdict(Session)


async def serve_asyncio() -> None:
    # The overload benchmark sends thousands of commands a second, too many to read each in a thread.
    lines = asyncio.StreamReader(limit=1 << 30)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    tasks: set[asyncio.Task[None]] = set()
    async for line in lines:
        command = json.loads(line)
        tasks.add(task := asyncio.create_task(sessions[command["session"]].reply(command)))
        task.add_done_callback(tasks.discard)


def serve_blocking() -> None:
    for_main_thread: queue.SimpleQueue[Coroutine[Any, Any, None] | None] = queue.SimpleQueue()

    def read() -> None:
        for command in map(json.loads, sys.stdin):
            reply = sessions[command["session"]].reply(command)
            if command.get("cancelable"):
                for_main_thread.put(reply)
            else:
                threading.Thread(target=run_blocking, args=[reply], daemon=True).start()
        for_main_thread.put(None)

    # A process that a shell has started in the background inherits an ignored SIGINT.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    threading.Thread(target=read, daemon=True).start()
    while reply := for_main_thread.get():
        run_blocking(reply)


if __name__ == "__main__":
    if IS_ASYNC:
        asyncio.run(serve_asyncio())
    else:
        serve_blocking()
