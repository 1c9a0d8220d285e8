"""The manual's ledger, with its token on a new node. The code under test is taken from the manual."""

from __future__ import annotations

import os
import re
import shutil
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import ModuleType
from urllib.request import Request, urlopen

import pytest
from kritaclient import Transaction
from kritaclient.testing import TemporaryNode, temporary_node

GUIDE = Path(os.environ.get("KRITA_MANUAL", Path(__file__).parents[3])) / "docs/develop/ledger.md"


def blocks(mark: str) -> str:
    return "".join(re.findall(f"```{mark}\n(.*?)```", GUIDE.read_text(), re.DOTALL))


@pytest.fixture
def node() -> Iterator[TemporaryNode]:
    with temporary_node() as node:
        yield node


@pytest.fixture
def environment(node: TemporaryNode, tmp_path: Path) -> dict[str, str]:
    """The reader's variables after the guide's commands have created the token."""
    kritad = shutil.which(os.environ.get("KRITAD", "kritad"))
    assert kritad is not None
    variables = {**os.environ, **node.environment, "PATH": f"{Path(kritad).parent}:{os.environ['PATH']}"}
    command = ["sh", "-ec", blocks("sh") + "printenv KRITA_TOKEN"]
    token = subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)
    return {**variables, "KRITA_TOKEN": token.strip()}


@pytest.fixture
def ledger(environment: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """The guide's program as a module. Its books must balance after each test."""
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    module = ModuleType("ledger")
    monkeypatch.setitem(sys.modules, "ledger", module)
    exec(blocks("python ledger"), vars(module))
    with module.db:
        yield module
        assert module.trial_balance() == 0


def pay(ledger: ModuleType, *request: object) -> str:
    """Opens the target account if it is new, and transfers."""
    account = f"ledger/account/{request[2]}"
    if ledger.db.get(account) is None:
        ledger.db.put_json(account, True)
    return str(ledger.transfer(ledger.Transfer(*request)))


def test_program_prints_the_documented_output(environment: dict[str, str]) -> None:
    def run() -> list[str]:
        command = [sys.executable, "-c", blocks("python ledger")]
        return subprocess.check_output(
            command, env=environment, stderr=subprocess.STDOUT, text=True, timeout=120
        ).splitlines()

    shown = blocks("text").splitlines()
    assert sorted(run()) == sorted(shown)  # The webhooks arrive in either order.
    assert run() == [line for line in shown if not line.startswith("webhook")]


def test_transfer_inside_a_tag_takes_one_log_entry(node: TemporaryNode, ledger: ModuleType) -> None:
    def entries() -> int:
        headers = {"Authorization": f"Bearer {node.environment['KRITA_TOKEN']}"}
        tls = ssl.create_default_context(cafile=Path(node.environment["KRITA_TLS_CERT_PATH"], "ca.crt"))
        with urlopen(Request(f"https://{node.address}/metrics", headers=headers), context=tls) as response:
            return sum(map(int, re.findall(rb'krita_core_work_total\{.*kind="entry".* (\d+)', response.read())))

    assert pay(ledger, "in", "{cy}/external", "{cy}/cash", 100_000) == "paid"
    before = entries()
    for number in range(200):
        assert pay(ledger, str(number), "{cy}/cash", "{cy}/savings", 100) == "paid"
    assert 200 <= entries() - before <= 240  # The margin covers the node's own entries.


def test_declined_transfer_stays_declined_after_a_deposit(ledger: ModuleType) -> None:
    assert pay(ledger, "a", "{di}/cash", "{ed}/cash", 700) == "declined"
    assert pay(ledger, "in", "{di}/external", "{di}/cash", 1000) == "paid"
    assert pay(ledger, "a", "{di}/cash", "{ed}/cash", 700) == "declined"
    assert pay(ledger, "a", "{di}/savings", "{ed}/cash", 700) == "id_reused"
    assert ledger.statement("{ed}/cash") == []


def test_concurrent_repeats_agree_while_a_deposit_arrives(ledger: ModuleType) -> None:
    for number in range(20):
        source, target = f"{{payer{number}}}/cash", f"{{payee{number}}}/cash"
        calls = [partial(pay, ledger, "a", source, target, 700)] * 6
        calls.insert(number % 6, partial(pay, ledger, "in", f"{{payer{number}}}/external", source, 1000))
        with ThreadPoolExecutor(len(calls)) as threads:
            statuses = list(threads.map(lambda call: call(), calls))
        assert statuses.pop(number % 6) == "paid"
        [status] = set(statuses)
        assert ledger.db.get(f"ledger/balance/{target}") == {"paid": "700", "declined": None}[status]


@pytest.mark.parametrize(("amount", "status", "balance"), [(700, "paid", "293"), (2000, "declined", "1000")])
def test_repeat_after_a_lost_response_returns_the_first_result(
    ledger: ModuleType, monkeypatch: pytest.MonkeyPatch, amount: int, status: str, balance: str
) -> None:
    source, transact = f"{{{status}}}/cash", ledger.db.transact

    def lose_response(function: Callable[[Transaction], str]) -> None:
        transact(function)
        raise TimeoutError

    assert pay(ledger, "in", f"{{{status}}}/external", source, 1000) == "paid"
    with monkeypatch.context() as patch:
        patch.setattr(ledger.db, "transact", lose_response)
        with pytest.raises(TimeoutError):
            pay(ledger, "a", source, "{flo}/cash", amount)
    assert pay(ledger, "a", source, "{flo}/cash", amount) == status
    assert ledger.db.get(f"ledger/balance/{source}") == balance


@pytest.mark.parametrize(("target", "amount"), [("{hal}/cash", -5), ("{hal}/cash", 2**63), ("{gus}/cash", 5)])
def test_invalid_transfer_is_refused(ledger: ModuleType, target: str, amount: int) -> None:
    assert pay(ledger, "a", "{gus}/cash", target, amount) == "invalid"


def test_malformed_request_is_invalid(ledger: ModuleType) -> None:
    for request in [
        ("", "{cy}/cash", "{di}/cash", 5),
        ("a/b", "{cy}/cash", "{di}/cash", 5),
        ("n", "{cy}/cash/external", "{di}/cash", 5),
        ("n", "{cy/x}/external", "{di}/cash", 5),
        ("n", "{cy}/cash", "fees", 5),
        ("n", "{cy}/cash", "{di}/cash/x", 5),
        ("n", "{cy}/cash", "{dé}/cash", 5),
        ("n", "{cy}/cash", "{di}/cash\n", 5),
        ("n" * 65, "{cy}/cash", "{di}/cash", 5),
        ("n", "{cy}/cash", "{di}/cash", 1.5),
        ("n", "{cy}/cash", "{di}/cash", True),
    ]:
        assert pay(ledger, *request) == "invalid", request
