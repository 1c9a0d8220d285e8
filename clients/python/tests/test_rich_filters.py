"""Filters on array elements and on times."""

from __future__ import annotations

from datetime import date, datetime, timedelta, timezone

import pytest
from kritaclient import F, Filter, KritaClient, RequestError


def names(client: KritaClient, prefix: str, where: Filter | str) -> str:
    return "".join(item.key.text[-1] for item in client.query(prefix, where=where))


def test_conditions_hold_for_any_element(client: KritaClient, prefix: str) -> None:
    client.put_json(prefix + "a", {"tags": ["gift", "gift"], "lines": [{"sku": "x"}, {"sku": "y"}]})
    client.put_json(prefix + "b", {"tags": "gift", "tags[]": ["gift"], "lines": []})
    assert names(client, prefix, F("tags").contains("gift")) == "a"
    assert names(client, prefix, 'tags contains "gift"') == "a"
    assert names(client, prefix, F(["tags[]"]).contains("gift")) == "b"
    assert names(client, prefix, F("lines[].sku") == "y") == "a"
    assert names(client, prefix, F(["lines"]).elements().member("sku").is_in(["x", "y"])) == "a"
    with pytest.raises(RequestError, match="cannot select"):
        list(client.query(prefix, select=["lines[].sku"]))
    with pytest.raises(TypeError, match="contains"):
        assert "gift" in F("tags")


def test_only_aware_datetimes_compare_by_instant(client: KritaClient, prefix: str) -> None:
    noon = datetime(2026, 1, 1, 12, tzinfo=timezone.utc)
    # RFC 3339 has no seconds in an offset.
    local_mean_time = noon.astimezone(timezone(timedelta(minutes=53, seconds=28)))
    times = [noon, "2026-01-01 07:00:00.0-05:00", local_mean_time, noon.replace(tzinfo=None)]
    for name, at in zip("abcd", times, strict=True):
        client.put_json(prefix + name, {"at": at})
    assert names(client, prefix, F("at") >= datetime(2026, 1, 1, 12, 30, tzinfo=timezone(timedelta(hours=1)))) == "abc"
    assert names(client, prefix, F("at").is_in([local_mean_time])) == "abc"
    assert names(client, prefix, F("at") == noon.replace(tzinfo=None)) == "d"
    assert names(client, prefix, F("at") >= date(2026, 1, 1)) == "abcd"
