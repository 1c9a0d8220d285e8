"""MongoDB and PostgreSQL, with the first node as the primary. Only this module needs requirements.txt."""

# The test suite checks types without installing the drivers.
# mypy: disable-error-code="import-not-found"

import os
import pwd
import shlex
import signal
from collections.abc import Iterator
from typing import Any

import bson
import psycopg
import pymongo
from bson.raw_bson import RawBSONDocument
from machine import expect, run
from orders import INDEXES, PREFIX, Order, encode
from system import HOST, MAINTENANCE_SECONDS_MAX, MONGODB_CACHE_MIB_MIN, Client, Cluster, Setup

PREFIX_END = PREFIX + "~"


class MongoClient(Client):
    """Stores orders as BSON, with the key as `_id`."""

    error = pymongo.errors.PyMongoError

    def __init__(self, setup: Setup) -> None:
        self._database: Any = pymongo.MongoClient(
            HOST, setup.port, RawBSONDocument, directConnection=True, w="majority", journal=True
        ).shop
        self._orders: Any = self._database.orders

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


class MongoDB(Cluster):
    """A standalone server or a replica set, with the default compression."""

    client = MongoClient
    log_files = ("journal/*", "local/*")

    def create(self) -> None:
        for node in self.nodes:
            self.start(node)
        self._wait("the servers", lambda: all(self._call(node, "admin", ping=1) for node in self.nodes))
        if self._call(0, "admin", buildInfo=1)["debug"]:
            self.caveats.append("**debug build**")
        if self.setup.nodes > 1:
            members = [{"_id": n, "host": f"{HOST}:{self.setup.port + n}", "priority": int(n == 0)} for n in self.nodes]
            self._call(0, "admin", replSetInitiate={"_id": "bench", "members": members})
        self._wait("a primary", lambda: self._call(0, "admin", hello=1)["isWritablePrimary"])
        indexes = [{"name": name, "key": dict.fromkeys(fields, 1)} for name, fields in INDEXES.items()]
        self._call(0, "shop", createIndexes="orders", indexes=indexes)
        for node in self.nodes[1:]:
            self.catch_up(node)

    def catch_up(self, node: int) -> None:
        goal = self._call(0, "admin", hello=1)["lastWrite"]["opTime"]["ts"]

        def is_done() -> object:
            state = self._call(node, "admin", hello=1)
            return state["secondary"] and state["lastWrite"]["opTime"]["ts"] >= goal

        self._wait("a node to catch up", is_done, MAINTENANCE_SECONDS_MAX)

    def verify_replica(self, node: int) -> None:
        expect(
            "the replica's hash", *(self._call(n, "shop", dbHash=1, collections=["orders"])["md5"] for n in (node, 0))
        )

    def checkpoint(self) -> None:
        for node in self.nodes:
            self._call(node, "admin", fsync=1)

    def _command(self, node: int) -> list[object]:
        self._data(node).mkdir(exist_ok=True)
        return [
            *(self.setup.programs / "mongod", "--dbpath", self._data(node), "--directoryperdb", "--quiet"),
            *("--bind_ip", HOST, "--port", self.setup.port + node, "--nounixsocket", "--slowOpSampleRate=0"),
            # --wiredTigerCacheSizeGB rejects less than 256 MiB.
            f"--wiredTigerEngineConfigString=cache_size={max(self.setup.cache_mib, MONGODB_CACHE_MIB_MIN)}M",
            "--setParameter=diagnosticDataCollectionEnabled=false",
            "--setParameter=shutdownTimeoutMillisForSignaledShutdown=0",
            *(["--replSet=bench", "--oplogSize=1024"] if self.setup.nodes > 1 else []),
        ]

    def _call(self, node: int, database: str, **command: object) -> dict[str, Any]:
        client: Any = pymongo.MongoClient(HOST, self.setup.port + node, directConnection=True)
        with client:
            return dict(client[database].command(command))


class PostgresClient(Client):
    """Stores orders as `jsonb`. The driver prepares repeated statements."""

    error = psycopg.Error

    def __init__(self, setup: Setup) -> None:
        self._connection = _connect_postgres(setup.port)
        self._execute = self._connection.execute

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


class PostgreSQL(Cluster):
    """A single server, or a primary that waits for one of two standbys."""

    client = PostgresClient
    log_files = ("pg_wal/*",)
    _stop_signal = signal.SIGINT

    def create(self) -> None:
        # PostgreSQL refuses to run as root.
        self._as_user = []
        if os.geteuid() == 0:
            user = pwd.getpwnam("nobody")
            os.chown(self.setup.directory, user.pw_uid, user.pw_gid)
            self._as_user = [
                "setpriv",
                f"--reuid={user.pw_uid}",
                f"--regid={user.pw_gid}",
                "--clear-groups",
                "--pdeathsig=KILL",
            ]
        options = ["--username=bench", "--locale=C", "--encoding=UTF8", self._data(0)]
        run(*self._as_user, self.setup.programs / "initdb", *options, cwd=self.setup.directory)
        self.start(0)
        self._wait("the primary", lambda: self._call(0, "SELECT 1"))
        for node in self.nodes[1:]:
            self._call(0, f"SELECT pg_create_physical_replication_slot('standby{node}')")
            self.start(node)
            self.catch_up(node)
        self._call(0, "CREATE TABLE orders (key text PRIMARY KEY, body jsonb NOT NULL)")
        self._call(0, "CREATE TABLE bystander AS SELECT 0 AS value")
        for name, fields in INDEXES.items():
            columns = ", ".join(f"(body->>'{field}')" for field in fields)
            self._call(0, f"CREATE INDEX {name} ON orders ({columns})")

    def catch_up(self, node: int) -> None:
        query = f"SELECT pg_last_wal_replay_lsn() >= '{self._call(0, 'SELECT pg_current_wal_flush_lsn()')}'"
        self._wait("a node to catch up", lambda: self._call(node, query), MAINTENANCE_SECONDS_MAX)

    def verify_replica(self, node: int) -> None:
        query = "SELECT sum(hashtext(key || body::text)) FROM orders"
        expect("the replica's hash", self._call(node, query), self._call(0, query))

    def checkpoint(self) -> None:
        for node in self.nodes:
            self._call(node, "CHECKPOINT")

    def _command(self, node: int) -> list[object]:
        settings = {
            "listen_addresses": HOST,
            "port": self.setup.port + node,
            "unix_socket_directories": "",
            "shared_buffers": f"{self.setup.cache_mib}MB",
            "synchronous_standby_names": "ANY 1 (*)" if self.setup.nodes > 1 else "",
            "autovacuum_naptime": "5s",  # A vacuum must start within the phase that causes it.
            "cursor_tuple_fraction": 1,  # The scan reads all rows.
            "max_standby_streaming_delay": -1,  # Replay must not cancel the verification of a standby.
        }
        programs, data = self.setup.programs, self._data(node)
        command = [f"{programs}/postgres", f"-D{data}", *(f"--{name}={value}" for name, value in settings.items())]
        if not data.exists():
            # As a child of the node's process, the copy is counted and limited with it.
            copy = [f"{programs}/pg_basebackup", f"-D{data}", f"--host={HOST}", f"--port={self.setup.port}"]
            copy += ["--username=bench", "--write-recovery-conf", "--checkpoint=fast", f"--slot=standby{node}"]
            command = ["sh", "-c", f"{shlex.join(copy)} && exec {shlex.join(command)}"]
        return [*self._as_user, *command]

    def _call(self, node: int, statement: str) -> object:
        with _connect_postgres(self.setup.port + node) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall()[0][0] if cursor.description else None


def _connect_postgres(port: int) -> psycopg.Connection[Any]:
    return psycopg.connect(host=HOST, port=port, user="bench", dbname="postgres", autocommit=True)
