"""Runs every data operation of a released package, and checks each result, until the file in argv[1] exists.

`tests/tests/processes/released_clients.rs` runs this while shards split and merge. Any error ends the program.
"""

import os
import random
import sys
from concurrent.futures import ThreadPoolExecutor

from kritaclient import Delete, KritaClient, OutcomeUnknown, Put, UnavailableError

# Every other key has a hash tag, which a released package does not know about.
ACCOUNTS = [f'account/{number:02}' + f'{{{number}}}' * (number % 2) for number in range(20)]
BALANCE = 100
KEYS = [f'key/{number:03}' + f'{{{number % 7}}}' * (number % 2) for number in range(100)]


def total(items):
    return sum(int(item.value) for item in items)


def pay(client, number):
    """A transfer. Every tenth also checks the range of all accounts."""
    payer, payee = random.sample(ACCOUNTS, 2)

    def body(transaction):
        seen = total(transaction.scan('account/')) if number % 10 == 0 else BALANCE * len(ACCOUNTS)
        one, other = transaction.get_many([payer, payee])
        transaction.put(payer, str(int(one) - 1))
        transaction.put(payee, str(int(other) + 1))
        return seen

    assert client.transact(body) == BALANCE * len(ACCOUNTS)


def write_and_scan(client, number):
    """A put, a batch, a scan and a snapshot."""
    old, new = f'{number}a', f'{number}b'
    client.put_many(dict.fromkeys(KEYS, old))
    with client.snapshot() as snapshot:
        client.put(KEYS[0], new)
        assert all(result.ok for result in client.batch([Put(key, new) for key in KEYS[1:]]))
        assert [(item.key, item.value) for item in snapshot.scan('key/')] == [(key, old) for key in KEYS]
        assert snapshot.get_many(KEYS[:8]) == [old] * 8
        assert total(snapshot.scan('account/')) == BALANCE * len(ACCOUNTS)
    assert [(item.key, item.value) for item in client.scan('key/', page_items=1)] == [(key, new) for key in KEYS]
    assert [item.key for item in client.scan('key/', limit=10)] == KEYS[:10]
    assert client.get_many(KEYS) == [new] * len(KEYS)
    assert not any(result.ok for result in client.batch([Put(key, old, if_version=0) for key in KEYS]))
    assert client.get_many(KEYS) == [new] * len(KEYS)
    assert client.delete(KEYS[1])
    assert [result.existed for result in client.batch([Delete(key) for key in KEYS])] == [
        key != KEYS[1] for key in KEYS
    ]


def settle(client, number):
    """A put that probably times out. Returns whether it had to be settled."""
    if number % 2 == 0:
        return put_and_settle(client, f'settled/{number}')
    # A key with a hash tag is written under a derived session. Once a client's own session is registered, it sends no
    # registration limit, so a shard that has just received a hash range cannot rule out that it evicted the derived
    # one. The first write of a new client has the limit.
    key = f'settled/{{{number}}}'
    with KritaClient(timeout=60) as new_client:
        # Connect first, so that the put has time to be sent.
        assert new_client.get(key) is None
        return put_and_settle(new_client, key)


def put_and_settle(client, key):
    try:
        client.put(key, 'v', timeout=0.002)
    except OutcomeUnknown as error:
        assert client.settle(error) == (client.get(key) is not None)
        return True
    except UnavailableError:
        assert client.get(key) is None
    return False


def repeat(operation):
    """Returns the results of all calls."""
    results = []
    with KritaClient(timeout=60) as client:
        while not results or not os.path.exists(sys.argv[1]):
            results.append(operation(client, len(results)))
            # A read of many keys paces the loop.
            client.get_many(ACCOUNTS)
    return results


def main():
    with KritaClient(timeout=60) as client:
        client.batch([Put(account, str(BALANCE)) for account in ACCOUNTS], atomic=True)
    with ThreadPoolExecutor() as threads:
        payments, scans, settled = threads.map(repeat, [pay, write_and_scan, settle])
    print(f'{len(payments)} payments, {len(scans)} rounds of scans, {sum(settled)} settled writes')
    assert any(settled), 'no write had to be settled'


if __name__ == '__main__':
    main()
