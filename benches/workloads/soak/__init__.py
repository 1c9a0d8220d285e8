"""Run the shop for hours through an upgrade and faults. Verify its books, and that its use of resources levels off."""

import os
import tempfile
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import generators
import machine
from machine import BenchmarkError, expect
from options import TARGET, at_least, find, krita_programs
from results import Round, log, print_table

from workloads.soak import plan, shop, verdict
from workloads.soak.observer import Observer, append
from workloads.soak.site import Site, open_site

# In a shorter run, the caches, the log and the sessions are still filling during the calm stage.
TREND_MINUTES_MIN = 30
MINUTES_MAX = 1440
CHECKOUTS_PER_QUEUE_OPERATION = 20
CHECKOUTS_PER_LISTING = 100
STALL_SECONDS_MAX = 30
SERVED_PERCENT_MIN = 99


def add_options(parser: ArgumentParser) -> None:
    add = parser.add_argument
    add("--older", type=Path, required=True, metavar="DIR", help="Upgrade from the kritad and kritactl in here")
    add("--minutes", type=at_least(1), default=120, help="Run checkouts for this long; the schedule scales with it")
    add("--seed", type=int, default=1, help="Choose the order, times and targets of the faults")
    add("--cpu", type=at_least(0), default=0, metavar="PERCENT", help="Limit each node's CPU until the calm stage")
    add("--cache-mib", type=at_least(4), default=32, help="Give each node these caches, and load ten times as much")
    add("--rate", type=at_least(1), help="Start this many checkouts per second, instead of half of the capacity")
    add("--output", type=Path, default=TARGET / "soak", metavar="DIR", help="Save the samples and logs under here")


def run(options: Namespace) -> None:
    _prepare(options)
    older_rate, feature = _half_capacity(options, options.older)
    # The orders keep the data model of the older feature version, so the new release must be measured with that.
    same_model = Namespace(**{**vars(options), "set": [*options.set, f"feature_version_max={feature}"]})
    rate = options.rate or _half_capacity(same_model)[0]
    upgrade_rate = min(rate, older_rate)
    events = plan.events(options.minutes * 60, options.seed)
    steps = plan.steps(events, options.minutes * 60, upgrade_rate, rate)
    quota = f"{options.cpu}% of a CPU" if options.cpu else "no CPU quota"
    print(f"{options.minutes} minutes, seed {options.seed}. Per node: {options.cache_mib} MiB of caches, {quota}.")
    print(f"Checkouts per second: {upgrade_rate:,} during the upgrade, and then {rate:,}.\n", flush=True)
    with tempfile.TemporaryDirectory(prefix="bench-archive-", dir=options.directory.resolve()) as archive:
        with open_site(options, options.older) as site, ExitStack() as stack:
            log("loading the old orders")
            shop.load(site)
            site.archive_to(Path(archive))
            books, failures = _soak(site, stack, events, steps)
        log("restoring the archive")
        with open_site(options) as restored:
            restored.control("backup", "restore", archive)
            expect("whether the restored books equal the cluster's", shop.read_books(restored) == books, True)
    print("A restore of the archive has the same balances, orders and number of jobs.")
    if failures:
        raise BenchmarkError("the soak test failed:\n" + "\n".join(failures))


def _prepare(options: Namespace) -> None:
    if options.minutes > MINUTES_MAX:
        raise BenchmarkError(f"--minutes must be at most {MINUTES_MAX}")
    if options.cores > len(os.sched_getaffinity(0)):
        raise BenchmarkError("--cores must not exceed the number of CPUs, because the soak test pins the cores")
    if options.jwt:
        raise BenchmarkError("cannot use --jwt: the soak test authenticates only with tokens")
    for name in "kritactl", "kritaclient", "krita-bench":
        find(krita_programs(options) / name, "--programs")
    find(options.older.absolute() / "kritactl", "--older")
    servers = (
        find(options.older.absolute() / "kritad", "--older"),
        find(krita_programs(options) / "kritad", "--programs"),
    )
    print("From", " to ".join(machine.run(server, "--version").strip() for server in servers))
    options.output /= time.strftime("%Y-%m-%dT%H-%M-%S")
    options.output.mkdir(parents=True)
    options.logs = options.logs or options.output
    log(f"saving the samples in {options.output}")


def _half_capacity(options: Namespace, older: Path | None = None) -> tuple[int, int]:
    """Measures checkouts on a new cluster with the same quotas and an archiver. Also returns its feature version."""
    seconds = min(60, max(2, options.minutes // 2))
    with open_site(options, older) as site:
        site.archive_to(site.directory / "archive")
        site.restore_cpu_quotas()
        words = f"order --keys {shop.users(options.cache_mib)} --clients 192 --connections 12"
        result = generators.workload(site, f"{words} --warm-up {seconds // 2} --seconds {seconds}")
        feature = site.feature_version()
    log(f"the capacity of {site.server} is {result['ops_per_second']:,.0f} checkouts per second")
    if result["ops_per_second"] < 2:
        raise BenchmarkError(f"cannot measure the capacity: almost nothing succeeded: {result['errors']}")
    return int(result["ops_per_second"] / 2), feature


def _soak(
    site: Site, stack: ExitStack, events: list[plan.Event], steps: list[plan.Step]
) -> tuple[verdict.Books, list[str]]:
    """Returns the final books and the limits that were exceeded. Wrong data is an error at once."""
    seconds = site.options.minutes * 60
    rate, calm_seconds = steps[-1]
    queue_steps: list[plan.Step] = [
        (max(1, offered // CHECKOUTS_PER_QUEUE_OPERATION), length) for offered, length in steps
    ]
    # Sends and receives are random, so the queue starts with enough jobs that it never runs empty.
    jobs = shop.OpenLoop(site, stack, "jobs --keys 10000", queue_steps)
    checkouts = shop.start_checkouts(site, stack, steps)
    site.restore_cpu_quotas()
    observer = Observer(site, stack, checkouts, max(1, rate / CHECKOUTS_PER_LISTING))

    def run_until(second: float) -> None:
        while True:
            for check in site.check_running, jobs.check, checkouts.check, observer.check:
                check()
            expect("the archiver's exit status", site.archiver.poll(), None)
            if observer.now() >= second:
                return
            time.sleep(0.5)

    encrypted_second = _undergo(site, observer, events, run_until)
    calm_second = max(observer.now(), seconds - calm_seconds)
    # Even at half of its capacity, a node fills its quota with small batches. That cap would hide a rising cost.
    run_until(calm_second)
    site.lift_cpu_quotas()
    run_until(seconds + shop.PAUSE_AFTER_SECONDS)
    site.wait("the last checkout", lambda: jobs.is_paused and checkouts.is_paused)
    # Encryption rewrites all sorted runs, which would raise the mean of their writes and hide its growth.
    first_second = max(encrypted_second, seconds * plan.FAULTS_PERCENT[0] / 100)
    samples = [sample for sample in observer.samples if sample.second >= first_second]
    failures = _check_trends(site.options, samples, calm_second, calm_seconds)

    log("verifying the cluster")
    books = shop.read_books(site)
    site.verify()
    site.close_archive()
    results = {"checkouts": checkouts.finish(), "queue operations": jobs.finish()}
    append(site.options.output / "results.json", results)
    expect("whether krita-bench has audited the same balances", site.integers("balance/") == books.balances, True)
    site.check_running()
    observer.check()
    calm_listings = [is_served for second, is_served in observer.listings if second >= seconds - calm_seconds]
    failures += _check_service(results, calm_listings)
    stall = verdict.longest_stall(checkouts.per_second[:seconds])
    print(f"The longest time without a checkout was {stall} s.")
    if stall > STALL_SECONDS_MAX:
        failures.append(f"checkouts must not stop for more than {STALL_SECONDS_MAX} s")
    print(f"All {len(books.balances):,} balances match the acknowledged checkouts and the {books.orders:,} new orders.")
    return books, failures


def _undergo(site: Site, observer: Observer, events: list[plan.Event], run_until: Callable[[float], None]) -> float:
    """Performs the events in turn, and returns when encryption ended. A slow one delays the next, except a spike."""
    rows, ends = [], {}
    for event in events:
        run_until(event.second)
        began = observer.now()
        second = event.second if event.kind is plan.Kind.SPIKE else round(began)
        log(f"{second} s: {event.kind.value}")
        row = {"event": event.kind.value, "second": second, "details": site.undergo(event)}
        row["seconds"] = event.seconds if event.kind is plan.Kind.SPIKE else round(observer.now() - began)
        append(site.options.output / "events.jsonl", row)
        rows.append(list(row.values()))
        ends[event.kind] = observer.now()
    print_table(["Event", "At, s", "Details", "Took, s"], rows)
    return ends[plan.Kind.ENCRYPT]


def _check_trends(
    options: Namespace, samples: list[verdict.Sample], calm_second: float, calm_seconds: int
) -> list[str]:
    complete = [sample for sample in samples if sample.second >= calm_second and len(sample.nodes) == plan.NODES]
    if len(complete) <= verdict.PERIODS or complete[-1].second - complete[0].second < calm_seconds / 2:
        return ["samples without faults must cover half of the calm stage: raise --minutes or --cpu"]
    trends = [*verdict.trends(complete), verdict.run_writes(samples, complete[0].second)]
    header = ["Trend", f"At {complete[0].second:.0f} s", f"At {complete[-1].second:.0f} s", "Limit", "Level"]
    print_table(header, ([it.name, it.start, it.end, it.end_max, "yes" if it.is_level else "NO"] for it in trends))
    print(f"The average node used {verdict.cpu_percent(complete[0], complete[-1]):.1f}% of a CPU.")
    idle = ", ".join(f"{percent:.0f}%" for percent in verdict.idle_percent(complete[0], complete[-1]))
    print(f"The idle time of the machine's CPUs was {idle}.\n")
    if options.minutes < TREND_MINUTES_MIN:
        print(f"SKIP: the trends count only in a run of at least {TREND_MINUTES_MIN} minutes.\n")
        return []
    return [f"{trend.name} has not levelled off" for trend in trends if not trend.is_level]


def _check_service(results: dict[str, Round], calm_listings: list[bool]) -> list[str]:
    endings = ["offered", "timely", "late", "rejected", "unknown", "not_sent"]
    steps = {name: result["timeline"]["steps"] for name, result in results.items()}
    totals = ([name, *(sum(step[ending] for step in steps[name]) for ending in endings)] for name in steps)
    print_table(["Whole run", *(ending.replace("_", " ").capitalize() for ending in endings)], totals)
    # The idle step follows the calm stage.
    served = {name: 100 * calm["timely"] / calm["offered"] for name, (*_, calm, _) in steps.items()}
    served["listings"] = 100 * sum(calm_listings) / max(1, len(calm_listings))
    print_table(["Calm stage", "Served, %"], served.items())
    lacking = (name for name, percent in served.items() if percent < SERVED_PERCENT_MIN)
    return [f"the calm stage must serve {SERVED_PERCENT_MIN}% of the {name}" for name in lacking]
