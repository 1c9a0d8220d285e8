"""Random filters over random documents give the same keys with an index, without one, and in SQLite.

SQL converts between types and has a third truth value, so each condition is translated with an explicit check of the
JSON type. The numbers are exact in SQLite too: 64-bit integers and binary fractions. ``KRITA_LONG=1`` runs more seeds.
"""

from __future__ import annotations

import json
import operator
import os
import random
import secrets
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import Any, NamedTuple

import pytest
from kritaclient import F, Filter, KritaClient, Query

SEEDS = range(40 if os.environ.get("KRITA_LONG") == "1" else 2)
KEYS, FILTERS = 200, 40

INDEXED = ["a", "n.c"]
FIELDS = [*INDEXED, *INDEXED, "b", "n"]

#: As JSON text, so that one value has several spellings.
SCALARS = [
    *["null", "true", "false", "0", "-0.0", "1", "1.0", "1e0", "-1", "2.5", "-2.5", "10", "100", "1E2", "0.25"],
    *["9007199254740992", "9007199254740993", "-9007199254740993"],
    *['""', '"1"', '"a"', '"\\u0061"', '"ab"', '"B"', '"é"', '"\\uffff"', '"😀"', '"\\ud83d\\ude00"', '"a\\"b"'],
]
#: Longer than an index term, and different only after it.
LONG_STRINGS = [f'"{"a" * 400}{ending}"' for ending in ("", "x", "y")]
CONTAINERS = ["[]", "[1]", "{}", '{"c":1}']
NOT_DOCUMENTS = ["", "text", '{"a":1', "7", '[{"a":1}]']

OPERATORS = {"=": operator.eq, "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}


class Case(NamedTuple):
    """One filter in three forms."""

    structured: Filter
    text: str
    sql: str


def random_document(generator: random.Random) -> str:
    if generator.random() < 0.05:
        return generator.choice(NOT_DOCUMENTS)
    members = [f'"{name}": {generator.choice(SCALARS + LONG_STRINGS + CONTAINERS)}' for name in "ab"]
    members.append(f'"n": {{"c": {generator.choice(SCALARS + CONTAINERS)}}}')
    return "{" + ", ".join(generator.sample(members, generator.choice([1, 2, 3, 3, 3]))) + "}"


def sql_rank(document: str, path: str) -> str:
    """The place of a field's type in the order of an index: 0 for an array or an object, and NULL if it is missing."""
    ranks = {"array": 0, "object": 0, "null": 1, "true": 2, "false": 2, "integer": 3, "real": 3, "text": 4}
    cases = " ".join(f"WHEN '{kind}' THEN {rank}" for kind, rank in ranks.items())
    return f"(CASE json_type({document}, '{path}') {cases} END)"


def sql_value(document: str, path: str) -> str:
    return f"coalesce(json_extract({document}, '{path}'), 0)"


def sql_comparison(field: str, symbol: str, constant: str) -> str:
    left, right = ("value", f"$.{field}"), (f"'{constant}'", "$")
    return f"({sql_rank(*left)} IS {sql_rank(*right)} AND {sql_value(*left)} {symbol} {sql_value(*right)})"


def random_condition(generator: random.Random) -> Case:
    field, kind = generator.choice(FIELDS), generator.choice([*OPERATORS, "=", "!=", "in", "starts_with", "exists"])
    constants = generator.sample(SCALARS + LONG_STRINGS, 3)
    constant, exists = constants[0], f"({sql_rank('value', '$.' + field)} IS NOT NULL)"
    if kind == "exists":
        return Case(F(field).exists(), f"exists {field}", exists)
    if kind == "in":
        sql = " OR ".join(sql_comparison(field, "=", one) for one in constants)
        return Case(F(field).is_in(map(json.loads, constants)), f"{field} in ({', '.join(constants)})", f"({sql})")
    if kind == "starts_with":
        start = generator.choice(["", "a", "ab", "é", "1", "a" * 400 + "x"])
        rank, value = sql_rank("value", f"$.{field}"), sql_value("value", f"$.{field}")
        sql = f"({rank} IS 4 AND substr({value}, 1, {len(start)}) = '{start}')"
        return Case(F(field).startswith(start), f'{field} starts_with "{start}"', sql)
    if kind == "!=":
        sql = f"({exists} AND NOT {sql_comparison(field, '=', constant)})"
        return Case(F(field) != json.loads(constant), f"{field} != {constant}", sql)
    structured = OPERATORS[kind](F(field), json.loads(constant))
    return Case(structured, f"{field} {kind} {constant}", sql_comparison(field, kind, constant))


def random_filter(generator: random.Random, depth: int) -> Case:
    kind = generator.choice(["condition", "and", "and", "or", "not"]) if depth else "condition"
    if kind == "condition":
        return random_condition(generator)
    left = random_filter(generator, depth - 1)
    if kind == "not":
        return Case(~left.structured, f"not ({left.text})", f"(NOT {left.sql})")
    right = random_filter(generator, depth - 1)
    structured = left.structured & right.structured if kind == "and" else left.structured | right.structured
    return Case(structured, f"({left.text}) {kind} ({right.text})", f"({left.sql} {kind} {right.sql})")


@pytest.fixture
def indexes(client: KritaClient, prefix: str) -> Iterator[dict[str, str]]:
    """The name for an index on each indexed field. The test creates them."""
    names = {field: f"differential_{secrets.token_hex(4)}" for field in INDEXED}
    yield names
    for name in names.values():
        client.drop_index(name)
    client.delete_prefix(prefix)


def load(client: KritaClient, prefix: str, indexes: dict[str, str], generator: random.Random) -> dict[str, str]:
    """Writes documents before and during the builds, and returns them. Overwrites leave stale index entries."""
    documents = {f"{prefix}{number:03}": random_document(generator) for number in range(KEYS)}
    client.put_many(documents)
    for field, name in indexes.items():
        client.create_index(name, prefix=prefix, field=field)
        overwritten = {key: random_document(generator) for key in generator.sample(list(documents), KEYS // 4)}
        client.put_many(overwritten)
        documents |= overwritten
    for name in indexes.values():
        client.wait_for_index(name, timeout=60)
    client.delete_prefix(prefix + "00")
    return {key: value for key, value in documents.items() if not key.startswith(prefix + "00")}


def keys_of(query: Query[Any]) -> list[str]:
    return [item.key.text for item in query]


@pytest.mark.parametrize("seed", SEEDS)
def test_queries_with_and_without_an_index_return_the_same_keys_as_sqlite(
    client: KritaClient, prefix: str, indexes: dict[str, str], seed: int
) -> None:
    generator = random.Random(seed)
    indexed_queries = 0
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE documents (key TEXT, value TEXT)")
        database.executemany("INSERT INTO documents VALUES (?, ?)", load(client, prefix, indexes, generator).items())
        database.execute("DELETE FROM documents WHERE NOT json_valid(value)")

        def select(condition: str, order: str) -> list[str]:
            return [key for (key,) in database.execute(f"SELECT key FROM documents WHERE {condition} ORDER BY {order}")]

        for _ in range(FILTERS):
            case = random_filter(generator, generator.randrange(3))
            reverse, page_items = generator.random() < 0.3, generator.choice([0, 0, 40])
            expected = select(case.sql, "key")[:: -1 if reverse else 1]
            indexed = client.query(prefix, where=case.structured, reverse=reverse, page_items=page_items)
            assert keys_of(indexed) == expected, case.text
            assert keys_of(client.query(prefix, where=case.text, reverse=reverse, use_index=False)) == expected, (
                case.text
            )
            assert client.count(prefix, where=case.structured) == len(expected), case.text
            indexed_queries += indexed.explain().index is not None

            rank, value = sql_rank("value", "$.n.c"), sql_value("value", "$.n.c")
            ordered = client.query(
                prefix, where=case.structured, order_by="n.c", reverse=reverse, page_items=page_items
            )
            expected = select(f"{case.sql} AND {rank} > 0", f"{rank}, {value}, key")[:: -1 if reverse else 1]
            expected += select(f"({case.sql}) AND COALESCE({rank}, 0) = 0", "key")[:: -1 if reverse else 1]
            assert keys_of(ordered) == expected, case.text
    assert indexed_queries > 0
