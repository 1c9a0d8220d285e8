"""The native module: private to this package."""

from asyncio import Future
from collections import deque
from collections.abc import Callable, Sequence
from os import PathLike
from typing import Any, Generic, NoReturn, TypeAlias, TypeVar, final

from ._values import Bytes, Duration, Value, _Expiry
from .errors import KritaError

_T = TypeVar("_T", covariant=True)

__all__ = [
    "VERSION",
    "Attempt",
    "Call",
    "Completions",
    "Handle",
    "Lock",
    "Query",
    "Scan",
    "Snapshot",
    "Task",
    "Watch",
    "error_table",
    "merge_patch",
    "run_command",
]

VERSION: str

#: The items, the cursor and the fields of the explanation.
_Page: TypeAlias = tuple[list[tuple[bytes, Value]], str | None, tuple[str | None, int, int, bool]]
_Path: TypeAlias = str | Sequence[str]

def merge_patch(key: bytes, current: bytes | None, patch: bytes) -> bytes: ...
def error_table() -> list[tuple[int, str, int, bool, str, str]]: ...
def run_command(arguments: Sequence[str]) -> NoReturn: ...

@final
class Call(Generic[_T]):
    def __class_getitem__(cls, key: Any) -> Any: ...  # noqa: ANN401
    def wait(self) -> _T: ...
    def wait_into(self, taken: deque[Any]) -> None: ...
    def start(self, completions: Completions, future: Future[Any]) -> Task: ...

@final
class Task:
    def abort(self) -> None: ...

@final
class Completions:
    def __new__(cls, schedule: Callable[..., object]) -> Completions: ...
    def deliver(self) -> None: ...

@final
class Scan:
    def versions(self) -> list[tuple[int, int, bytes, bool, bool]]: ...
    def step(self) -> Call[list[tuple[bytes, Value]]]: ...

@final
class Query:
    def __new__(
        cls,
        prefix: Bytes | None,
        start: Bytes | None,
        end: Bytes | None,
        condition: str | tuple[Any, ...] | None,
        consistency: str,
        timeout: float | None,
    ) -> Query: ...
    def returning(
        self,
        *,
        select: Sequence[_Path],
        order_by: _Path | None,
        reverse: bool,
        keys_only: bool,
        page_items: int,
        use_index: bool,
    ) -> Query: ...

@final
class Watch:
    @property
    def is_closed(self) -> bool: ...
    def step(self, timeout: float | None) -> Call[None]: ...
    def take_into(self, events: deque[Any]) -> None: ...
    def close(self) -> None: ...

@final
class Snapshot:
    def begin(self) -> Call[None]: ...
    def end(self) -> None: ...
    def get(self, key: Bytes, timeout: float | None) -> Call[Value | None]: ...
    def get_many(self, keys: Sequence[Bytes], timeout: float | None) -> Call[list[Value | KritaError | None]]: ...
    def scan(
        self,
        *,
        prefix: Bytes | None,
        start: Bytes | None,
        end: Bytes | None,
        keys_only: bool,
        reverse: bool,
        limit: int | None,
        page_items: int,
        timeout: float | None,
    ) -> Scan: ...
    def query_page(self, query: Query, cursor: str | None, limit: int | None) -> Call[_Page]: ...
    def count(self, query: Query) -> Call[int]: ...

@final
class Lock:
    @property
    def number(self) -> int: ...
    def remaining(self) -> float: ...
    def wait_lost(self, timeout: Duration | None) -> Call[bool]: ...
    def release(self) -> Call[bool]: ...

@final
class Attempt:
    def get_many(self, keys: Sequence[Bytes], for_update: bool) -> Call[list[Value | None]]: ...
    def scan(
        self,
        prefix: Bytes | None,
        start: Bytes | None,
        end: Bytes | None,
        keys_only: bool,
        reverse: bool,
        limit: int | None,
    ) -> Call[list[tuple[bytes, Value]]]: ...
    def put(
        self, key: Bytes, value: Bytes, if_version: int | None, if_value: Bytes | None, expiry: _Expiry
    ) -> None: ...
    def touch(self, key: Bytes, ttl: Duration) -> Call[bool]: ...
    def persist(self, key: Bytes) -> Call[bool]: ...
    def patch(self, key: Bytes, patch: bytes) -> Call[None]: ...
    def delete(self, key: Bytes, if_version: int | None, if_value: Bytes | None) -> None: ...
    def add(self, key: Bytes, delta: int, at_least: int | None, at_most: int | None, ttl: Duration | None) -> None: ...
    def finish(self, failed: bool) -> Call[Attempt | None]: ...
    def abort(self) -> None: ...

@final
class Handle:
    def __new__(
        cls,
        *,
        profile: str | None,
        nodes: Sequence[str],
        host: str | None,
        port: int | None,
        cluster_name: str | None,
        token: str | None,
        ca_path: str | PathLike[str] | None,
        ca_pem: bytes | None,
        insecure: bool,
        timeout: float | None,
    ) -> Handle: ...
    @property
    def is_closed(self) -> bool: ...
    @property
    def description(self) -> str: ...
    def close(self) -> None: ...
    def connect(self) -> Call[None]: ...
    def put(
        self,
        key: Bytes,
        value: Bytes,
        if_version: int | None,
        if_value: Bytes | None,
        expiry: _Expiry,
        timeout: float | None,
    ) -> Call[int]: ...
    def get(self, key: Bytes, consistency: str, timeout: float | None) -> Call[Value | None]: ...
    def read(self, key: Bytes, consistency: str, timeout: float | None) -> Call[tuple[Value | None, int | None]]: ...
    def delete(
        self, key: Bytes, if_version: int | None, if_value: Bytes | None, timeout: float | None
    ) -> Call[bool]: ...
    def get_many(
        self, keys: Sequence[Bytes], consistency: str, timeout: float | None
    ) -> Call[list[Value | KritaError | None]]: ...
    def put_many(
        self, pairs: Sequence[tuple[Bytes, Bytes]], expiry: _Expiry, timeout: float | None
    ) -> Call[list[int | KritaError]]: ...
    def batch(
        self, operations: Sequence[tuple[Any, ...]], timeout: float | None
    ) -> Call[list[tuple[int | None, bool | None, Value | None] | KritaError]]: ...
    def settle(self, write_id: tuple[int, int] | None, message: str, timeout: float | None) -> Call[bool]: ...
    def get_together(self, keys: Sequence[Bytes], timeout: float | None) -> Call[list[Value | None]]: ...
    def commit(self, operations: Sequence[tuple[Any, ...]], timeout: float | None) -> Call[None]: ...
    def begin_transaction(self, timeout: float | None, fence: Lock | None) -> Attempt: ...
    def touch(self, key: Bytes, ttl: Duration, timeout: float | None) -> Call[bool]: ...
    def persist(self, key: Bytes, timeout: float | None) -> Call[bool]: ...
    def lock(self, key: Bytes, ttl: Duration, timeout: Duration | None, value: Bytes) -> Call[Lock | None]: ...
    def add(
        self,
        key: Bytes,
        delta: int,
        at_least: int | None,
        at_most: int | None,
        ttl: Duration | None,
        timeout: float | None,
    ) -> Call[int]: ...
    def shards(self) -> Call[list[dict[str, Any]]]: ...
    def split_shard(self, shard: int, position: int | None) -> Call[int]: ...
    def merge_shard(self, shard: int, neighbour: int | None) -> Call[int]: ...
    def list_locks(self, limit: int) -> Call[tuple[list[dict[str, Any]], list[int], bool]]: ...
    def scan(
        self,
        *,
        prefix: Bytes | None,
        start: Bytes | None,
        end: Bytes | None,
        keys_only: bool,
        reverse: bool,
        limit: int | None,
        page_items: int,
        consistency: str,
        timeout: float | None,
    ) -> Scan: ...
    def query_page(self, query: Query, cursor: str | None, limit: int | None) -> Call[_Page]: ...
    def count(self, query: Query) -> Call[int]: ...
    def patch(
        self, key: Bytes, patch: bytes, if_version: int | None, if_value: Bytes | None, timeout: float | None
    ) -> Call[int]: ...
    def delete_range(
        self, prefix: Bytes | None, start: Bytes | None, end: Bytes | None, timeout: float | None
    ) -> Call[int]: ...
    def create_index(self, name: str, prefix: Bytes, field: _Path) -> Call[None]: ...
    def wait_for_index(self, name: str, timeout: Duration | None) -> Call[list[dict[str, Any]]]: ...
    def list_indexes(self, name: str | None) -> Call[list[dict[str, Any]]]: ...
    def drop_index(self, name: str) -> Call[None]: ...
    def watch(
        self,
        *,
        prefix: Bytes | None,
        start: Bytes | None,
        end: Bytes | None,
        key: Bytes | None,
        initial: bool,
        after: str | None,
        after_version: int | None,
        since: float | None,
        timeout: float | None,
    ) -> Watch: ...
    def wait(self, key: Bytes, after_version: int, timeout: float | None) -> Call[Value | None]: ...
    def snapshot(self, prefix: Bytes | None, timeout: float | None) -> Snapshot: ...
    def create_token(
        self,
        name: str,
        roles: Sequence[str],
        read: Sequence[Bytes],
        write: Sequence[Bytes],
        admin: Sequence[Bytes],
        monitor: bool,
        lifetime: float | None,
    ) -> Call[str]: ...
    def rotate_token(self, name: str, keep: float) -> Call[str]: ...
    def revoke_token(self, name: str) -> Call[None]: ...
    def health(self) -> Call[list[dict[str, Any]]]: ...
