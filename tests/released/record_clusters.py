#!/usr/bin/env python3
"""Records the three-node clusters of `tests/released/5c571e2`, with the programs of that release.

Usage: record_clusters.py PROGRAMS OUTPUT [FEATURE_VERSION...]

Each cluster is filled, and is then killed while one node is paused, so that transactions and a snapshot wait for that
node. The recorder then reads the logs, and starts again if they lack a state that the sample must have.
"""

import base64
import http.client
import itertools
import json
import re
import signal
import ssl
import struct
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]

# The test moves the nodes to free ports. No test listens on these, which stay in the members' records until then.
PORT = 14140
NODES = ('node1', 'node2', 'node3')
SETTINGS = 'cores: 1\npin_cpus: "off"\nshards: 6\nsegment_bytes: "4MiB"\ndisk_reserve_bytes: "64MiB"\n'
SHARDS = range(1, 7)
SPLIT_SHARD = 2
ATTEMPTS = 30
DAY_MS = 86_400_000
RELEASE_VERSION = 23

# The feature versions that introduce splits, snapshots without a freeze, queues, and index cleaning in checkpoints.
SPLITS, CUTS, QUEUES, CHECKPOINT_CLEANING = 15, 17, 18, 21

# The tags of the steps in a log entry; see `node/machine/src/command/step.rs`.
PREPARE, COMMIT, ABORT, DECIDE, FREEZE, COMMIT_AT, DECIDE_ABOVE = 1, 2, 3, 4, 8, 10, 11
REMOVE_ENTRIES, OFFER, CANCEL, RELEASE = 44, 71, 75, 77


def wait_until(what: str, condition: Callable[[], object]) -> None:
    for _ in range(3_000):
        if condition():
            return
        time.sleep(0.02)
    raise TimeoutError(what)


class Cluster:
    """Three nodes on loopback, in one directory."""

    def __init__(self, programs: Path, folder: Path) -> None:
        self.programs = programs
        self.folder = folder
        self.nodes: list[subprocess.Popen[bytes]] = []
        self.run('kritad', 'init', '--nodes=3', f'--port={PORT}', '--no-examples', '--cluster-name=released')
        self.configurations = {node: (folder / node / 'krita.yaml').read_text() + SETTINGS for node in NODES}
        self.configure('')
        self.tls = ssl.create_default_context(cafile=folder / 'certs/ca.crt')

    def configure(self, settings: str) -> None:
        for node, configuration in self.configurations.items():
            (self.folder / node / 'krita.yaml').write_text(configuration + settings)
        for process in self.nodes:
            process.send_signal(signal.SIGHUP)

    def run(self, program: str, *words: str, stdin: str = '', check: bool = True) -> str:
        command = [str(self.programs / program), *words]
        done = subprocess.run(command, cwd=self.folder, input=stdin, capture_output=True, text=True, check=False)
        if check and done.returncode:
            raise RuntimeError(f'{program} {words}: {done.stdout}{done.stderr}')
        return done.stdout

    def rows(self, program: str, line: str, *words: str, stdin: str = '', check: bool = True) -> list[Json]:
        output = self.run(program, '--timeout=60s', '-o', 'json', *line.split(), *words, stdin=stdin, check=check)
        return [json.loads(row) for row in output.splitlines()]

    def client(self, line: str, *words: str, stdin: str = '') -> list[Json]:
        return self.rows('kritaclient', line, *words, stdin=stdin)

    def control(self, line: str) -> list[Json]:
        return self.rows('kritactl', line)

    def put_all(self, items: dict[str, str]) -> None:
        lines = [json.dumps({'op': 'put', 'key': key, 'value': value}) for key, value in items.items()]
        self.client('batch', stdin='\n'.join(lines))

    def connect(self) -> http.client.HTTPSConnection:
        connection = http.client.HTTPSConnection('localhost', PORT, context=self.tls, timeout=30)
        connection.connect()
        return connection

    def post(self, connection: http.client.HTTPSConnection, path: str, body: Json) -> Json:
        """Returns the response, or nothing if the node has died first."""
        token = (self.folder / 'admin.token').read_text().strip()
        headers = {'Authorization': f'Bearer {token}', 'Content-Type': 'application/json'}
        try:
            connection.request('POST', path, json.dumps(body), headers)
            return dict(json.load(connection.getresponse()))
        except (OSError, http.client.HTTPException):
            return {}

    def start(self, version: int) -> None:
        limit = f'--set=feature_version_max={version}'
        for node in NODES:
            with (self.folder / f'{node}.log').open('a') as log:
                command = [str(self.programs / 'kritad'), f'--config={node}/krita.yaml', limit]
                self.nodes.append(subprocess.Popen(command, cwd=self.folder, stdout=log, stderr=log))

        def is_ready() -> bool:
            is_healthy = any(it['healthy'] for it in self.rows('kritactl', 'status', check=False))
            return is_healthy and self.control('cluster status')[0]['feature_version'] == version

        wait_until(f'the cluster reaches version {version}', is_ready)

    def stop(self, how: signal.Signals) -> None:
        for node in self.nodes:
            node.send_signal(how)
        for node in self.nodes:
            node.wait()
        self.nodes.clear()

    def keys(self) -> dict[bytes, str]:
        """The line of each key, without the keys of queues, which change as time passes."""
        lines = {}
        for item in map(json.loads, self.run('kritaclient', '--timeout=60s', 'export', '-').splitlines()):
            if 'version' in item and not bytes_of(item, 'key').endswith(b'.kq'):
                key, deadline = bytes_of(item, 'key'), item.get('krita_expires_at_ms')
                lines[key] = line_of(key, item['version'], bytes_of(item, 'value'), deadline)
        return lines


def bytes_of(item: Json, name: str) -> bytes:
    return str(item[name]).encode() if name in item else base64.b64decode(item[f'{name}_base64'])


def line_of(key: bytes, version: int, value: bytes, deadline: int | None = None) -> str:
    return f'{key.hex()} {version} {len(value)} {zlib.crc32(value):08x}' + (f' {deadline}' if deadline else '')


def orders(numbers: range, state: str) -> dict[str, str]:
    return {f'order/{number:03}': json.dumps({'state': state, 'number': number}) for number in numbers}


PAID_ORDERS = orders(range(100), 'paid')


def store_keys(cluster: Cluster) -> None:
    cluster.put_all(orders(range(300), 'new'))
    cluster.put_all({f'cfg/{{"a":{number}}}': str(number) for number in range(20)})
    cluster.put_all({f'user/{{ann}}/{number}': str(number) for number in range(20)})
    cluster.put_all({'empty': '', 'large': 'large ' * 20_000, 'deleted': '1'})
    # As text, the first time sorts first. As an instant, it is the later one.
    times = {'event/a': '2026-01-01T12:00:00Z', 'event/b': '2026-01-01T12:30:00+01:00'}
    cluster.put_all({key: json.dumps({'at': at, 'until': at}) for key, at in times.items()})
    cluster.client('put session kept --ttl 7300d')
    cluster.client('add counter 41')
    for prefix, field in ('event/', 'at'), ('event/', 'until'), ('order/', 'state'):
        cluster.control(f'index create by_{field} --prefix {prefix} --field {field}')


def store_jobs(cluster: Cluster, version: int) -> list[Json]:
    """Returns the jobs. One with `until_ms` becomes ready at about that time."""
    extras: dict[str, Json] = {}

    def send(body: str, options: str = '') -> None:
        cluster.client(f'queue send mail {body} {options}')

    def claim(body: str, options: str, visibility_ms: int) -> str:
        send(body, options)
        [job] = cluster.client(f'queue receive mail --wait 60s --visibility {visibility_ms}ms')
        assert job['value'] == body, job
        return str(job['receipt'])

    def lasts(body: str, duration_ms: int, **more: str) -> None:
        extras[body] = {'until_ms': time.time_ns() // 1_000_000 + duration_ms, **more}

    cluster.client(f'queue nack mail {claim("dead", "", DAY_MS)} --dead-letter --error broken')
    cluster.client(f'queue nack mail {claim("retried", "", DAY_MS)} --delay 366d --error later')
    lasts('retried', 366 * DAY_MS)
    for body, options, visibility_ms in ('claimed', '', DAY_MS), ('a1', '--group a', DAY_MS), ('lapsed', '', 60_000):
        lasts(body, visibility_ms, receipt=claim(body, options, visibility_ms))
    send('delayed', '--delay 366d')
    lasts('delayed', 366 * DAY_MS)
    if version >= CHECKPOINT_CLEANING:
        send('scheduled', '--at 2100-01-01T00:00:00Z')
    for body in 'ready1', 'ready2':
        send(body)
    for body in 'a2', 'b1', 'b2', 'b3':
        send(body, f'--group {body[0]}')
    jobs = []
    for state in 'ready', 'delayed', 'blocked', 'in-flight', 'dead':
        listed = cluster.client(f'queue peek mail --state {state}')
        assert listed, f'no job is {state}'
        jobs += [{'id': it['id'], 'value': it['value'], 'state': state, **extras.get(it['value'], {})} for it in listed]
    return jobs


def kill_during_transactions(cluster: Cluster, version: int, keys: dict[bytes, str]) -> list[int]:
    """Overwrites orders in `keys`, and returns the numbers of the acknowledged transfers, each of three keys."""
    numbers = itertools.count()
    acknowledged: list[int] = []

    def write(connection: http.client.HTTPSConnection, items: dict[str, str], atomic: bool) -> Json:
        operations = [{'put': {'key': key, 'value': value}} for key, value in items.items()]
        return cluster.post(connection, '/v1/batch', {'atomic': atomic, 'operations': operations})

    def transact(connection: http.client.HTTPSConnection) -> None:
        for number in itertools.islice(numbers, 100_000):
            items = {f'transfer/{number}/{part}': 'sent' for part in range(3)}
            if not (response := write(connection, items, atomic=True)):
                return
            if response.get('complete'):
                acknowledged.append(number)

    # The shards of the paused node must have no leader until the kill.
    cluster.configure('election_timeout_ms: 3000\n')
    if version >= SPLITS:
        # Only then may a split divide a slice.
        cluster.control('cluster set client_level_min 2')
    # A snapshot freezes shard 1 before all others.
    for shard in 0, 1, SPLIT_SHARD:
        cluster.control(f'shard transfer-leader {shard} --to node1')
    threads = [threading.Thread(target=transact, args=[cluster.connect()]) for _ in range(16)]
    for thread in threads:
        thread.start()
    wait_until('transactions commit', lambda: len(acknowledged) >= 50)
    if version >= SPLITS:
        # If the pause comes before the handover, transactions keep their locks, and the split cannot end.
        cluster.control(f'shard split {SPLIT_SHARD} --no-wait')
        offer = re.compile(bytes([OFFER]) + b'.{8}' + struct.pack('<II', SPLIT_SHARD, len(SHARDS)), re.DOTALL)
        segments = list(cluster.folder.glob('node1/*/log-000/segment-*'))
        wait_until('the split begins', lambda: any(offer.search(it.read_bytes()) for it in segments))
    # A leader removes stale index entries a second after the write, so those of the paused node's shards stay.
    results = write(cluster.connect(), PAID_ORDERS, atomic=False)['results']
    cluster.nodes[2].send_signal(signal.SIGSTOP)
    for (key, value), result in zip(PAID_ORDERS.items(), results, strict=True):
        keys[key.encode()] = line_of(key.encode(), result['version'], value.encode())
    time.sleep(0.2)
    if version < CUTS:
        threads.append(threading.Thread(target=cluster.post, args=[cluster.connect(), '/v1/snapshots', {}]))
        threads[-1].start()
        time.sleep(0.4)
    cluster.stop(signal.SIGKILL)
    cluster.configure('')
    for thread in threads:
        thread.join()
    return sorted(acknowledged)


def steps_in(cluster: Cluster, node: str) -> Iterator[tuple[int, int, bytes]]:
    """The shard, the tag and the transaction of each step in a node's log that has only puts."""
    for path in (cluster.folder / node).glob('*/log-000/segment-*'):
        segment = path.read_bytes()
        for record in cluster.rows('kritactl', 'debug segment --records', str(path), check=False):
            if record.get('record') != 'entry' or record['shard'] == 0 or record['length'] < 44:
                continue
            entry = segment[record['offset'] + 64 :][: record['length']]
            if record['entry_kind'] != 0 or entry[1] != 2 or entry[0] > 8:
                continue
            at = 44
            for _ in range(struct.unpack_from('<H', entry, 42)[0]):
                if entry[at] != 1:
                    break
                at += 12 + struct.unpack_from('<H', entry, at + 10)[0]
                at += 8 + struct.unpack_from('<I', entry, at)[0]
            else:
                start = at + (9 if entry[at] in (COMMIT_AT, DECIDE_ABOVE) else 1)
                yield record['shard'], entry[at], entry[start : start + 16]


def unfinished_work(cluster: Cluster, version: int) -> dict[str, int]:
    """Counts, for each state that the version can have, what nodes 1 and 2 both store and no node's log ends."""
    logs = [set(steps_in(cluster, node)) for node in NODES]
    stored, anywhere = logs[0] & logs[1], logs[0] | logs[1] | logs[2]
    finished = {(shard, it) for shard, tag, it in anywhere if tag in (COMMIT, COMMIT_AT, ABORT)}
    committed = {it for _, tag, it in stored if tag in (DECIDE, DECIDE_ABOVE)}
    decided = {it for _, tag, it in anywhere if tag in (DECIDE, DECIDE_ABOVE)}
    held = [(tag, it) for shard, tag, it in stored if (shard, it) not in finished]
    counts = {
        'committed_prepares': sum(tag == PREPARE and it in committed for tag, it in held),
        'undecided_prepares': sum(tag == PREPARE and it not in decided for tag, it in held),
    }
    if version < CUTS:
        counts['freezes'] = sum(tag == FREEZE and it not in decided for tag, it in held)
    if version >= SPLITS:
        has_ended = any(tag in (CANCEL, RELEASE) for _, tag, _ in anywhere)
        counts['splits'] = int(any(tag == OFFER for _, tag, _ in stored) and not has_ended)
    if version < CHECKPOINT_CLEANING:
        cleaned = {shard for shard, tag, _ in anywhere if tag == REMOVE_ENTRIES}
        counts['shards_with_stale_entries'] = len(set(SHARDS) - cleaned)
    return counts


def stop_with_document(cluster: Cluster) -> None:
    """A node of the release panics when it applies this document, which proves that it is committed."""
    cluster.control('index create by_tag --prefix doc/ --field tags[]')
    document = json.dumps({'tags': [{'$serde_json::private::RawValue': '{}'}, 'red']})
    cluster.run('kritaclient', 'put', 'doc/1', document, check=False)
    wait_until('a majority stops', lambda: sum(node.poll() is not None for node in cluster.nodes) >= 2)


def record(cluster: Cluster, version: int) -> Json | None:
    """Returns what the sample must hold, or nothing if the kill has missed a state."""
    cluster.start(version)
    store_keys(cluster)
    # A clean stop writes checkpoints. What follows is only in the logs.
    cluster.stop(signal.SIGTERM)
    cluster.start(version)
    jobs = store_jobs(cluster, version) if version >= QUEUES else []
    cluster.client('delete deleted')
    if version == RELEASE_VERSION:
        cluster.put_all(PAID_ORDERS)
        keys, transfers, found = cluster.keys(), [], {}
        stop_with_document(cluster)
    else:
        keys = cluster.keys()
        transfers = kill_during_transactions(cluster, version, keys)
        found = unfinished_work(cluster, version)
        print(f'version {version}: {found}')
        if not all(found.values()):
            return None
    return {'found': found, 'jobs': jobs, 'transfers': transfers, 'keys': [keys[key] for key in sorted(keys)]}


def save(folder: Path, expected: Json, path: Path) -> None:
    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
        return member.replace(uid=0, gid=0, uname='', gname='', deep=False)

    (folder / 'expected.json').write_text(json.dumps(expected, indent=1))
    with tarfile.open(path, 'w:gz') as archive:
        for name in 'admin.token', 'certs', 'expected.json', *NODES:
            archive.add(folder / name, name, filter=anonymous)


def main(programs: str, output: str, *versions: str) -> None:
    for version in map(int, versions or (14, 16, 20, 22, RELEASE_VERSION)):
        for _ in range(ATTEMPTS):
            with tempfile.TemporaryDirectory() as folder:
                cluster = Cluster(Path(programs).resolve(), Path(folder))
                try:
                    expected = record(cluster, version)
                finally:
                    cluster.stop(signal.SIGKILL)
                if expected:
                    save(Path(folder), expected, Path(output) / f'cluster-{version}.tar.gz')
                    break
        else:
            sys.exit(f'no kill at version {version} has left all states')


if __name__ == '__main__':
    main(*sys.argv[1:])
