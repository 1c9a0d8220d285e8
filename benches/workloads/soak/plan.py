"""The schedule of a soak test and the CPUs of its nodes. All functions are pure."""

import random
from dataclasses import dataclass
from enum import Enum

NODES = 3
# The stages, in percent of the run. A restart would hide a leak, so the stage that is checked has no faults.
UPGRADES_PERCENT = (2, 4, 6)
ENCRYPTION_PERCENT = 8
FULL_RATE_PERCENT = 12
FAULTS_PERCENT = (15, 55)
CALM_PERCENT = 60

# Each fault occurs once for every period of this length in the run.
ROUND_SECONDS = 1800
# Relative to the normal rate, which is half of the capacity.
SPIKE_FACTORS = (4, 6, 8)

# A rate per second, and its duration in seconds.
Step = tuple[float, int]


class Kind(Enum):
    """What happens in an event."""

    UPGRADE = "upgrade a node"
    ENCRYPT = "upgrade the archiver, and encrypt the old files"
    SPIKE = "spike"
    KILL = "kill a node"
    KILL_ARCHIVER = "kill the archiver"
    CORRUPT = "corrupt a block"


FAULTS = (Kind.SPIKE, Kind.KILL, Kind.KILL_ARCHIVER, Kind.CORRUPT)


@dataclass(frozen=True)
class Event:
    """A fault, or a step of the upgrade. Each kind reads only the fields that it needs."""

    second: int
    kind: Kind
    node: int = 0
    # The duration of a spike or an outage.
    seconds: int = 0
    factor: int = 1


def events(seconds: int, seed: int) -> list[Event]:
    """Returns the events of a run in order. Each fault has a time slot of its own."""
    chance = random.Random(seed)
    upgrades = zip(UPGRADES_PERCENT, chance.sample(range(NODES), NODES), strict=True)
    planned = [Event(seconds * percent // 100, Kind.UPGRADE, node) for percent, node in upgrades]
    planned.append(Event(seconds * ENCRYPTION_PERCENT // 100, Kind.ENCRYPT))
    kinds = [kind for _ in range(max(1, seconds // ROUND_SECONDS)) for kind in chance.sample(FAULTS, len(FAULTS))]
    first, last = (seconds * percent // 100 for percent in FAULTS_PERCENT)
    slot = (last - first) // len(kinds)
    for number, kind in enumerate(kinds):
        start = first + number * slot + chance.randint(0, slot // 4)
        duration = chance.randint(max(1, slot // 12), slot // 3)
        planned.append(Event(start, kind, chance.randrange(NODES), duration, chance.choice(SPIKE_FACTORS)))
    return planned


def steps(planned: list[Event], seconds: int, upgrade_rate: int, rate: int) -> list[Step]:
    """Returns the rates of checkouts. The last step is the calm stage."""
    ends = [(upgrade_rate, seconds * FULL_RATE_PERCENT // 100)]
    for spike in (event for event in planned if event.kind is Kind.SPIKE):
        ends += [(rate, spike.second), (rate * spike.factor, spike.second + spike.seconds)]
    ends += [(rate, seconds * CALM_PERCENT // 100), (rate, seconds)]
    starts = [0, *(end for _, end in ends)]
    return [(offered, end - start) for (offered, end), start in zip(ends, starts, strict=False)]


def cpus(available: list[int], node: int, cores: int) -> list[int]:
    """Returns the CPU of each core of a node. The first CPUs come last, because the kernel prefers them for clients."""
    return [available[-1 - number % len(available)] for number in range(node * cores, (node + 1) * cores)]
