"""Argument and result conversion shared by the synchronous and asyncio clients."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from typing import Any, SupportsIndex, TypeVar, Union

from . import _native
from ._values import (
    ALL_KEYS,
    Add,
    AddSpread,
    Bytes,
    Data,
    Delete,
    Duration,
    Get,
    Item,
    Lock,
    LockList,
    MemberHealth,
    Operation,
    Patch,
    Persist,
    Put,
    Result,
    ShardVersion,
    Touch,
    Value,
)
from .errors import KritaError, ManyFailed, OutcomeUnknown, RequestError

T = TypeVar("T")

#: A CA certificate: a path, or PEM text.
CaCertificate = Union[str, bytes, "os.PathLike[str]"]

Pairs = Union[Mapping[Any, Bytes], Iterable[tuple[Bytes, Bytes]]]

_STRINGS = (str, bytes, bytearray, memoryview)
_OPERATIONS = (Put, Delete, Get, Add, AddSpread, Touch, Persist, Patch)


def handle(
    host: str | None,
    port: int | None,
    cluster_name: str | None,
    profile: str | os.PathLike[str] | None,
    nodes: str | Iterable[str],
    token: str | Callable[[], str] | None,
    token_file: str | os.PathLike[str] | None,
    ca: CaCertificate | None,
    insecure: bool,
    timeout: float | None,
) -> _native.Handle:
    """Creates the native client without connecting."""
    if token is not None and token_file is not None:
        raise RequestError("pass either token or token_file, not both")
    if insecure and ca is not None:
        raise RequestError("pass either ca or insecure=True, not both")
    if port is not None:
        if not isinstance(port, SupportsIndex):
            raise TypeError(f"port must be an integer, not {type(port).__name__}")
        if not 0 < port < 65536:
            raise RequestError(f"port must be from 1 to 65535, not {port}")
    is_text = isinstance(ca, (bytes, str)) and "-----BEGIN" in (ca if isinstance(ca, str) else ca.decode("latin-1"))
    pem = None
    if is_text and ca is not None:
        pem = ca.encode("ascii", "replace") if isinstance(ca, str) else bytes(ca)  # type: ignore[arg-type]
    path = None if ca is None or is_text else os.fsdecode(ca)
    return _native.Handle(
        profile=None if profile is None else os.fspath(profile),
        nodes=[nodes] if isinstance(nodes, str) else collection_of(nodes, "nodes"),
        host=host,
        port=port,
        cluster_name=cluster_name,
        token=token,
        token_file=None if token_file is None else os.fspath(token_file),
        ca_path=path,
        ca_pem=pem,
        insecure=insecure,
        timeout=timeout,
    )


def data_of(key: Bytes) -> bytes:
    """Returns the bytes that are stored for a key or a value."""
    if isinstance(key, str):
        return key.encode("utf-8")
    if isinstance(key, (bytes, bytearray, memoryview)):
        return bytes(key)
    raise TypeError(f"a key or value must be str or bytes, not {type(key).__name__}")


def seconds_of(duration: Duration | None) -> float | None:
    """Returns a duration as a number of seconds."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def collection_of(values: Iterable[T], name: str) -> list[T]:
    """Returns the argument ``name`` as a list. Rejects a lone string, which would be split into characters."""
    if isinstance(values, _STRINGS):
        raise TypeError(
            f"{name} must be a list or another collection, not {type(values).__name__}: "
            "wrap a single value in a list, as in ['acct/ed']"
        )
    return list(values)


class Distinct:
    """Removes duplicate keys, and remembers their original positions."""

    def __init__(self, keys: Iterable[Bytes]) -> None:
        places: dict[bytes, int] = {}
        self.keys: list[Bytes] = []
        self.positions: list[int] = []
        for key in collection_of(keys, "keys"):
            data = data_of(key)
            if data not in places:
                places[data] = len(self.keys)
                self.keys.append(data)
            self.positions.append(places[data])

    def spread(self, found: Sequence[T]) -> list[T]:
        """Returns one result per original key."""
        return [found[position] for position in self.positions]


def token_of(name: str | None, **lists: Iterable[Bytes]) -> tuple[str, dict[str, object]]:
    """Returns a new token's name, and its roles and prefixes in the native module's format."""
    listed = {key: collection_of(it, key) for key, it in lists.items()}
    for key, prefixes in listed.items():
        if key != "roles" and any(not prefix and prefix is not ALL_KEYS for prefix in prefixes):
            raise RequestError(f"a prefix in {key} must not be empty: for all keys, pass kritaclient.ALL_KEYS")
    return name or f"token-{secrets.token_hex(4)}", {**listed}


def pairs_of(pairs: Pairs) -> list[tuple[Bytes, Bytes]]:
    """Returns the items of a mapping, or the pairs of an iterable, as a list."""
    if isinstance(pairs, Mapping):
        return list(pairs.items())
    expected = "pairs must be a mapping or a collection of (key, value) tuples"
    if isinstance(pairs, _STRINGS):
        raise TypeError(f"{expected}, not {type(pairs).__name__}")
    listed = list(pairs)
    if any(isinstance(pair, _STRINGS) for pair in listed):
        raise TypeError(f"{expected}, not of strings: wrap a single pair in a list, as in [('key', 'value')]")
    return listed


def operations_of(operations: Iterable[Operation]) -> list[Operation]:
    """Returns the operations of a batch as a list, and rejects anything else."""
    expected = "operations must be a collection of Put, Delete, Get, Add, AddSpread, Touch, Persist and Patch objects"
    if isinstance(operations, (*_STRINGS, *_OPERATIONS)):
        raise TypeError(f"{expected}, not a single {type(operations).__name__}")
    listed = list(operations)
    for operation in listed:
        if not isinstance(operation, _OPERATIONS):
            raise TypeError(f"{expected}, but it contains a {type(operation).__name__}")
    return listed


def all_or_raise(results: Sequence[T | KritaError], client: object = None) -> list[T]:
    """Returns the results, or raises if any is an error: the error itself for a single result, else ``ManyFailed``."""
    good: list[T] = []
    errors: list[KritaError] = []
    for result in results:
        if isinstance(result, OutcomeUnknown):
            result.client = client
        if isinstance(result, KritaError):
            errors.append(result)
        else:
            good.append(result)
    if not errors:
        return good
    if len(results) == 1:
        raise errors[0]
    raise ManyFailed(
        f"{len(errors)} of {len(results)} operations failed; first error: {errors[0]}", results
    ) from errors[0]


def results_of(
    operations: Sequence[Operation],
    answers: Sequence[tuple[int | None, bool | None, Value | None] | KritaError],
    client: object = None,
) -> list[Result]:
    """Converts the native results of a batch, or raises if one is an error."""
    results: list[Result | KritaError] = [
        it if isinstance(it, KritaError) else Result(operation, version=it[0], existed=it[1], value=it[2])
        for operation, it in zip(operations, answers, strict=True)
    ]
    return all_or_raise(results, client)


def keys_read(operations: Sequence[Operation], atomic: bool) -> list[Bytes]:
    """Returns the keys of an atomic, read-only batch, or an empty list for any other batch."""
    keys = [operation.key for operation in operations if isinstance(operation, Get)]
    return keys if atomic and len(keys) == len(operations) else []


def results_read(operations: Sequence[Operation], values: Sequence[Value | None]) -> list[Result]:
    """Builds the results of a read-only batch."""
    return [
        Result(operation, value=value, version=None if value is None else value.version, existed=value is not None)
        for operation, value in zip(operations, values, strict=True)
    ]


def item_of(parts: tuple[bytes, Value]) -> Item:
    """Converts one native scan item."""
    key, value = parts
    return Item(Data(key), value)


def members_of(reports: Sequence[dict[str, Any]]) -> list[MemberHealth]:
    """Converts the native health reports."""
    return [MemberHealth(**{**member, "problems": tuple(member.get("problems", ()))}) for member in reports]


def locks_of(locks: Sequence[dict[str, Any]], unreachable_shards: Sequence[int], truncated: bool) -> LockList:
    """Converts the native lock listing."""
    converted = [Lock(**{**lock, "key": None if lock["key"] is None else Data(lock["key"])}) for lock in locks]
    return LockList(converted, list(unreachable_shards), truncated)


def versions_of(scan: _native.Scan) -> dict[int, ShardVersion]:
    """Converts a scan's per-shard log positions."""
    return {
        shard: ShardVersion(applied_index, Data(start), is_newer, is_stale)
        for shard, applied_index, start, is_newer, is_stale in scan.versions()
    }
