"""The manual's recipe for a unique e-mail address, under races. The code under test is taken from the manual."""

from __future__ import annotations

import random
import re
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from kritaclient import KritaClient

RECIPES = Path(__file__).parents[3] / "docs/develop/recipes.md"


@pytest.fixture
def recipe(prefix: str) -> dict[str, Any]:
    """The recipe's functions, with their keys under the test's prefix."""
    found = re.search(r"## Unique e-mail address.*?```python\n(.*?)\nclient = ", RECIPES.read_text(), re.DOTALL)
    assert found is not None
    names: dict[str, Any] = {}
    exec(found[1].replace("f'", f"f'{prefix}"), names)
    return names


def test_only_one_concurrent_claim_of_a_unique_value_succeeds(client: KritaClient, recipe: dict[str, Any]) -> None:
    def claim(user: int) -> object:
        return client.transact(partial(recipe["set_email"], user=str(user), email="a@example.org"), timeout=60)

    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(claim, range(8))).count(True) == 1


def test_email_claims_match_users_during_concurrent_updates_and_deletes(
    client: KritaClient, prefix: str, recipe: dict[str, Any]
) -> None:
    def act(seed: int) -> None:
        generator = random.Random(seed)
        for _ in range(6):
            user, email = generator.choice("abcd"), f"{generator.choice('xXyz')}@example.org"
            action = recipe["delete_user"] if generator.random() < 0.25 else partial(recipe["set_email"], email=email)
            client.transact(partial(action, user=user), timeout=60)
            with client.snapshot(prefix) as snapshot:
                users = [(item.json()["email"].lower(), name_of(item.key)) for item in snapshot.scan(prefix + "user/")]
                claims = [(name_of(item.key), item.value.text) for item in snapshot.scan(prefix + "email/")]
            assert sorted(users) == claims

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(act, range(4)))


def name_of(key: bytes) -> str:
    return key.decode().rpartition("/")[2]
