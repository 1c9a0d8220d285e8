"""Transactions and atomic batches on a real cluster."""

from __future__ import annotations

import asyncio
import pickle
import threading
from collections.abc import Iterable
from contextlib import suppress
from functools import partial

import pytest
from kritaclient import (
    AsyncKritaClient,
    AsyncTransaction,
    ConditionFailed,
    Delete,
    Get,
    KritaClient,
    KritaError,
    ManyFailed,
    NotApplied,
    OutcomeUnknown,
    Put,
    RequestError,
    Result,
    Transaction,
    UnavailableError,
    Value,
)
from kritaclient.errors import DeadlineExceeded


def test_atomic_batch_is_all_or_nothing(client: KritaClient, prefix: str) -> None:
    keys = [f"{prefix}{number}" for number in range(20)]
    results = client.batch([Put(key, "1") for key in keys], atomic=True)
    assert len(results) == 20 and all(result.ok and result.version is None for result in results)
    with pytest.raises(ConditionFailed) as failed:
        client.batch([*(Put(key, "2") for key in keys[:-1]), Delete(keys[-1], if_value="9")], atomic=True)
    assert failed.value.operation == 19
    assert client.get_together(keys) == ["1"] * 20
    with pytest.raises(RequestError, match="cannot contain gets"):
        client.batch([Put(keys[0], "3"), Get(keys[1])], atomic=True)
    with pytest.raises(RequestError):
        client.batch([], atomic=True)


def test_atomic_batch_of_gets_returns_values_and_versions(client: KritaClient, prefix: str) -> None:
    version = client.put(prefix + "a", "1")
    operations = [Get(prefix + "a"), Get(prefix + "absent")]
    expected = [Result(operations[0], Value("1"), version, True), Result(operations[1], None, None, False)]
    assert client.batch(operations, atomic=True) == expected

    async def main() -> list[Result]:
        async with AsyncKritaClient() as other:
            return await other.batch(operations, atomic=True)

    assert asyncio.run(main()) == expected


def test_a_transaction_sees_its_own_changes(client: KritaClient, prefix: str) -> None:
    a, b = prefix + "a", prefix + "b"

    def change(t: Transaction) -> str:
        assert t.get(a) is None
        t.put(a, "1")
        t.put(b, "2")
        t.delete(b)
        seen = t.get_many([a, b])
        assert seen == ["1", None]
        assert client.get(a) is None, "buffered writes are not visible outside"
        return "done"

    assert client.transact(change) == "done"
    assert client.get_together([b, a, a]) == [None, "1", "1"]

    def abort(t: Transaction) -> None:
        t.put(a, "3")
        raise KeyError("enough")

    with pytest.raises(KeyError):
        client.transact(abort)
    assert client.get(a) == "1"


def test_retries_finish_if_reads_exceed_one_response(client: KritaClient, prefix: str) -> None:
    keys = [f"{prefix}{number}" for number in range(5)]
    client.put_many(dict.fromkeys(keys, b"x" * (4 << 20)))
    runs = 0

    def body(t: Transaction) -> int:
        nonlocal runs
        runs += 1
        found = [t.get(key) for key in keys]
        if runs <= 4:
            client.put(keys[0], b"y")
            client.put(keys[0], b"x" * (4 << 20))
        return sum(len(value or b"") for value in found)

    assert client.transact(body, timeout=60) == 5 << 22 and runs == 5


def test_exception_from_inconsistent_reads_is_retried(client: KritaClient, prefix: str) -> None:
    left, right = prefix + "left", prefix + "right"
    client.batch([Put(left, "100"), Put(right, "0")], atomic=True)
    runs: list[int] = []

    def count(t: Transaction) -> int:
        coins = int(t.get(left) or 0)
        if not runs:
            client.batch([Put(left, "0"), Put(right, "100")], atomic=True)
        runs.append(coins)
        coins += int(t.get(right) or 0)
        if coins != 100:
            raise ValueError(f"{coins} coins")
        return coins

    assert client.transact(count) == 100
    assert runs == [100, 0]


def test_invalid_key_from_inconsistent_reads_is_retried(client: KritaClient, prefix: str) -> None:
    """Two keys change between their reads, so the function computes an invalid key from the inconsistent values."""
    name, number = prefix + "name", prefix + "number"
    client.batch([Put(name, "a"), Put(number, "1")], atomic=True)
    runs = 0

    def body(t: Transaction) -> Value | None:
        nonlocal runs
        runs += 1
        found = t.get(name)
        if runs == 1:
            client.batch([Put(name, "b"), Put(number, "0")], atomic=True)
        # The key is empty, and so invalid, only if the two reads are inconsistent.
        return t.get(str(found) if str(t.get(number)) == ("1" if found == "a" else "0") else "")

    assert client.transact(body) is None
    assert runs == 2


def test_concurrent_transactions_lose_no_updates(client: KritaClient, prefix: str) -> None:
    """Four threads increment the same two keys. No increment is lost, and the keys stay equal."""
    left, right = prefix + "left", prefix + "right"

    def add(t: Transaction) -> None:
        for key in (left, right):
            t.put(key, str(int(t.get(key) or 0) + 1))

    def work() -> None:
        for _ in range(20):
            client.transact(add, timeout=120)

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    while any(thread.is_alive() for thread in threads):
        one, other = client.transact(lambda t: t.get_many([left, right]), timeout=120)
        assert one == other
    assert client.get_together([left, right]) == ["80", "80"]


def test_scan_prevents_phantoms(client: KritaClient, prefix: str) -> None:
    """Each thread scans the range, and inserts a key only if it has fewer than three."""

    def join(t: Transaction, name: str) -> bool:
        if len(t.scan(prefix, limit=3)) == 3:
            return False
        t.put(prefix + name, "here")
        return True

    joined: list[bool] = []

    def work(name: str) -> None:
        joined.append(client.transact(partial(join, name=name), timeout=120))

    threads = [threading.Thread(target=work, args=(str(number),)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (sum(joined), len(joined), len(list(client.scan(prefix)))) == (3, 8, 3)


def test_a_scan_sees_the_transactions_own_changes(client: KritaClient, prefix: str) -> None:
    client.put_many({prefix + name: name for name in "abcdef"})
    runs: list[Transaction] = []

    def change(t: Transaction) -> None:
        runs.append(t)
        if len(runs) == 2:
            raise KeyError("the range has changed")
        t.put(prefix + "aa", "new")
        t.delete(prefix + "b")
        t.put(prefix + "c", "changed")
        seen = {bytes(item.key): item.value for item in t.scan(prefix, limit=4)}
        assert list(seen) == [(prefix + name).encode() for name in ("a", "aa", "c", "d")]
        assert seen[(prefix + "c").encode()] == "changed"
        assert len(t.scan(prefix, keys_only=True)) == 6
        assert [item.key for item in t.scan(start=prefix + "e", end=prefix + "f")] == [prefix + "e"]
        assert t.get(prefix + "d") == "d"
        client.put(prefix + "e", "e")

    with pytest.raises(KeyError):
        client.transact(change, timeout=60)
    assert client.get(prefix + "aa") is None


def test_transaction_honors_its_timeout(silent_port: int) -> None:
    async def read(t: AsyncTransaction) -> None:
        await t.get("k")

    async def scan(t: AsyncTransaction) -> None:
        await t.scan("k")

    async def main() -> None:
        client = AsyncKritaClient(host="127.0.0.1", port=silent_port, timeout=600)
        for body in (read, scan):
            with pytest.raises(UnavailableError):
                await asyncio.wait_for(client.transact(body, timeout=0.1), 60)

    asyncio.run(main())


def test_failed_get_many_in_a_transaction_raises_not_applied(silent_port: int) -> None:
    async def read(t: AsyncTransaction) -> None:
        await t.get_many(["a", "b"])

    with pytest.raises(NotApplied):
        asyncio.run(AsyncKritaClient(host="127.0.0.1", port=silent_port).transact(read, timeout=0.1))


@pytest.mark.parametrize("error", [KeyError("torn"), UnavailableError("torn")])
def test_function_exception_is_replaced_if_its_reads_cannot_be_validated(
    client: KritaClient, prefix: str, error: Exception
) -> None:
    def body(t: Transaction) -> None:
        t.get_many([prefix + "a", prefix + "b"])
        # Reads until the transaction's deadline has passed.
        with suppress(NotApplied):
            for number in range(1_000_000):
                t.get(f"{prefix}{number}")
        raise error

    with pytest.raises(NotApplied) as raised:
        client.transact(body, timeout=0.2)
    assert raised.value is not error


def test_transaction_with_no_time_left_is_not_applied(client: KritaClient, prefix: str) -> None:
    with pytest.raises(DeadlineExceeded):
        client.transact(lambda t: t.put(prefix, "v"), timeout=0)


def test_stop_iteration_of_the_function_is_not_converted(client: KritaClient) -> None:
    with pytest.raises(StopIteration):
        client.transact(lambda t: next(iter(())))


def test_concurrent_async_transactions_are_serializable(prefix: str) -> None:
    async def main() -> None:
        async with AsyncKritaClient() as client:
            a, b = prefix + "a", prefix + "b"
            await client.batch([Put(a, "10"), Put(b, "0")], atomic=True)

            async def move(t: AsyncTransaction) -> None:
                has, gets = await t.get_many([a, b])
                t.put(a, str(int(has or 0) - 1))
                t.put(b, str(int(gets or 0) + 1))

            await asyncio.gather(*(client.transact(move, timeout=120) for _ in range(10)))
            assert await client.get_together([a, b]) == ["0", "10"]

            async def count(t: AsyncTransaction) -> None:
                t.put(prefix + "count", str(len(await t.scan(prefix, keys_only=True))))

            await asyncio.gather(*(client.transact(count, timeout=120) for _ in range(3)))
            assert await client.get(prefix + "count") == "3"

    asyncio.run(main())


def test_unknown_outcome_is_resolved(client: KritaClient, prefix: str) -> None:
    for number in range(5000):
        key = f"{prefix}{number}"
        try:
            client.put(key, "v", timeout=0.002)
        except OutcomeUnknown as error:
            assert error.write_id is not None
            error.message = "reworded by the caller"
            was_applied = error.resolve(timeout=20)
            assert was_applied == client.resolve(error) == (client.get(key) is not None)
            elsewhere = pickle.loads(pickle.dumps(error))
            assert (elsewhere.message, elsewhere.client) == (error.message, None)
            return
        except UnavailableError:
            continue
    pytest.fail("each write was answered within 2 ms, or none was sent")


def _unknown_of(results: Iterable[object]) -> OutcomeUnknown | None:
    return next((result for result in results if isinstance(result, OutcomeUnknown)), None)


def _unknown(error: KritaError) -> OutcomeUnknown | None:
    return _unknown_of(error.results if isinstance(error, ManyFailed) else [error])


def test_unknown_outcome_in_a_multi_key_write_is_resolved(client: KritaClient, prefix: str) -> None:
    def put_many(keys: list[str]) -> OutcomeUnknown | None:
        try:
            client.put_many(dict.fromkeys(keys, "v"), timeout=0.002)
        except KritaError as error:
            return _unknown(error)
        return None

    def batch(keys: list[str]) -> OutcomeUnknown | None:
        try:
            client.batch([Put(key, "v") for key in keys], timeout=0.002)
        except KritaError as error:
            return _unknown(error)
        return None

    for write in (put_many, batch):
        attempts = (write([f"{prefix}{number}/{part}" for part in range(8)]) for number in range(5000))
        error = next(filter(None, attempts))
        assert error.resolve(timeout=20) == client.resolve(error)


def test_asyncio_resolves_unknown_outcomes(prefix: str) -> None:
    async def main() -> None:
        async with AsyncKritaClient() as client:

            async def put(number: int) -> OutcomeUnknown | None:
                try:
                    await client.put(f"{prefix}{number}", "v", timeout=0.002)
                except KritaError as error:
                    return _unknown(error)
                return None

            async def put_many(number: int) -> OutcomeUnknown | None:
                try:
                    await client.put_many({f"{prefix}{number}/{part}": "v" for part in range(8)}, timeout=0.002)
                except KritaError as error:
                    return _unknown(error)
                return None

            async def batch(number: int) -> OutcomeUnknown | None:
                operations = [Put(f"{prefix}{number}/{part}", "v") for part in range(8)]
                try:
                    await client.batch(operations, timeout=0.002)
                except KritaError as error:
                    return _unknown(error)
                return None

            for write in (put, put_many, batch):
                attempts = (write(number) for number in range(5000))
                while (error := await next(attempts)) is None:
                    pass
                with pytest.raises(RequestError, match=r"client\.resolve"):
                    error.resolve()
                was_applied = await client.resolve(error, timeout=20)
                assert was_applied == await client.resolve(error)

    asyncio.run(main())


def test_unawaited_helper_inside_the_result_commits_nothing(client: KritaClient, prefix: str) -> None:
    async def credit(t: AsyncTransaction) -> None:
        t.add(prefix + "to", 1)

    async def transfer(t: AsyncTransaction) -> object:
        t.add(prefix + "from", -1)
        return "paid", {"credits": [credit(t)]}

    async def run() -> None:
        async with AsyncKritaClient() as asynchronous:
            await asynchronous.transact(transfer)

    with pytest.raises(TypeError, match="await every helper"):
        asyncio.run(run())
    assert client.get(prefix + "from") is None
