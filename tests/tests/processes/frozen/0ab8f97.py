"""A program for what the Python client gained in release 0ab8f97. Do not edit it. It needs an empty cluster."""

from datetime import datetime, timedelta, timezone

from kritaclient import JobStatus, KritaClient, UniqueViolation


def unique_per_tag(client: KritaClient) -> None:
    client.create_index('by_name', prefix='card/', field='name', unique=True, per_tag=True)
    assert client.wait_for_index('by_name', timeout=60).per_tag
    client.put_json('card/{ann}/1', {'name': 'work'})
    client.put_json('card/{bob}/1', {'name': 'work'})
    try:
        client.put_json('card/{ann}/2', {'name': 'work'})
    except UniqueViolation:
        return
    raise AssertionError('the duplicate was written')


def scheduled_jobs(client: KritaClient) -> None:
    reminders = client.queue('reminders')
    reminder = reminders.send('pay', at=datetime.now(timezone.utc) + timedelta(days=3))
    assert reminders.reschedule(reminder, delay=timedelta(days=7))
    status = reminders.get(reminder)
    assert isinstance(status, JobStatus) and status.state == 'delayed'
    assert client.transact(lambda t: reminders.within(t).cancel(reminder))
    assert reminders.get(reminder) is None and not reminders.cancel(reminder)


def worker(client: KritaClient) -> None:
    client.queue('invoices').send({'order': 7})
    handled = []
    client.work({'invoices': lambda job: handled.append(job.json())}, concurrency=2, wait=0)
    assert handled == [{'order': 7}]


with KritaClient(timeout=60, strict=True) as shared:
    for part in (unique_per_tag, scheduled_jobs, worker):
        part(shared)
print('finished')
