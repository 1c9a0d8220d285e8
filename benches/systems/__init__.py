"""One launcher for each database. All of them flush a write, on a majority if replicated, before acknowledging it."""

from systems import postgresql
from systems.cluster import Cluster
from systems.etcd import Etcd
from systems.krita import Krita
from systems.nats import Nats
from systems.postgresql import PostgreSQL
from systems.redis import Redis

SYSTEMS: dict[str, type[Cluster]] = {it.name: it for it in (Krita, Etcd, Nats, Redis, PostgreSQL)}
# The settings that an expert would give a peer whose data fits in memory.
TUNING = {"postgresql": postgresql.IN_MEMORY}
