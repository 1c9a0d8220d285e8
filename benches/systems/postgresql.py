"""Launches PostgreSQL: a primary on the first node, whose commits wait until a majority has flushed them."""

import os
import shutil
import signal

from hosts import Host
from machine import run

from systems.cluster import Cluster

# For data that fits in the cache, and rounds that are too short to share the cost of a checkpoint fairly.
IN_MEMORY = {
    "shared_buffers": "2GB",
    "max_wal_size": "16GB",
    "checkpoint_timeout": "30min",
    "random_page_cost": 1.1,
    "max_connections": 600,
}
# PostgreSQL refuses to run as root, so it then runs as this user and group.
NOBODY = 65_534
AS_NOBODY = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups", "--pdeathsig=QUIT"]
# With TLS, replication and the application must use it. Only the admin, who loads and audits, is exempt.
ACCESS = "host all shop samenet trust\n{host} replication shop samenet trust\n{host} all all samenet scram-sha-256\n"


class PostgreSQL(Cluster):
    """The admin is `shop`, and needs no password."""

    name = "postgresql"
    log_files = ("pg_wal/*",)
    _kill_signal = signal.SIGQUIT

    def checkpoint(self) -> None:
        for host in self.hosts:
            self._call(host, "CHECKPOINT")

    def set_commit_delay(self, microseconds: int) -> None:
        """Makes the primary wait before a flush, so that more commits share it. Open connections follow."""
        self._call(self.hosts[0], f"ALTER SYSTEM SET commit_delay = {microseconds}")
        self._call(self.hosts[0], "SELECT pg_reload_conf()")

    def _form(self) -> None:
        primary, *standbys = self.hosts
        if self.setup.tls:
            self._generate_certificates()
        if os.geteuid() == 0:
            for path in [self.directory, *self.directory.rglob("*")]:
                shutil.chown(path, NOBODY, NOBODY)
        self._run("initdb", "--locale=C", "--encoding=UTF8", primary.data)
        (primary.data / "pg_hba.conf").write_text(ACCESS.format(host="hostssl" if self.setup.tls else "host"))
        self.start(primary)
        for host in standbys:
            # The slot keeps the WAL for a standby that lags.
            options = ["--write-recovery-conf", "--checkpoint=fast", "--create-slot", f"--slot={host.name}"]
            self._run("pg_basebackup", "-h", primary.address, "-p", primary.port, "-D", host.data, *options)
        self.start(*standbys)
        quorum = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
        self.wait("the standbys", lambda: int(self._call(primary, quorum)) == len(standbys))

    def _command(self, host: Host) -> list[object]:
        settings = {"listen_addresses": host.address, "port": host.port, "unix_socket_directories": ""}
        if self.setup.nodes > 1:
            settings["synchronous_standby_names"] = f"ANY {self.setup.nodes // 2} (*)"
        if self.setup.tls:
            folder = self.directory / "certs"
            settings.update(ssl="on", ssl_cert_file=folder / "node.crt", ssl_key_file=folder / "node.key")
        return [*self._program("postgres"), "-D", host.data, *self._flags(settings)]

    def _is_ready(self, host: Host) -> bool:
        return bool(self._call(host, "SELECT 1"))

    def _call(self, host: Host, statement: str) -> str:
        return self._run("psql", "-h", host.address, "-p", host.port, "--tuples-only", "-c", statement, "postgres")

    def _run(self, name: str, *arguments: object) -> str:
        return run(*self._program(name), "--username=shop", *arguments, cwd=self.directory)

    def _program(self, name: str) -> list[object]:
        user = AS_NOBODY if os.geteuid() == 0 else []
        # A TLS client fails if it cannot search its home directory for a certificate.
        return [*user, "env", f"HOME={self.directory}", self.server.with_name(name)]
