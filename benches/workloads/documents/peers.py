"""PostgreSQL's client, which needs `benches/requirements.txt`."""

# The test suite checks types without installing the driver.
# mypy: disable-error-code="import-not-found"

from collections.abc import Iterator
from pathlib import Path

import psycopg
from hosts import Host

from workloads.documents.clients import Client
from workloads.documents.orders import INDEXES, PREFIX, Order, encode

PREFIX_END = PREFIX + "~"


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
