"""Creating, using, rotating and revoking tokens with limited permissions."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from functools import partial
from typing import TypeVar

import pytest
from kritaclient import (
    AccessError,
    AsyncKritaClient,
    ConditionFailed,
    KritaClient,
    RateLimited,
    RequestError,
    UnavailableError,
)

T = TypeVar("T")


def once_known(call: Callable[[], T]) -> T:
    """Retries a call until the nodes accept a new token. A node accepts it only after writing it to its own disk."""
    deadline = time.monotonic() + 60
    while True:
        try:
            return call()
        except AccessError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def test_token_has_only_its_granted_permissions(client: KritaClient, prefix: str) -> None:
    client.put(prefix + "shop/a", "1")
    client.put(prefix + "till/a", "1")
    secret = client.create_token(read=[prefix + "shop/"])
    assert secret.startswith("krita_")
    assert secret not in repr(secret)
    with once_known(lambda: KritaClient(token=secret)) as reader:
        # A scan contacts every node.
        assert once_known(lambda: [item.key for item in reader.scan(prefix + "shop/")]) == [prefix + "shop/a"]
        assert reader.get(prefix + "shop/a") == "1"
        for refused in (
            lambda: reader.get(prefix + "till/a"),
            lambda: reader.put(prefix + "shop/a", "2"),
            lambda: list(reader.scan(prefix)),
            lambda: reader.create_token(read=[prefix + "shop/"]),
        ):
            with pytest.raises(AccessError, match="this token may not"):
                refused()
    client.revoke_token(secret.name)


def test_rotation_keeps_the_old_secret_valid(client: KritaClient, prefix: str) -> None:
    client.put(prefix + "a", "1")
    first = client.create_token(prefix + "name", read=[prefix], lifetime=3600)
    second = client.rotate_token(first.name, keep=60)
    assert first.name == second.name == prefix + "name"
    for secret in (first, second):
        with once_known(partial(KritaClient, token=secret)) as reader:
            assert once_known(partial(reader.get, prefix + "a")) == "1"
    with pytest.raises(ConditionFailed, match="another token"):
        client.create_token(first.name, read=[prefix])
    client.revoke_token(first.name)


def test_token_over_its_rate_is_told_when_to_retry(client: KritaClient, prefix: str) -> None:
    client.put(prefix + "large", "x" * 200_000)
    secret = client.create_token(read=[prefix])
    client.set_token_rate(secret.name, 1)
    with KritaClient(token=secret) as reader, pytest.raises(RateLimited) as raised:
        _ = [reader.get(prefix + "large") for _ in range(1_000)]
    assert (raised.value.retry_after or 0) > 10
    with pytest.raises(RequestError):
        client.set_token_rate(secret.name, 0)
    with pytest.raises(TypeError, match="must not be None"):
        client.set_token_rate(secret.name, None)  # type: ignore[arg-type]
    client.remove_token_rate(secret.name)
    client.revoke_token(secret.name)


def test_create_token_rejects_a_single_prefix_instead_of_a_list(client: KritaClient) -> None:
    with pytest.raises(TypeError, match="must be a list"):
        client.create_token(read="acct/")


def test_async_client_creates_and_revokes_a_token(prefix: str) -> None:
    async def main() -> None:
        async with AsyncKritaClient() as client:
            secret = await client.create_token(write=[prefix])
            deadline = time.monotonic() + 60
            while await client.get(prefix + "a") is None:
                assert time.monotonic() < deadline, "no node knows the token"
                with contextlib.suppress(AccessError):
                    async with AsyncKritaClient(token=secret) as writer:
                        await writer.put(prefix + "a", "1")
            await client.revoke_token(secret.name)

    asyncio.run(main())


def test_token_function_replaces_a_rejected_token(client: KritaClient, prefix: str) -> None:
    secret = client.create_token(read=[prefix])
    with once_known(lambda: KritaClient(token=secret)) as reader:
        once_known(lambda: list(reader.scan(prefix)))
    tokens = [secret, "expired"] * 2
    with KritaClient(token=tokens.pop) as reader:
        assert list(reader.scan(prefix)) == []

    async def main() -> None:
        loop = asyncio.get_running_loop()

        async def load() -> str:
            assert asyncio.get_running_loop() is loop
            return tokens.pop()

        async with AsyncKritaClient(token=load) as reader:
            assert [item async for item in reader.scan(prefix)] == []

    asyncio.run(main())
    assert tokens == []
    with pytest.raises(UnavailableError, match="cannot load the token: IndexError"):
        KritaClient(token=tokens.pop)
