"""The clients of MongoDB and PostgreSQL, which need `benches/requirements.txt`."""

# The test suite checks types without installing the drivers.
# mypy: disable-error-code="import-not-found"

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import bson
import psycopg
import pymongo
from bson.raw_bson import RawBSONDocument
from hosts import Host

from workloads.documents.clients import Client
from workloads.documents.orders import INDEXES, PREFIX, Order, encode

PREFIX_END = PREFIX + "~"


class MongoClient(Client):
    """Stores orders as BSON, with the key as `_id`."""

    error = pymongo.errors.PyMongoError

    def __init__(self, profile: Path, primary: Host) -> None:
        self._database: Any = pymongo.MongoClient(
            primary.address, primary.port, RawBSONDocument, directConnection=True, w="majority", journal=True
        ).shop
        self._orders: Any = self._database.orders

    def create_schema(self) -> None:
        for name, fields in INDEXES.items():
            self._orders.create_index(fields, name=name)

    def insert(self, documents: dict[str, Order]) -> None:
        self._orders.insert_many([{"_id": key, **order} for key, order in documents.items()], ordered=False)

    def put(self, key: str, document: Order) -> None:
        self._orders.replace_one({"_id": key}, document)

    def put_unrelated(self, value: int) -> None:
        self._database.bystander.replace_one({"_id": 0}, {"value": value}, upsert=True)

    def get(self, key: str) -> object:
        return self._orders.find_one({"_id": key})

    def scan(self) -> Iterator[tuple[str, object]]:
        return ((order["_id"], order) for order in self._orders.find(batch_size=1000).sort("_id"))

    def totals(self) -> dict[str, int]:
        groups = self._orders.aggregate([{"$group": {"_id": "$status", "total": {"$sum": "$total"}}}])
        return {group["_id"]: group["total"] for group in groups}

    def count(self, status: str) -> int:
        return int(self._orders.count_documents({"status": status}, hint="by_status"))

    def delete_prefix(self) -> int:
        return int(self._orders.delete_many({"_id": {"$gte": PREFIX, "$lt": PREFIX_END}}).deleted_count)

    def decode(self, encoded: RawBSONDocument) -> Order:
        return {name: value for name, value in bson.decode(encoded.raw).items() if name != "_id"}


class PostgresClient(Client):
    """Stores orders as `jsonb`. The driver prepares repeated statements."""

    error = psycopg.Error

    def __init__(self, profile: Path, primary: Host) -> None:
        self._connection = psycopg.connect(f"postgresql://shop@{primary.endpoint}/postgres", autocommit=True)
        self._execute = self._connection.execute

    def create_schema(self) -> None:
        self._execute("CREATE TABLE orders (key text PRIMARY KEY, body jsonb NOT NULL)")
        self._execute("CREATE TABLE bystander AS SELECT 0 AS value")
        for name, fields in INDEXES.items():
            columns = ", ".join(f"(body->>'{field}')" for field in fields)
            self._execute(f"CREATE INDEX {name} ON orders ({columns})")

    def insert(self, documents: dict[str, Order]) -> None:
        with self._connection.cursor().copy("COPY orders FROM STDIN") as copy:
            for key, order in documents.items():
                copy.write_row((key, encode(order)))

    def put(self, key: str, document: Order) -> None:
        self._execute("UPDATE orders SET body = %s WHERE key = %s", (encode(document), key))

    def put_unrelated(self, value: int) -> None:
        self._execute("UPDATE bystander SET value = %s", (value,))

    def get(self, key: str) -> object:
        row = self._execute("SELECT body::text FROM orders WHERE key = %s", (key,)).fetchone()
        return row[0] if row else None

    def scan(self) -> Iterator[tuple[str, object]]:
        with self._connection.transaction(), self._connection.cursor("scan") as cursor:
            cursor.itersize = 1000
            yield from cursor.execute("SELECT key, body::text FROM orders ORDER BY key")

    def totals(self) -> dict[str, int]:
        return dict(self._execute("SELECT body->>'status', sum((body->'total')::int) FROM orders GROUP BY 1"))

    def count(self, status: str) -> int:
        [(count,)] = self._execute("SELECT count(*) FROM orders WHERE body->>'status' = %s", (status,))
        return int(count)

    def delete_prefix(self) -> int:
        return int(self._execute("DELETE FROM orders WHERE key >= %s AND key < %s", (PREFIX, PREFIX_END)).rowcount)
