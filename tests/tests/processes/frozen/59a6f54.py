"""A program for what the Python client gained in release 59a6f54. Do not edit it. It needs an empty cluster."""

from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeVar

from kritaclient import (
    AlreadyApplied,
    Get,
    GetForUpdate,
    GetUnvalidated,
    IdempotencyKey,
    Increment,
    KritaClient,
    Patch,
    PermissionDenied,
    ScanRange,
    Transaction,
)

E = TypeVar('E', bound=Exception)


def raised(kind: type[E], call: Callable[[], object]) -> E:
    try:
        call()
    except kind as error:
        return error
    raise AssertionError(f'{kind.__name__} was not raised')


def idempotency_keys(client: KritaClient) -> None:
    assert not client.was_applied('refund-1')
    client.transact(lambda t: t.add('refunded', 30), idempotency_key='refund-1')
    raised(AlreadyApplied, lambda: client.transact(lambda t: t.add('refunded', 30), idempotency_key='refund-1'))
    assert client.get('refunded') == '30' and client.get('~idempotency/refund-1') is not None

    key = IdempotencyKey('refund-2', prefix='once/', ttl=3600)
    client.put('refund/2', 'paid', idempotency_key=key)
    raised(AlreadyApplied, lambda: client.put('refund/2', 'paid', idempotency_key=key))
    assert client.was_applied(key) and not client.was_applied('refund-2')


def unvalidated_reads(client: KritaClient) -> None:
    def tax(t: Transaction) -> object:
        assert t.get_many_unvalidated(['rate/none']) == [None]
        rate = t.get_unvalidated('rate/tax')
        client.put('rate/tax', '8')  # This write does not make the transaction run again.
        t.put('taxed', 'yes')
        return rate

    client.put('rate/tax', '7')
    assert client.transact(tax) == '7'


def batch(client: KritaClient) -> None:
    def order(t: Transaction) -> None:
        absent, locked, unvalidated, _, last = t.batch(
            [
                Get('{cafe}/none'),
                GetForUpdate('{cafe}/next'),
                GetUnvalidated('{cafe}/next'),
                Patch('{cafe}/tea', {'left': Increment(-1, at_least=0)}),
                ScanRange('{cafe}/', keys_only=True, reverse=True, limit=1),
            ]
        )
        assert absent is None and locked == unvalidated == '1'
        assert [item.key for item in last] == ['{cafe}/tea']

    client.put_many({'{cafe}/next': '1', '{cafe}/tea': '{"left": 9}'})
    client.transact(order)
    assert client.get('{cafe}/tea') == '{"left":8}'


def worker(client: KritaClient) -> None:
    client.queue('parcels').send('lamp')
    lost = []
    client.work({'parcels': lambda job: lost.append(job.lost)}, wait=0)
    assert lost == [False]


def tokens(client: KritaClient) -> None:
    issuer, claims = 'https://issuer.example', {'sub': 'payments'}
    assert client.create_token('payments', monitor=True, issuer=issuer, claims=claims, manage_tokens=False) == ''
    client.create_token('journal', create=['journal/'], lifetime=60)
    secret = client.rotate_token('journal', lifetime=3600)
    with KritaClient(token=lambda: secret, timeout=60) as journal:
        journal.put('journal/1', 'opened', if_version=0)
    with TemporaryDirectory() as directory:
        file = Path(directory, 'token')
        file.write_text(secret)
        with KritaClient(token_file=file, timeout=60) as journal:
            denied = raised(PermissionDenied, lambda: journal.put('journal/1', 'changed'))
    assert not denied.read_only and not denied.partly_applied


with KritaClient(timeout=60, strict=True) as shared:
    for part in (idempotency_keys, unvalidated_reads, batch, worker, tokens):
        part(shared)
print('finished')
