"""Queries, reverse scans, counts, range deletes, patches and indexes."""

from __future__ import annotations

import asyncio
import functools
import operator
import secrets
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import pytest
from kritaclient import (
    AsyncKritaClient,
    ConditionFailed,
    F,
    Filter,
    Item,
    Json,
    KritaClient,
    NotJson,
    Patch,
    RequestError,
)

OPEN = (F("status") == "open") & (F("amount") >= 100)


@pytest.fixture
def payments(client: KritaClient, prefix: str) -> str:
    """A prefix with the keys 00 to 19. The even ones are open, and the amounts fall from 200 to 10."""
    documents = {
        f"{number:02}": {
            "status": "paid" if number % 2 else "open",
            "amount": 200 - 10 * number,
            "payer": {"id": number},
        }
        for number in range(20)
    }
    client.typed(prefix, Json()).put_many(documents)
    return prefix


@pytest.fixture
def by_amount(client: KritaClient, payments: str) -> Iterator[str]:
    """The name of an index on the payments' amounts."""
    name = f"by_amount_{secrets.token_hex(4)}"
    client.create_index(name, prefix=payments, field="amount")
    client.wait_for_index(name, timeout=60)
    yield name
    client.drop_index(name)
    assert client.get_index(name) is None


def numbers(items: Iterable[Item]) -> list[int]:
    return [int(item.key[-2:]) for item in items]


def test_filter_can_be_an_expression_object_or_text(client: KritaClient, payments: str) -> None:
    client.put(payments + "20", "not JSON")
    for where in (OPEN, 'status = "open" and amount >= 100'):
        assert numbers(client.query(payments, where=where)) == [0, 2, 4, 6, 8, 10]
        assert client.count(payments, where=where) == 6
    assert client.count(payments, where=~F("missing").exists()) == 20


def test_select_returns_nested_fields(client: KritaClient, payments: str) -> None:
    items = client.query(payments, where=OPEN, select=["payer.id", F("amount")], reverse=True, limit=1)
    assert [item.json() for item in items] == [{"payer": {"id": 10}, "amount": 100}]


def test_constants_and_field_names_are_not_parsed_as_filter_syntax(client: KritaClient, prefix: str) -> None:
    text = 'x" or exists a or a = "'
    client.typed(prefix, Json()).put_many({"01": {"a": "y"}, "02": {"a": text}, "03": {text: 1}})
    assert numbers(client.query(prefix, where=F("a") == text)) == [2]
    assert numbers(client.query(prefix, where=F([text]) == 1)) == [3]


def test_cursor_resumes_a_query_that_stopped_at_its_limit(client: KritaClient, payments: str) -> None:
    first = client.query(payments, where=OPEN, limit=4, page_items=3)
    assert next(first).key == payments + "00"
    with pytest.raises(RuntimeError, match="only after a page"):
        _ = first.cursor
    assert numbers(first) == [2, 4, 6]
    rest = client.query(payments, where=OPEN, cursor=first.cursor)
    assert (numbers(rest), rest.cursor) == ([8, 10], None)
    with pytest.raises(RequestError):
        list(client.query(payments, cursor=first.cursor))


def test_loop_reads_one_point_in_time_unless_it_is_per_key(client: KritaClient, prefix: str) -> None:
    keys = [f"{prefix}{number}" for number in range(9)]
    client.put_many(dict.fromkeys(keys, "1"))
    loops = [
        client.query(prefix, page_items=2),
        client.scan(prefix, reverse=True, page_items=2),
        client.query(prefix, page_items=2, consistency="per_key"),
    ]
    firsts = [int(next(loop).value) for loop in loops]
    client.put_many(dict.fromkeys(keys, "0"))
    totals = [first + sum(int(item.value) for item in loop) for first, loop in zip(firsts, loops, strict=True)]
    assert totals[:2] == [9, 9] and totals[2] <= 2
    assert client.count(prefix, consistency="per_key") == 9
    assert list(client.list_keys(prefix, consistency="per_key")) == keys


def test_each_page_has_its_cursor(client: KritaClient, payments: str) -> None:
    pages = list(client.query(payments, page_items=8, keys_only=True).pages())
    assert [number for page in pages for number in numbers(page.items)] == list(range(20))
    assert [page.cursor is None for page in pages] == [False] * (len(pages) - 1) + [True]
    assert numbers(client.query(payments, cursor=pages[0].cursor)) == list(range(len(pages[0].items), 20))


def test_an_empty_range_or_limit_has_no_items(client: KritaClient, payments: str) -> None:
    assert not list(client.query(payments, limit=0)) and not list(client.query(start="b", end="a"))


def test_reverse_scan_returns_keys_in_descending_order(client: KritaClient, payments: str) -> None:
    assert numbers(client.scan(payments, reverse=True, page_items=7)) == list(range(19, -1, -1))
    assert numbers(client.scan(payments, end=payments + "05", reverse=True, limit=2)) == [4, 3]


def test_ranges_are_counted_and_deleted(client: KritaClient, payments: str) -> None:
    assert client.delete_range(payments + "05", payments + "15") == 10
    assert (client.count(payments), client.count(payments, start=payments + "05")) == (10, 5)
    assert (client.delete_prefix(payments), client.count(payments)) == (10, 0)


def test_a_range_delete_needs_a_bound(client: KritaClient, payments: str) -> None:
    with pytest.raises(RequestError):
        client.delete_prefix("")
    with pytest.raises(RequestError):
        client.delete_range(payments, "")
    assert client.count(payments) == 20


def test_a_patch_keeps_other_fields_and_the_ttl(client: KritaClient, prefix: str) -> None:
    version = client.put(prefix, '{"a":1.10,"b":{"c":1,"d":2}}', ttl=600)
    client.patch(prefix, {"b": {"c": None}, "e": Decimal("0.20")}, if_version=version)
    value = client.get(prefix)
    assert value == '{"a":1.10,"b":{"d":2},"e":0.20}' and value is not None and value.expires_in
    with pytest.raises(ConditionFailed):
        client.patch(prefix, {"a": 2}, if_version=version)


def test_concurrent_patches_all_apply(client: KritaClient, prefix: str) -> None:
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(lambda number: client.patch(prefix, {str(number): number}, create=True), range(32)))
    assert client.typed(prefix, Json()).get("") == {str(number): number for number in range(32)}


def test_a_patch_needs_a_json_value(client: KritaClient, prefix: str) -> None:
    client.put(prefix + "a", "text")
    with pytest.raises(NotJson) as raised:
        client.patch(prefix + "a", {"b": 1})
    assert raised.value.key == prefix + "a"
    with pytest.raises(NotJson):
        client.transact(lambda t: t.patch(prefix + "a", {"b": 1}))
    with pytest.raises(NotJson):
        client.batch([Patch(prefix + "a", {"b": 1})])
    assert client.batch([Patch(prefix + "new", {"b": 1}, if_version=0)])[0].version


def test_index_is_used_for_filtering_and_sorting(client: KritaClient, payments: str, by_amount: str) -> None:
    (index,) = [index for index in client.list_indexes() if index.name == by_amount]
    assert (index.prefix.text, index.field, index.is_ready, index.progress) == (payments, "amount", True, 1.0)
    client.transact(lambda t: t.put_json(payments + "20", {"amount": 15}))
    assert numbers(client.query(payments, order_by="amount", limit=3)) == [19, 20, 18]
    indexed = client.query(payments, where=F("amount") == 15).explain()
    scanned = client.query(payments, where=F("amount") == 15, use_index=False).explain()
    assert (indexed.index, scanned.index) == (by_amount, None) and indexed.examined < 21 <= scanned.examined


def test_query_can_name_an_index_and_explains_its_plan(client: KritaClient, payments: str, by_amount: str) -> None:
    named = client.query(payments, where=F("amount") > 0, index=by_amount).explain()
    assert named.index == by_amount and "the query names it" in (named.plan or "") and named.type_mismatch is None
    with pytest.raises(RequestError, match="cannot use the index"):
        client.count(payments, where=F("amount") > 0, index="missing")
    mismatch = client.query(payments, where=F("amount") == "15").explain().type_mismatch
    assert mismatch == "the filter needs strings in amount, but found numbers"


def test_index_can_have_several_fields_and_elements(client: KritaClient, payments: str) -> None:
    name = f"compound_{secrets.token_hex(4)}"
    with pytest.raises(TypeError):
        client.create_index(name, prefix=payments, fields="status")
    with pytest.raises(RequestError):
        client.create_index(name, prefix=payments, fields=["tags[]", "lines[].sku"])
    client.create_index(name, prefix=payments, fields=[F("status"), "tags[]"])
    index = client.wait_for_index(name, timeout=60)
    assert (index.field, index.fields, index.unique) == ("status", ["status", "tags[]"], False)
    with pytest.raises(ConditionFailed):
        client.create_index(name, prefix=payments, field="status")
    client.put_json(payments + "20", {"status": "open", "tags": ["gift", "new", "gift"]})
    assert numbers(client.query(payments, where='status = "open" and tags[] = "gift"')) == [20]
    client.drop_index(name)


def test_async_client_supports_queries_patches_and_range_deletes(payments: str) -> None:
    async def main() -> None:
        async with AsyncKritaClient() as client:
            await client.put_json(payments + "20", {"amount": 500})
            await client.patch(payments + "20", {"status": "open"})
            query = client.query(payments, where=OPEN, reverse=True, limit=2)
            assert numbers([item async for item in query]) == [20, 10] and (await query.explain()).examined
            pages = [
                page async for page in client.query(payments, where=OPEN, reverse=True, cursor=query.cursor).pages()
            ]
            assert sum(len(page.items) for page in pages) == 5
            shared = client.query(payments, page_items=2)
            assert sorted(numbers(await asyncio.gather(*(anext(shared) for _ in range(5))))) == list(range(5))
            assert await client.count(payments) == await client.delete_prefix(payments) == 21

    asyncio.run(main())


@pytest.mark.parametrize(
    ("misuse", "advice"),
    [
        (lambda: (F("a") == 1) and (F("b") == 2), "instead of and"),
        (lambda: 1 < F("a") < 5, "chained"),
        (lambda: F("a") in [1, 2], "is_in"),
        (lambda: F("a") == "x" & F("b") == 2, "parentheses"),
        (lambda: (F("a") == 1) & F("b"), "parentheses"),
        (lambda: ~F("a"), "not a filter"),
        (lambda: F("a") == F("b"), "only with a constant"),
        (lambda: F("a") == [1], "must be a string"),
        (lambda: F("a").is_in("abc"), "must be a list"),
    ],
)
def test_a_misused_expression_is_explained(misuse: Callable[[], object], advice: str) -> None:
    with pytest.raises(TypeError, match=advice):
        misuse()


def test_wrong_arguments_are_rejected_at_the_call(client: KritaClient, prefix: str) -> None:
    with pytest.raises(RequestError, match="column 11"):
        client.query(prefix, where="a = 1 and ?")
    with pytest.raises(TypeError, match="where must be"):
        client.query(prefix, where=F("a") is None)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="select must be a list"):
        client.query(prefix, select="amount")
    with pytest.raises(TypeError, match="must be a mapping"):
        client.patch(prefix, '{"a": 1}')  # type: ignore[arg-type]


def test_long_chain_of_or_filters_does_not_hit_the_nesting_limit(client: KritaClient, payments: str) -> None:
    chain: Filter = functools.reduce(operator.or_, [F("amount") == amount for amount in range(100)])
    assert client.count(payments, where=chain) == 9
    for _ in range(100):
        chain = ~chain
    with pytest.raises(RequestError, match="nested"):
        client.query(payments, where=chain)
