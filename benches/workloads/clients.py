"""Compare the puts of the Go and Java clients with the REST puts of krita-bench, in turns on one cluster."""

import json
import statistics
from argparse import ArgumentParser, Namespace
from collections import defaultdict

import generators
import machine
from options import ROOT, TARGET, at_least, some_of
from results import log, print_table
from systems.cluster import Setup, launch
from systems.krita import Krita

LANGUAGES = ["go", "java"]
KEYS = 100_000
VALUE_BYTES = 100
# The clients send an idempotency key with each put, so the second line shows the server's share of a difference.
BASELINES = {"krita-bench": "", "krita-bench with idempotency keys": "--idempotency-keys --idempotency-scope key"}
JACKSON = ":".join(f"/usr/share/java/jackson-{name}.jar" for name in ("core", "databind", "annotations"))


def add_options(parser: ArgumentParser) -> None:
    add = parser.add_argument
    add("--languages", type=some_of(LANGUAGES), default=LANGUAGES, help="Measure these clients")
    add("--clients", type=at_least(1), default=64, help="Keep this many puts in flight")
    add("--seconds", type=at_least(1), default=5, help="Measure each round for this long")
    add("--rounds", type=at_least(1), default=3, help="Report the median of this many rounds")
    add("--java-warm-up", type=at_least(0), default=30, help="Give Java's compiler this many seconds in each round")
    add("--jackson", default=JACKSON, help="Use this class path for Jackson")


def run(options: Namespace) -> None:
    programs = {language: _build(language, options) for language in options.languages}
    load = f"--clients {options.clients} --seconds {options.seconds} --keys {KEYS} --value-size {VALUE_BYTES}"
    rates: defaultdict[str, list[float]] = defaultdict(list)
    with launch(Krita, options, Setup(tls=True)) as cluster:
        for _ in range(options.rounds):
            for name, flags in BASELINES.items():
                log(name)
                result = generators.workload(cluster, f"put --target krita-rest {load} {flags}")
                rates[name].append(float(result["ops_per_second"]))
            for name, program in programs.items():
                log(name)
                warm_up = options.java_warm_up if name == "java" else 2
                arguments = [options.clients, warm_up, options.seconds, VALUE_BYTES, KEYS]
                # The clients find the cluster in their directory.
                output = machine.run(*program, *arguments, cwd=cluster.directory)
                rates[name].append(float(json.loads(output)["puts_per_second"]))
    medians = {name: statistics.median(values) for name, values in rates.items()}
    rows = ((name, rate, rate / medians["krita-bench"]) for name, rate in medians.items())
    print_table(["Client", "Puts per second", "Ratio"], rows)


def _build(language: str, options: Namespace) -> list[object]:
    """Compiles a client's benchmark, and returns its command."""
    source, output = ROOT / "clients" / language, TARGET / "putbench" / language
    if language == "go":
        machine.run("env", "CGO_ENABLED=0", "go", "build", "-o", output, "./internal/putbench", cwd=source)
        return [output]
    paths = ["-sourcepath", "src/main/java", "-cp", options.jackson, "-d", output]
    machine.run("javac", *paths, "tools/PutBench.java", cwd=source)
    return ["java", "-cp", f"{output}:{options.jackson}", "PutBench"]
