"""Look for cliffs between Krita's features: run the hot checkout with each feature and each pair, on new clusters."""

import statistics
from argparse import ArgumentParser, Namespace
from itertools import combinations

from generators import application
from options import at_least, some_of
from results import cell, log, print_table
from systems.cluster import Setup, launch
from systems.krita import Krita

# These features are flags of `krita-peers checkout`. The others configure the cluster.
VARIANTS = ["watch", "global-unique", "ttl", "query", "duplicates"]
FEATURES = ["quota", "rate", "archiver", "shards", *VARIANTS]


def add_options(parser: ArgumentParser) -> None:
    add = parser.add_argument
    add("--features", type=some_of(FEATURES), default=FEATURES, help="Measure these features")
    add("--no-pairs", action="store_true", help="Measure only single features")
    add("--orders", type=at_least(1000), default=10_000, help="Load this many orders")
    add("--clients", type=at_least(1), default=64, help="Check out with this many clients, at most 256")
    add("--seconds", type=at_least(1), default=1, help="Start checkouts for this long")


def run(options: Namespace) -> None:
    # The plain checkout runs before, between and after the others, which shows the noise.
    plain = [_rate(options)]
    rates = {}
    for size in [1] if options.no_pairs else [1, 2]:
        rates.update({", ".join(it): _rate(options, *it) for it in combinations(options.features, size)})
        plain.append(_rate(options))
    print(f"Plain checkouts per second: {'; '.join(map(cell, plain))}\n")
    print_table(["Features", "Ratio"], ((name, rate / statistics.median(plain)) for name, rate in rates.items()))


def _rate(options: Namespace, *features: str) -> float:
    log(", ".join(features) or "plain")
    flags = " ".join(f"--{feature}" for feature in features if feature in VARIANTS)
    with launch(Krita, options, Setup(tls=True, settings={"shards": 96} if "shards" in features else {})) as cluster:
        # No run reaches the quota or the rates.
        if "quota" in features:
            cluster.control("quota", "set", "shop/", "100GiB")
        if "archiver" in features:
            cluster.start_archiver(cluster.directory / "archive")
        with application(
            cluster, f"checkout --orders {options.orders} --clients {options.clients} {flags}"
        ) as run_round:
            if "rate" in features:
                for token in "shop/storefront", "shop/worker":
                    cluster.control("rate", "set", token, 100_000_000)
            run_round("--hot --seconds 0.3")  # The warm-up.
            return float(run_round(f"--hot --seconds {options.seconds}")["per_second"])
