"""The fixed cases and ratios of `--report`, which has the main tables of the performance page, and `--hot-keys`."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from results import Round, cell, median, print_table

from workloads.compare.cases import Case, Results

ADD = "add"
UPDATE = "read-modify-write"
NAMES = {"krita": "Krita", "etcd": "etcd", "postgresql": "PostgreSQL"}
SCOPES = {"token": "", "key": " in the scope `key`"}

# A header, and the cases of each line by its label. A cell without a case stays empty.
Table = tuple[list[str], dict[str, list[Case | None]]]


class Ratio(NamedTuple):
    """The median of a case, divided by the highest median of its baselines."""

    name: str
    case: Case
    baselines: list[Case]
    metric: str = "ops_per_second"


def evaluate(ratios: Iterable[Ratio], results: Results) -> Iterator[tuple[str, float]]:
    """Yields the names and values of the ratios whose cases were measured."""
    for name, case, baselines, metric in ratios:
        value = median(results.get(case, []), metric)
        baseline = max(median(results.get(it, []), metric) or 0 for it in baselines)
        if value is not None and baseline:
            yield name, value / baseline


def report_cases() -> list[Case]:
    """Cases that are compared run one after another, so that a drift in the machine's speed affects them alike."""
    cases = [case for _, lines in _tables() for line in lines.values() for case in line if case]
    return sorted(cases, key=lambda case: (case.method or "", case.operation, case.clients))


def report_ratios() -> Iterator[Ratio]:
    yield Ratio("Native puts / etcd's, 1 client", Case("krita", "put", 1), [Case("etcd", "put", 1)])
    for operation in "put", "get":
        etcd = Case("etcd", operation)
        yield Ratio(f"Native {operation}s / etcd's", Case("krita", operation), [etcd])
        for target, mode in ("krita-grpc", ""), ("krita-grpc-hints", " with routing hints"):
            name = f"etcd's CPU time per {operation} / gRPC's{mode}"
            yield Ratio(name, etcd, [Case(target, operation)], "server_cpu_us_per_op")
    for scope, label in SCOPES.items():
        keyed = Case("krita-rest", "put", idempotency_scope=scope)
        yield Ratio(f"REST puts with an idempotency key{label} / without", keyed, [Case("krita-rest", "put")])
    for label, (krita, *peers) in _transfers()[1].items():
        assert krita
        for peer in filter(None, peers):
            yield Ratio(
                f"Transfers by {label.lower().replace(', then', ' and')} / {NAMES[peer.target]}'s", krita, [peer]
            )
    yield Ratio("Merchant and fee account / distinct accounts, by `add`", _add("pay-merchant-fee"), [_add("pay")])


def hot_key_cases() -> list[Case]:
    return [case for ratio in hot_key_ratios() for case in [*ratio.baselines, ratio.case]]


def hot_key_ratios() -> Iterator[Ratio]:
    for target in "krita", "krita-grpc", "krita-rest":
        for operation, label in ("pay-merchant", "merchant"), ("pay-merchant-fee", "merchant and fee"):
            yield Ratio(f"{target}: add, {label} / distinct accounts", _add(operation, target), [_add("pay", target)])
    # Contention slows etcd down, so its best rate may be at fewer clients.
    etcd = [Case("etcd", "pay-merchant", clients, UPDATE) for clients in (1, 4, 64)]
    yield Ratio("krita: add, merchant / etcd's best", _add("pay-merchant"), etcd)
    # Its rate on distinct accounts is roughly the upper bound for any etcd data model that works around the hot key.
    yield Ratio("krita: add, merchant / etcd, distinct accounts", _add("pay-merchant"), [_update("pay", "etcd")])
    one_client = [Case("krita", "pay-merchant", 1, UPDATE)]
    yield Ratio(f"krita: {UPDATE}, merchant / one client", _update("pay-merchant"), one_client)
    yield Ratio(f"krita: {UPDATE}, merchant and fee / one client, no fee", _update("pay-merchant-fee"), one_client)
    yield Ratio(f"krita: {UPDATE} / add, distinct accounts", _update("pay"), [_add("pay")])
    yield Ratio("krita: add / put, one key", _add("add"), [Case("krita", "put-one-key")])


def print_tables(results: Results) -> None:
    """Prints the tables of `--report`, without the lines that have no measured case."""
    for header, lines in _tables():
        cells = {label: [_cell(results[it]) if it in results else "" for it in line] for label, line in lines.items()}
        print_table(header, ([label, *line] for label, line in cells.items() if any(line)))


def _cell(rounds: list[Round]) -> str:
    parts = [("ops_per_second", 1, ""), ("p99_us", 1000, " ms"), ("server_cpu_us_per_op", 1, " µs")]
    return ", ".join(cell(it / scale) + unit for name, scale, unit in parts if (it := median(rounds, name)) is not None)


def _tables() -> list[Table]:
    return [_throughput("put"), _throughput("get"), _transfers()]


def _throughput(operation: str) -> Table:
    def line(target: str) -> list[Case | None]:
        return [Case(target, operation, 1), Case(target, operation), Case(target, operation, 256, shared_connections=3)]

    lines = {
        "Krita, native": line("krita"),
        "etcd": line("etcd"),
        "NATS": line("nats"),
        "Krita, gRPC": line("krita-grpc"),
        "Krita, gRPC with routing hints": [None, Case("krita-grpc-hints", operation), None],
        # HTTP/1.1 needs a connection for each request in flight.
        "Krita, REST": [*line("krita-rest")[:2], None],
        "Krita, REST with routing hints": [None, Case("krita-rest-hints", operation), None],
    }
    if operation == "put":
        for scope, label in SCOPES.items():
            keyed = Case("krita-rest", "put", idempotency_scope=scope)
            lines[f"Krita, REST with idempotency keys{label}"] = [None, keyed, None]
    return [f"{operation.title()}s", "1 client", "64 clients", "256 clients on 3 connections"], lines


def _transfers() -> Table:
    return ["Transfers", *NAMES.values()], {
        "Two reads, then a conditional write": [Case("krita", "transfer"), Case("etcd", "transfer"), None],
        "Read-modify-write": [_update("pay", target) for target in NAMES],
        # etcd has no atomic add.
        "`add`": [None if target == "etcd" else _add("pay", target) for target in NAMES],
        "`add`, to one merchant": [_add("pay-merchant"), None, None],
        "`add`, to a merchant and a fee account": [_add("pay-merchant-fee"), None, None],
    }


def _add(operation: str, target: str = "krita") -> Case:
    return Case(target, operation, method=ADD)


def _update(operation: str, target: str = "krita") -> Case:
    return Case(target, operation, method=UPDATE)
