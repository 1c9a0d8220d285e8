"""The measurements of the performance page. Each part is one command of the driver."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Part:
    """`trial` overrides the sizes in `words`. `chart` names the file that the command draws."""

    words: str
    trial: str
    chart: str = ""
    # The part's clients use the Python package.
    needs_package: bool = False
    needs_etcd: bool = False

    def arguments(self, *, is_trial: bool) -> str:
        """Returns the command line, without the options of the servers."""
        chart = f" --chart {self.chart}" if self.chart else ""
        return self.words + chart + (f" {self.trial}" if is_trial else "")


CHECKOUT = "checkout --targets krita,postgresql"
ONE_ROUND = "--rounds 1 --seconds 1"
SMALL_SHOP = f"--orders 2000 --clients 16 {ONE_ROUND}"
PARTS = {
    "checkout": Part(f"{CHECKOUT} --orders 500000 --seconds 4", SMALL_SHOP),
    "quotas": Part(
        f"{CHECKOUT} --orders 100000 --cpu 20 --clients 16,32,64,128,256 --seconds 4 --long-seconds 300",
        f"{SMALL_SHOP} --long-seconds 3",
    ),
    "scaling": Part(
        "scaling --cpu 10 --simulate 6,9,24", f"--keys 1000 --clients 8 --simulate 6 {ONE_ROUND}", chart="scaling.svg"
    ),
    "languages": Part("languages", ONE_ROUND, needs_package=True),
    "long": Part(
        f"{CHECKOUT} --orders 500000 --seconds 4 --long-seconds 600",
        f"{SMALL_SHOP} --long-seconds 3",
        chart="checkout.svg",
    ),
    "tpcc": Part("tpcc --warehouses 10 --seconds 6", f"--scale 1 --terminals 10 {ONE_ROUND}"),
    "throughput": Part(
        "compare --report --targets krita,krita-grpc,krita-rest,etcd,postgresql --rounds 3",
        f"--keys 1000 {ONE_ROUND}",
        needs_etcd=True,
    ),
    "queries": Part("queries --orders 200000 --seconds 1", f"--orders 10000 {ONE_ROUND}"),
    "documents": Part(
        "documents --targets krita,postgresql --documents 500000 --nodes 1 --phases get,overwrite,aggregate",
        "--documents 2000 --quiet 1",
        needs_package=True,
    ),
    "watches": Part("compare --features expiry,watch", "--rounds 1", needs_etcd=True),
    "queues": Part("compare --features queues --targets krita", "--rounds 1"),
    "overload": Part(
        "overload --protocols rust,native,grpc,rest --cpu 5 --factors 1,2,4,10 --seconds 4 --backlog-ms 3000",
        "--workloads puts --factors 2 --seconds 2 --recovery 2",
        chart="overload.svg",
        needs_etcd=True,
    ),
    "failures": Part(
        "failures --hold 20 --kills 10", "--parts dead-node,failover --hold 13 --kills 1", needs_etcd=True
    ),
    "backup": Part("backup --keys 1000000 --factor 1", "--keys 1000 --seconds 1"),
    "standby": Part("standby --keys 200000 --rate 5000 --seconds 30", "--keys 2000 --seconds 2", needs_package=True),
}
