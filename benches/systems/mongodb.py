"""Launches MongoDB: a standalone server, or a replica set whose first node is the primary."""

# The test suite checks types without installing the driver.
# mypy: disable-error-code="import-not-found"

from typing import Any

from hosts import Host
from machine import BenchmarkError
from results import log

from systems.cluster import Cluster

# For data that fits in the cache, this background work and compression would only take CPU time from the requests.
IN_MEMORY = {
    "wiredTigerCacheSizeGB": 2,
    "networkMessageCompressors": "disabled",
    "wiredTigerJournalCompressor": "none",
    "setParameter=enableFlowControl": "false",
    "setParameter=mirrorReads": '{"samplingRate":0}',
}
# The members authenticate with their certificate, and clients with a password.
SECURITY = ["--auth", "--clusterAuthMode=x509", "--tlsMode=requireTLS", "--tlsAllowConnectionsWithoutCertificates"]


class MongoDB(Cluster):
    """With TLS, the admin's name and password are `root`."""

    name = "mongodb"
    log_files = ("journal/*", "local/*")

    def checkpoint(self) -> None:
        for host in self.hosts:
            self._call(host, fsync=1)

    def _form(self) -> None:
        if self.setup.tls:
            folder = self._generate_certificates()
            (folder / "node.pem").write_text((folder / "node.crt").read_text() + (folder / "node.key").read_text())
        super()._form()
        primary, *secondaries = self.hosts
        if self._call(primary, buildInfo=1)["debug"]:
            log("warning: this MongoDB is a debug build, so do not publish its results")
        if secondaries:
            members = [{"_id": n, "host": it.endpoint, "priority": int(n == 0)} for n, it in enumerate(self.hosts)]
            self._call(primary, replSetInitiate={"_id": "measured", "members": members})
        self.wait("a primary", lambda: self._call(primary, hello=1)["isWritablePrimary"])
        self.wait("the secondaries", lambda: all(self._call(host, hello=1)["secondary"] for host in secondaries))
        if self.setup.tls:
            # A local client may create the first user.
            self._call(primary, createUser="root", pwd="root", roles=["root"])

    def _command(self, host: Host) -> list[object]:
        host.data.mkdir(exist_ok=True)
        flags = self._flags({"dbpath": host.data, "bind_ip": host.address, "port": host.port, "slowOpSampleRate": 0})
        flags += [
            "--directoryperdb",
            "--nounixsocket",
            "--quiet",
            "--setParameter=diagnosticDataCollectionEnabled=false",
        ]
        if self.setup.nodes > 1:
            flags += ["--replSet=measured"]
        if self.setup.tls:
            flags += [*SECURITY, "--tlsCAFile=certs/ca.crt", "--tlsCertificateKeyFile=certs/node.pem"]
        return [self.server, *flags]

    def _is_ready(self, host: Host) -> bool:
        return bool(self._call(host, ping=1))

    def _call(self, host: Host, **command: object) -> dict[str, Any]:
        import pymongo  # Not at the top, so that the other systems run without it.

        tls: dict[str, Any] = {"tlsCAFile": f"{self.directory}/certs/ca.crt"} if self.setup.tls else {}
        client: Any = pymongo.MongoClient(host.endpoint, directConnection=True, serverSelectionTimeoutMS=5000, **tls)
        try:
            with client:
                return dict(client.admin.command(command))
        except pymongo.errors.PyMongoError as error:
            raise BenchmarkError(f"cannot run {next(iter(command))} on MongoDB: {error}") from error
