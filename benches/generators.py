"""Runs the load generators: krita-bench, and krita-peers for workloads that include PostgreSQL."""

import json
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from subprocess import PIPE

from machine import BenchmarkError, disk_name, run, spawn
from options import peers_program
from results import Round
from systems.cluster import Cluster


def command(cluster: Cluster, words: str) -> list[object]:
    """Returns the command line of krita-bench with these arguments. It prints JSON."""
    pids = f"--server-pids={','.join(map(str, cluster.pids()))}"
    return [cluster.programs / "krita-bench", *words.split(), *cluster.connection(), "--output=json", pids]


def scenario(cluster: Cluster, words: str) -> Round:
    """Runs krita-bench with these arguments, and returns its output. It fails if it reads a wrong value."""
    return dict(json.loads(run(*command(cluster, words))))


def workload(cluster: Cluster, words: str) -> Round:
    """Runs a workload of krita-bench with one number of clients."""
    if device := disk_name(cluster.directory):
        words += f" --flush-device {device}"
    return dict(scenario(cluster, f"{words} --quiet")["rows"][0])


def application(cluster: Cluster, words: str) -> AbstractContextManager[Callable[[str], Round]]:
    """Runs an application of krita-peers; see `serving`."""
    return serving(cluster, [peers_program(cluster.options), *cluster.connection(), *words.split()], words)


@contextmanager
def serving(cluster: Cluster, generator: list[object], words: str) -> Iterator[Callable[[str], Round]]:
    """Lets a generator load its data. Yields a function that runs one round, and verifies the data on exit."""
    failure = BenchmarkError(f"cannot run {words} on {cluster.name}: see the error above")
    with spawn(*generator, stdin=PIPE, stdout=PIPE) as process:
        assert process.stdin and process.stdout
        replies = process.stdout

        def run_round(arguments: str) -> Round:
            print(arguments, file=process.stdin, flush=True)
            if not (reply := replies.readline()):
                raise failure
            return dict(json.loads(reply))

        if replies.readline() != "ready\n":
            raise failure
        yield run_round
        process.stdin.close()
        if process.wait() != 0:
            raise failure
