"""What the phases need from a database's client, and Krita's implementation."""

import json
from abc import ABC, abstractmethod
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from hosts import Host
from kritaclient import F, KritaClient, KritaError

from workloads.documents.orders import INDEXES, PREFIX, Order, encode

BULK_TIMEOUT_SECONDS = 120


class Client(ABC):
    """A connection. A write returns once it is durable on a majority; a failed request raises `error`."""

    error: type[Exception]

    @abstractmethod
    def __init__(self, profile: Path, primary: Host) -> None: ...

    @abstractmethod
    def create_schema(self) -> None:
        """Creates the tables and the indexes."""

    @abstractmethod
    def insert(self, documents: dict[str, Order]) -> None:
        """Writes a batch of new orders."""

    @abstractmethod
    def put(self, key: str, document: Order) -> None:
        """Replaces an order."""

    @abstractmethod
    def put_unrelated(self, value: int) -> None:
        """Writes the bystander's key, which no index covers."""

    @abstractmethod
    def get(self, key: str) -> object:
        """Returns an encoded order, or None."""

    @abstractmethod
    def scan(self) -> Iterator[tuple[str, object]]:
        """Yields all keys and encoded orders, in key order."""

    @abstractmethod
    def totals(self) -> dict[str, int]:
        """Sums the orders' totals by status, on the server."""

    @abstractmethod
    def count(self, status: str) -> int:
        """Counts the orders with a status, which an index covers."""

    @abstractmethod
    def delete_prefix(self) -> int:
        """Deletes all orders by their key range, and returns their number."""

    def decode(self, encoded: Any) -> Order:  # noqa: ANN401 (each driver has its own type)
        """Decodes a result of `get` or `scan`."""
        return dict(json.loads(encoded))


class NativeClient(Client):
    """Single-key requests have the default timeout, so they fail when an application's would."""

    error = KritaError

    def __init__(self, profile: Path, primary: Host) -> None:
        self._client = KritaClient(profile=profile)

    def create_schema(self) -> None:
        for name, fields in INDEXES.items():
            self._client.create_index(name, prefix=PREFIX, fields=fields)
            self._client.wait_for_index(name, timeout=BULK_TIMEOUT_SECONDS)

    def insert(self, documents: dict[str, Order]) -> None:
        self._client.put_many({key: encode(order) for key, order in documents.items()}, timeout=BULK_TIMEOUT_SECONDS)

    def put(self, key: str, document: Order) -> None:
        self._client.put(key, encode(document))

    def put_unrelated(self, value: int) -> None:
        self._client.put("bystander", str(value))

    def get(self, key: str) -> object:
        return self._client.get(key)

    def scan(self) -> Iterator[tuple[str, object]]:
        return ((str(key), value) for key, value in self._client.scan(PREFIX, timeout=BULK_TIMEOUT_SECONDS))

    def totals(self) -> dict[str, int]:
        groups = self._client.aggregate(PREFIX, group_by="status", sum="total", timeout=BULK_TIMEOUT_SECONDS)
        return {group.key["status"]: int(group.sum["total"]) for group in groups}

    def count(self, status: str) -> int:
        return self._client.count(PREFIX, where=F("status") == status, index="by_status", timeout=BULK_TIMEOUT_SECONDS)

    def delete_prefix(self) -> int:
        return self._client.delete_prefix(PREFIX, timeout=BULK_TIMEOUT_SECONDS)
