"""A program for the Python client of release c25210a. Do not edit it. It needs an empty cluster."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta

import kritaclient
from kritaclient import AsyncKritaClient, Delete, F, Get, Increment, KritaClient, Put, Transaction


@dataclass
class Sale:
    number: int
    cents: int


def failure(call: Callable[[], object]) -> kritaclient.KritaError:
    try:
        call()
    except kritaclient.KritaError as error:
        return error
    raise AssertionError('the call succeeded')


def single_keys(client: KritaClient) -> None:
    version = client.put('city', 'Zürich', if_version=0, ttl=600)
    city = client.get('city')
    assert (city.text, city.version, city.expires_in > 60) == ('Zürich', version, True)
    error = failure(lambda: client.put('city', 'Rome', if_value='Lima'))
    assert (error.code, error.name, error.retryable) == (5, 'CONDITION_FAILED', False)
    assert client.persist('city') and not client.touch('missing', ttl=timedelta(hours=1))
    client.put(b'\x00\xff', b'\xfe')
    client.delete('city', if_value='Zürich')
    assert client.get_many([b'\x00\xff', 'city']) == [b'\xfe', None]


def ranges(client: KritaClient) -> None:
    client.put_many({'fruit/apple': '7', 'fruit/fig': '3'})
    results = client.batch([Put('fruit/pear', '4'), Get('fruit/fig'), Delete('fruit/apple')])
    assert [result.ok for result in results] == [True, True, True]
    assert [key for key, _ in client.scan('fruit/', reverse=True, limit=1)] == ['fruit/pear']
    with client.snapshot() as snapshot:
        assert client.delete_prefix('fruit/') == 2
        assert [value for _, value in snapshot.scan('fruit/')] == ['3', '4']
    assert list(client.list_keys('fruit/')) == []


def transactions(client: KritaClient) -> None:
    def pay(t: Transaction) -> int:
        balance = int(t.get('bob', for_update=True) or 0) + 5
        t.add('ann', -5, at_least=0)
        t.put('bob', str(balance))
        return balance

    assert client.add('ann', 7) == 7
    with client.lock('billing', ttl=60) as held:
        assert client.transact(pay, fence=held) == 5
        assert isinstance(failure(lambda: client.transact(pay)), kritaclient.OutOfBounds)
    assert not held
    assert client.get_together(['ann', 'bob']) == ['2', '5']


def documents(client: KritaClient) -> None:
    client.create_index('by_number', prefix='sale/', field='number', unique=True)
    client.wait_for_index('by_number', timeout=60)
    sales = client.typed('sale/', codec=kritaclient.Json(Sale))
    sales.put('a', Sale(1, 10))
    client.put_json('sale/b', {'number': 2, 'cents': 20})
    assert isinstance(failure(lambda: sales.put('c', Sale(1, 0))), kritaclient.UniqueViolation)
    client.patch('sale/b', {'cents': Increment(5, at_least=0)})
    assert sales.get('b') == Sale(2, 25)
    found = client.query('sale/', where=F('cents') >= 10, order_by='number', reverse=True)
    assert [value.json()['cents'] for _, value in found] == [25, 10]
    assert client.count('sale/', where='cents < 20') == 1
    [total] = client.aggregate('sale/', sum='cents')
    assert (total.count, total.sum['cents']) == (2, 35)
    client.drop_index('by_number')


def watches(client: KritaClient) -> None:
    with client.watch('flag/', previous=True) as watch:
        client.put('flag/dark', 'on')
        client.delete('flag/dark')
        put, delete = next(watch), watch.poll(timeout=60)
    assert (put.kind, put.key, delete.kind, delete.previous) == ('put', 'flag/dark', 'delete', 'on')


def queues(client: KritaClient) -> None:
    emails = client.queue('emails')
    emails.configure(max_attempts=3, backoff=0.01)
    client.transact(lambda t: emails.within(t).send({'order': 7}))
    [first] = emails.receive_batch(1, wait=60)
    first.nack('busy')
    [job] = emails.receive_batch(1, wait=60)
    assert (job.json(), job.attempts, job.last_error) == ({'order': 7}, 2, 'busy')
    client.transact(lambda t: job.within(t).ack())
    assert isinstance(failure(lambda: job.extend(60)), kritaclient.JobLost)


async def asynchronous() -> None:
    async def move(t: kritaclient.AsyncTransaction) -> None:
        t.put('done/0', await t.get('task/0'))
        t.delete('task/0')

    async with AsyncKritaClient(timeout=60) as client:
        await asyncio.gather(*(client.put(f'task/{number}', str(number)) for number in range(3)))
        async with client.lock('billing', ttl=60) as held:
            await client.transact(move, fence=held)
        assert [key async for key in client.list_keys('task/')] == ['task/1', 'task/2']
        assert await client.get('done/0') == '0'


with KritaClient(timeout=60) as shared:
    for part in (single_keys, ranges, transactions, documents, watches, queues):
        part(shared)
asyncio.run(asynchronous())
print('finished')
