"""Sixteen threads transfer money between accounts while a report checks that the total never changes.

Run it in the directory where ``kritad demo`` or ``kritad init`` was run, or set the ``KRITA_*`` variables::

    python ledger.py --seconds 10

It uses keys that start with ``ledger/``, and deletes them at the end.
"""

from __future__ import annotations

import argparse
import random
import threading
import time
from functools import partial

from kritaclient import KritaClient, NotApplied, OutcomeUnknown, OutOfBounds, Transaction, WriteConditionFailed

ACCOUNTS = [f"ledger/{name}" for name in ("ann", "bob", "eve", "joe", "kim", "lea", "max", "zoe")]
RECEIPT = "ledger/opened"
COINS = 1000
THREADS = 16


def open_accounts(t: Transaction) -> None:
    """Gives every account the same opening balance."""
    for account in ACCOUNTS:
        t.put(account, str(COINS))


def open_accounts_once(t: Transaction) -> None:
    """Opens the accounts, unless an earlier call has. The receipt makes the call safe to repeat."""
    open_accounts(t)
    t.put(RECEIPT, "opened", if_version=0)


def pay(t: Transaction, payer: str, payee: str, amount: int) -> None:
    """Transfers money if the payer has enough. It reads nothing, so it never conflicts with another payment."""
    t.add(payer, -amount, at_least=0)
    t.add(payee, amount)


def report(t: Transaction) -> int:
    """Returns the total of all accounts, read consistently."""
    return sum(int(found or 0) for found in t.get_many(ACCOUNTS))


def close_accounts(t: Transaction) -> None:
    """Deletes all accounts and the receipt."""
    for key in [*ACCOUNTS, RECEIPT]:
        t.delete(key)


def main() -> None:
    """Runs payments and reports for the given time."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=10.0)
    until = time.monotonic() + parser.parse_args().seconds
    payments = [0] * THREADS
    with KritaClient(timeout=30.0) as client:
        try:
            client.transact(open_accounts_once)
        except WriteConditionFailed:
            # Its base class, ConditionFailed, would also catch a timeout, after which the accounts do not exist.
            print("continuing with the accounts of an interrupted run")

        def work(number: int) -> None:
            while time.monotonic() < until:
                payer, payee = random.sample(ACCOUNTS, 2)
                amount = random.randint(1, 50)
                try:
                    client.transact(partial(pay, payer=payer, payee=payee, amount=amount))
                    payments[number] += 1
                except OutOfBounds:
                    # The payer has too little money, and neither account has changed.
                    continue
                except (NotApplied, OutcomeUnknown) as error:
                    # A node has failed. The payment was applied atomically or not at all.
                    print(f"payment failed: {error}")

        threads = [threading.Thread(target=work, args=(number,)) for number in range(THREADS)]
        for thread in threads:
            thread.start()
        reports = 0
        while any(thread.is_alive() for thread in threads):
            total = client.transact(report)
            if total != COINS * len(ACCOUNTS):
                raise SystemExit(f"wrong total: {total} coins")
            reports += 1
        client.transact(close_accounts)
    print(f"{sum(payments)} payments, {reports} reports: every report added up")


if __name__ == "__main__":
    main()
